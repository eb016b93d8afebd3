//! Sends requests to a local process of Titan 0.2.0. That release polls for one file per kind of request, and never
//! responds.

use std::path::Path;
use std::{fs, io};

use titan_store::mailbox;
use titan_store::owner::BatchOwner;
use titan_store::request::BatchRequest;
use tokio::time::sleep;

use crate::client::LOCAL_POLL_INTERVAL;

const CANCEL_FILE: &str = "cancel";
const UPDATE_FILE: &str = "changes";
const PROGRESS_FILE: &str = "live.json";

/// Sends `request` if a process of Titan 0.2.0 runs the batch. Otherwise, returns `false` without sending anything.
pub(in crate::client) async fn try_send_request(batch_dir: &Path, request: &BatchRequest) -> io::Result<bool> {
    if !is_run_by_legacy_process(batch_dir).await {
        return Ok(false);
    }
    let (file_name, content) = match request {
        BatchRequest::Cancel => (CANCEL_FILE, Vec::new()),
        BatchRequest::UpdateServices(updates) => (UPDATE_FILE, serde_json::to_vec(updates)?),
        BatchRequest::Ping => return Ok(true),
        BatchRequest::ReadAllValues | BatchRequest::Pause { .. } | BatchRequest::Control { .. } => {
            return Err(io::Error::other("the batch is run by Titan 0.2.0; interrupt that process, and try again"));
        }
    };
    titan_fs::replace_file(&batch_dir.join(file_name), &content).map(|()| true)
}

/// Returns `true` if a process of Titan 0.2.0 runs the batch.
///
/// Later releases create a *mailbox* in the batch directory to receive requests. A missing mailbox is not sufficient
/// evidence, because a current process also has none just after taking the directory lock and just before releasing it.
/// Only a legacy process updates the progress file without having a mailbox, so this function waits for the next
/// update.
async fn is_run_by_legacy_process(batch_dir: &Path) -> bool {
    let progress_mtime = || fs::metadata(batch_dir.join(PROGRESS_FILE)).and_then(|metadata| metadata.modified()).ok();
    let lock_holder =
        || if let BatchOwner::Process(lock_holder) = BatchOwner::detect(batch_dir) { Some(lock_holder) } else { None };
    let initial_mtime = progress_mtime();
    let initial_lock_holder = lock_holder();
    loop {
        let mtime = progress_mtime();
        if mailbox::exists(batch_dir) || initial_lock_holder.is_none() || lock_holder() != initial_lock_holder {
            return false;
        }
        if mtime.is_some() && mtime != initial_mtime {
            return true;
        }
        sleep(LOCAL_POLL_INTERVAL).await;
    }
}
