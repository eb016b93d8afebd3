//! Finds the batch whose job log `--resume` continues.

use std::fs;
use std::path::{Path, PathBuf};

use titan_config::Error;
use titan_spec::batch::Batch;
use titan_store::end_marker::EndMarker;
use titan_store::owner::BatchOwner;
use titan_store::{BatchStore, StoredBatch, view};

use crate::frontend::Frontend;
use crate::overlap;

/// Returns the most recent batch that used the same job log as `new_batch`. `storage_dir` is the value of `--batch-dir`.
///
/// Fails if that batch or its agents may still be running the same command, because the tasks that it has not logged
/// would run twice.
pub fn find(
    new_batch: &Batch,
    storage_dir: Option<&Path>,
    frontend: &dyn Frontend,
) -> Result<Option<StoredBatch>, Error> {
    let (Some(path), Ok(store)) = (joblog_path(new_batch), BatchStore::locate_existing(storage_dir)) else {
        return Ok(None);
    };
    let found = store.list().into_iter().find_map(|stored| {
        let batch = stored.specification(&|legacy| frontend.convert_legacy_hosts(legacy)).ok()?.batch;
        (joblog_path(&batch)? == path).then_some((stored, batch))
    });
    let Some((stored, batch)) = found else { return Ok(None) };
    let has_same_command = batch.jobs.iter().zip(&new_batch.jobs).any(|(old, new)| old.run == new.run);
    if has_same_command && EndMarker::read(&stored.path).is_none() {
        check_stopped(&stored, &batch)?;
    }
    // A deleted or empty log means that the user wants to start over.
    Ok(fs::metadata(path).is_ok_and(|metadata| metadata.len() > 0).then_some(stored))
}

fn check_stopped(stored: &StoredBatch, batch: &Batch) -> Result<(), Error> {
    let may_have_left_attempts =
        || view::recover_state(&stored.path).ok().is_none_or(|state| overlap::may_have_left_attempts(&state, batch));
    let hint = match BatchOwner::detect(&stored.path) {
        BatchOwner::Unowned if !may_have_left_attempts() => return Ok(()),
        BatchOwner::Unowned => overlap::finish_or_stop_hint(stored),
        BatchOwner::Process(_) => format!("wait for it, or stop it with: {}", stored.command("cancel")),
        BatchOwner::Hosts(_) | BatchOwner::Handover(_) => {
            format!("first download its results with: {}", stored.command("attach"))
        }
    };
    let message = format!("batch {} has not finished writing this job log, so its tasks would run twice", stored.id);
    Err(Error::usage(message).with_hint(hint))
}

/// Returns the canonical path of the job log. That of a detached batch may not exist yet.
fn joblog_path(batch: &Batch) -> Option<PathBuf> {
    let path = batch.working_dir.join(batch.output.joblog_path.as_ref()?);
    path.canonicalize().ok().or_else(|| Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?)))
}
