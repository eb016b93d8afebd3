//! Sends requests to a local process of Titan 0.2.0, which polls for one file per kind of request and never responds.

use std::path::Path;
use std::{fs, io};

use titan_store::owner::Owner;
use titan_store::request::Request;
use titan_store::{mailbox, write_file};
use tokio::time::sleep;

use crate::client::LOCAL_POLL_INTERVAL;

const CANCEL_FILE: &str = "cancel";
const UPDATE_FILE: &str = "changes";
const PROGRESS_FILE: &str = "live.json";

/// Returns false, without sending, unless a process of Titan 0.2.0 runs the batch.
pub(in crate::client) async fn request_locally(batch: &Path, request: &Request) -> io::Result<bool> {
    if !is_run_by_legacy_process(batch).await {
        return Ok(false);
    }
    let (name, content) = match request {
        Request::Cancel => (CANCEL_FILE, Vec::new()),
        Request::UpdateServices(changes) => (UPDATE_FILE, serde_json::to_vec(changes)?),
        Request::Ping => return Ok(true),
        Request::ReadAllValues | Request::Pause { .. } | Request::Control { .. } => {
            return Err(io::Error::other("the batch is run by Titan 0.2.0; interrupt that process, and try again"));
        }
    };
    let temporary = batch.join(format!("{name}.new"));
    write_file(&temporary, &content)?;
    fs::rename(&temporary, batch.join(name)).map(|()| true)
}

/// A missing mailbox proves nothing: a current process also lacks one just after it takes the lock and just before it
/// releases it. But only a legacy process reports progress without one, so this waits for its next report.
async fn is_run_by_legacy_process(batch: &Path) -> bool {
    let reported_at = || fs::metadata(batch.join(PROGRESS_FILE)).and_then(|metadata| metadata.modified()).ok();
    let holder = || if let Owner::Process(holder) = Owner::of(batch) { Some(holder) } else { None };
    let first_report = reported_at();
    let first_holder = holder();
    loop {
        let report = reported_at();
        if mailbox::exists(batch) || first_holder.is_none() || holder() != first_holder {
            return false;
        }
        if report.is_some() && report != first_report {
            return true;
        }
        sleep(LOCAL_POLL_INTERVAL).await;
    }
}
