//! `titan logs --managers`: prints the diagnostic log of each manager replica.

use serde_json::json;
use titan_config::text::printable;
use titan_engine::json::line;
use titan_store::Stored;
use titan_store::detached::Detached;

use crate::exit::{self, Failure};
use crate::tell::{print, to_stderr};

/// Fails only if no replica's log can be fetched.
pub(super) async fn show(batch: &Stored, as_json: bool) -> Result<u8, Failure> {
    let detached = Detached::of(&batch.path).ok_or_else(|| {
        let problem = format!("batch {} has no manager replicas: it is local, or has been downloaded", batch.id);
        let hint =
            "replicas delete their logs after the download; for a local manager's diagnostics, set TITAN_LOG=debug";
        Failure::hinted(exit::USAGE, problem, hint)
    })?;
    let mut code = exit::NO_WORKERS;
    for (host, log) in crate::commands::frontend::handle(batch.clone()).client().diagnostics(&detached).await? {
        let log = log.map(|log| String::from_utf8_lossy(&log).into_owned()).map_err(|error| error.to_string());
        code = if log.is_ok() { exit::SUCCESS } else { code };
        match &log {
            _ if as_json => {
                let object = json!({ "host": host, "log": log.as_ref().ok(), "reason": log.as_ref().err() });
                print(line("diagnostics", object) + "\n")?;
            }
            Ok(log) => {
                print(log.lines().map(|line| printable(&format!("{host}  {line}")) + "\n").collect::<String>())?;
            }
            Err(reason) => to_stderr(&printable(&format!("titan: cannot fetch the log of {host}: {reason}"))),
        }
    }
    Ok(code)
}
