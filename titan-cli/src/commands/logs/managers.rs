//! `titan logs --managers`: prints the diagnostic log of each manager replica.

use serde_json::json;
use titan_config::text::printable;
use titan_store::StoredBatch;
use titan_store::detached::DetachRecord;
use titan_store::json::format_line;

use crate::exit::{self, CliError};
use crate::stdio::{print, print_stderr};

/// Prints the log of each manager replica. The exit code is nonzero only if no log can be fetched.
pub(super) async fn print_logs(batch: &StoredBatch, as_json: bool) -> Result<u8, CliError> {
    let detach_record = DetachRecord::read(&batch.path).ok_or_else(|| {
        let message = format!("batch {} has no manager replicas: it is local, or has been downloaded", batch.id);
        let hint =
            "replicas delete their logs after the download; for a local manager's diagnostics, set TITAN_LOG=debug";
        CliError::with_hint(exit::USAGE, message, hint)
    })?;
    // The exit code changes to success as soon as one log is fetched.
    let mut exit_code = exit::NO_WORKERS;
    for (host, fetch_result) in
        crate::commands::frontend::batch_handle(batch.clone()).client().diagnostics(&detach_record).await?
    {
        let log = fetch_result.map(String::from_utf8_lossy_owned).map_err(|error| error.to_string());
        exit_code = if log.is_ok() { exit::SUCCESS } else { exit_code };
        match &log {
            _ if as_json => {
                let object = json!({ "host": host, "log": log.as_ref().ok(), "reason": log.as_ref().err() });
                print(format_line("diagnostics", object) + "\n")?;
            }
            Ok(log) => {
                print(log.lines().map(|line| printable(&format!("{host}  {line}")) + "\n").collect::<String>())?;
            }
            Err(reason) => print_stderr(&printable(&format!("titan: cannot fetch the log of {host}: {reason}"))),
        }
    }
    Ok(exit_code)
}
