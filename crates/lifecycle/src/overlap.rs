//! Keeps a batch from starting while the tasks of an earlier one may be doing the same work.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use titan_config::Error;
use titan_config::text::printable;
use titan_manager::LEASE_GRACE_PERIOD;
use titan_manager::journal::{BootId, RecoveredState};
use titan_proto::id::BatchId;
use titan_spec::batch::{Batch, BatchKind, Job};
use titan_store::end_marker::EndMarker;
use titan_store::{BatchStore, StoredBatch, view};

use crate::frontend::Frontend;
use crate::handle::BatchHandle;
use crate::related_batches::{self, has_same_variables};

/// Fails if another batch of the same file may have running tasks, and has the same variables or outputs. `own_id` is
/// set if `batch` is being resumed.
///
/// Returns a lock, which the caller must hold until its batch is locked, so that a simultaneous start sees that batch.
pub(crate) fn check_batch_file(
    batch: &Batch,
    own_id: Option<&BatchId>,
    store: &BatchStore,
    frontend: &Arc<dyn Frontend>,
) -> Result<Option<File>, Error> {
    let BatchKind::File(file) = &batch.kind else { return Ok(None) };
    let unfinished_batches = || {
        let is_unfinished = |other: &StoredBatch| other.is_running() || EndMarker::read(&other.path).is_none();
        related_batches::find(batch, store, &**frontend)
            .filter(move |(other, _)| Some(&other.id) != own_id && is_unfinished(other))
            .map(|(other, other_file)| (BatchHandle::new(other, Arc::clone(frontend)), other_file))
    };
    // Hosts may be slow to answer, so ask them before taking the lock. Without an answer, the batch counts as running.
    for (other, _) in unfinished_batches().filter(|(other, _)| other.is_detached() && other.stored.is_running()) {
        let _ = other.status();
    }
    // A store that cannot be locked cannot get a new batch either, and that error is the more useful one.
    let lock = store.lock_starts().ok();
    for (other, other_file) in unfinished_batches() {
        let Ok(specification) = other.partial_specification() else { continue };
        let (is_detached, other, other_batch) = (other.is_detached(), other.stored, specification.batch);
        let hint = if other.is_running() {
            format!("wait for it, or stop it with: {}", other.command("cancel"))
        } else if !is_detached && may_have_running_attempts(&other, &other_batch) {
            finish_or_stop_hint(&other)
        } else {
            continue;
        };
        let common_part = if has_same_variables(file, &other_file) {
            "the same variables".to_owned()
        } else if let Some(path) = find_common_output(batch, &other_batch) {
            format!("the same output {}", printable(&path.trim_prefix(&batch.root).to_string_lossy()))
        } else {
            continue;
        };
        let file_name = printable(&file.display_path.to_string_lossy());
        let message = format!("batch {} is already running {file_name} with {common_part}", other.id);
        return Err(Error::usage(message).with_hint(hint));
    }
    Ok(lock)
}

/// Returns the hint for a batch that has lost its manager.
pub(crate) fn finish_or_stop_hint(batch: &StoredBatch) -> String {
    format!(
        "its tasks may still be running; first finish them with: {}; or stop them with: {}",
        batch.command("resume"),
        batch.command("cancel")
    )
}

/// Returns true if agents of a batch without a manager may still have running attempts, or the results of those.
pub(crate) fn may_have_left_attempts(recovered: &RecoveredState, batch: &Batch) -> bool {
    let has_rebooted = match (&recovered.boot, titan_platform::machine::boot_id()) {
        (BootId::Machine(earlier_id), Ok(id)) => *earlier_id != id,
        _ => false,
    };
    if has_rebooted && batch.cluster.is_local() && recovered.added_hosts.is_empty() {
        return false;
    }
    // Unless the manager has recorded that it stopped, the journal may be missing attempts.
    !recovered.was_stopped() || !recovered.unconfirmed_hosts().is_empty()
}

/// Like [`may_have_left_attempts`], but returns false once every lease has expired.
fn may_have_running_attempts(stored: &StoredBatch, batch: &Batch) -> bool {
    let Ok(recovered) = view::recover_state(&stored.path) else { return true };
    let granted_leases = recovered.host_names.iter().map(|host| recovered.granted_lease(host));
    let lease = granted_leases.fold(batch.settings.apply_to(&batch.cluster.scheduler).lease, Duration::max);
    stored.idle_time() <= lease.saturating_add(LEASE_GRACE_PERIOD) && may_have_left_attempts(&recovered, batch)
}

/// Returns an output of one batch that is also an output of the other, or is inside one.
fn find_common_output(batch: &Batch, other: &Batch) -> Option<PathBuf> {
    let outputs_of = |batch: &Batch| -> BTreeSet<PathBuf> {
        let outputs = batch.jobs.iter().flat_map(Job::previewed_outputs);
        outputs.map(|output| titan_fs::normalize(&batch.root.join(output.local_glob()))).collect()
    };
    let find_within = |paths: &BTreeSet<PathBuf>, parents: &BTreeSet<PathBuf>| {
        paths.iter().find(|path| path.ancestors().any(|ancestor: &Path| parents.contains(ancestor))).cloned()
    };
    let (outputs, other_outputs) = (outputs_of(batch), outputs_of(other));
    find_within(&outputs, &other_outputs).or_else(|| find_within(&other_outputs, &outputs))
}
