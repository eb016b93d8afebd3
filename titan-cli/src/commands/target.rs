//! Chooses the batch that a command changes.
//!
//! Only an ID selects a batch of another directory. Names such as `map` are shared by all projects, and so is the most
//! recent batch.

use titan_config::text::{printable, shorten};
use titan_store::{BatchStore, StoredBatch};

use super::{frontend, legacy_format};
use crate::exit::{self, CliError};

/// Maximum number of batches of other directories that a message lists.
const MAX_LISTED_BATCHES: usize = 5;

/// Finds a batch by its ID or an ID prefix, or by its name among the batches of the current directory.
pub(super) fn resolve(store: &BatchStore, selector: &str) -> Result<StoredBatch, CliError> {
    let batch = store.resolve(selector)?;
    if batch.id.as_str() == selector || !batch.has_id_or_name(selector) {
        return Ok(batch);
    }
    let mut namesakes = store.list();
    namesakes.retain(|other| other.has_id_or_name(selector));
    // Prefer a running batch to a newer one that has finished.
    namesakes.sort_by_cached_key(|other| !other.is_running());
    Ok(choose(&namesakes, &format!("batch named '{}'", shorten(selector)))?.unwrap_or(batch))
}

/// Returns the first of the `candidates` that belongs to the current directory. Fails if there are only others.
/// `subject` describes them, as in "detached batch".
pub(super) fn choose(candidates: &[StoredBatch], subject: &str) -> Result<Option<StoredBatch>, CliError> {
    if let Some(batch) = candidates.iter().find(|batch| is_in_current_dir(batch)) {
        return Ok(Some(batch.clone()));
    }
    // An unreadable batch may belong to this directory. No command can run its tasks, and the error explains why.
    if candidates.first().is_none_or(|newest| frontend::working_dir(newest).is_none()) {
        return Ok(candidates.first().cloned());
    }
    Err(CliError::with_hint(exit::USAGE, format!("the current directory has no {subject}"), list_others(candidates)))
}

/// Lists batches of other directories.
pub(super) fn list_others(batches: &[StoredBatch]) -> String {
    let describe = |batch: &StoredBatch| {
        let name = shorten(batch.header.as_ref().map_or("", |header| &header.name));
        let dir = frontend::working_dir(batch).unwrap_or_default();
        format!("\n    {} ({name}) in {}", batch.id, printable(&dir.to_string_lossy()))
    };
    let lines: String = batches.iter().take(MAX_LISTED_BATCHES).map(describe).collect();
    format!("to select a batch of another directory, give its ID:{lines}")
}

/// Returns true if the batch was started in the current directory, or if that is its project directory.
pub(super) fn is_in_current_dir(batch: &StoredBatch) -> bool {
    let (Ok(specification), Ok(current_dir)) =
        (batch.specification(&legacy_format::convert_working_dir), std::env::current_dir())
    else {
        return false;
    };
    [specification.batch.working_dir, specification.batch.root]
        .iter()
        .any(|dir| dir.canonicalize().is_ok_and(|dir| dir == current_dir))
}
