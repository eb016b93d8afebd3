//! Keeps the record of each batch file up to date with its batches.
//!
//! A failure here is a warning. The run then treats the project like one in which the batch file has never run.

use std::io;
use std::path::PathBuf;

use titan_config::Error;
use titan_project::reuse::record::Record;
use titan_project::reuse::record::edits::ProjectOutputs;
use titan_project::reuse::record::store::{self, ProjectLocation, RecordStore};
use titan_spec::batch::{Batch, BatchKind, EditedOutput, OldOutputs};
use titan_store::specification::reject_legacy;
use titan_store::{BatchStore, StoredBatch};

use crate::frontend::Frontend;
use crate::handle::BatchHandle;

pub use store::RecordFile;

/// Brings the record of a batch file up to date, before a batch of it starts, and returns it.
pub(crate) fn open(batch: &Batch, store: &BatchStore, frontend: &dyn Frontend) -> Option<Record> {
    let location = ProjectLocation::of_batch(batch)?;
    let record = with_records(store, frontend, |records| {
        // These batches are running, were killed, or are from an older release. Their project may have moved since.
        let others = if records.contains(&location) { store.list_current() } else { store.list() };
        let has_same_name =
            |other: &&StoredBatch| other.header.as_ref().is_some_and(|header| header.name == batch.name);
        for other in others.iter().rev().filter(has_same_name).filter(|other| !store::is_recorded(other)) {
            match other.specification(&reject_legacy) {
                Ok(specification) => add(records, other, specification.batch)?,
                Err(_) => {
                    let other_file = other.batch_file_info(|body| frontend.legacy_batch_file_info(body));
                    if other_file
                        .is_some_and(|other_file| ProjectLocation::new(&other_file.path, &batch.root) == location)
                    {
                        records.add_batch(&location, other, None, titan_system::now_ms())?;
                    }
                }
            }
        }
        records.claim(&location)?;
        records.load(&location)
    });
    Some(record.unwrap_or_default())
}

/// Like [`open`], for a batch that is about to run again. Updates its old outputs, because tasks have written more of them
/// and the user may have edited some.
pub(crate) fn open_for_resume(batch: &mut Batch, store: &BatchStore, frontend: &dyn Frontend) -> Option<Record> {
    let record = open(batch, store, frontend)?;
    set_old_outputs(batch, &record);
    Some(record)
}

/// Notes in `batch` which files its tasks must not get. Returns the outputs of the record that have been edited.
pub(crate) fn set_old_outputs(batch: &mut Batch, record: &Record) -> Vec<EditedOutput> {
    let edits = ProjectOutputs::new(record, &[]).edited_outputs(&batch.root);
    let old_outputs =
        if batch.settings.keeps_old_files { OldOutputs::default() } else { record.old_outputs(batch, &edits) };
    if let BatchKind::File(file) = &mut batch.kind {
        file.old_outputs = old_outputs;
    }
    edits
}

/// Like [`open`], for a new batch. Notes its old and its edited outputs in `batch`, and fails if it would replace an
/// edited one without `--force`. Returns the record if the batch reuses results.
pub(crate) fn open_for_start(
    batch: &mut Batch,
    store: &BatchStore,
    frontend: &dyn Frontend,
) -> Result<Option<Record>, Error> {
    let Some((record, location)) = open(batch, store, frontend).zip(ProjectLocation::of_batch(batch)) else {
        return Ok(None);
    };
    let mut edits = set_old_outputs(batch, &record);
    // Another batch file of the project may have written the same paths. Its record can be large.
    if !edits.is_empty() || record.lacks_jobs_of(batch) {
        let others = with_records(store, frontend, |records| Ok(records.load_others(&location))).unwrap_or_default();
        let outputs = ProjectOutputs::new(&record, &others);
        edits = outputs.edited_outputs(&batch.root);
        outputs.check_edits(batch, &edits)?;
    }
    if let BatchKind::File(file) = &mut batch.kind {
        file.edited_outputs = edits;
    }
    Ok(batch.settings.reuse_results.then_some(record))
}

/// Adds a batch that is about to be removed to its record, unless that has happened.
pub fn save_before_removal(stored: &StoredBatch) {
    if store::is_recorded(stored) || stored.batch_file_info(|_| None).is_none() {
        return;
    }
    let store = BatchStore::new(titan_fs::parent_dir(&stored.path));
    if let Ok(specification) = stored.specification(&reject_legacy) {
        // The batch file may be unrelated to the current command, so a warning would only confuse.
        let _ = RecordStore::lock(&store).and_then(|mut records| add(&mut records, stored, specification.batch));
    }
}

/// Removes all records, unless `is_dry_run`, and returns them.
pub fn remove_all(store: &BatchStore, is_dry_run: bool) -> io::Result<Vec<RecordFile>> {
    if is_dry_run {
        return Ok(store::list(store));
    }
    // Otherwise the next run would record the remaining batches anew.
    for batch in store.list() {
        save_before_removal(&batch);
    }
    let _lock = if store.records_dir().exists() { Some(RecordStore::lock(store)?) } else { None };
    let files = store::list(store);
    for file in &files {
        std::fs::remove_file(&file.path)?;
    }
    Ok(files)
}

impl BatchHandle {
    /// Adds the batch to the record of its batch file, if it has one.
    pub(crate) fn record_results(&self, batch: &Batch) {
        if matches!(batch.kind, BatchKind::File(_)) {
            with_records(&self.store(), &*self.frontend, |records| add(records, &self.stored, batch.clone()));
        }
    }

    /// Makes `--reuse` ignore files and directories that Titan has just written for the user, such as a report.
    pub fn record_exports(&self, paths: &[PathBuf]) {
        let store = self.store();
        if !paths.is_empty() && store.records_dir().exists() {
            with_records(&store, &*self.frontend, |records| records.add_exports(paths));
        }
    }
}

fn add(records: &mut RecordStore, stored: &StoredBatch, batch: Batch) -> io::Result<()> {
    ProjectLocation::of_batch(&batch)
        .map_or(Ok(()), |location| records.add_batch(&location, stored, Some(batch), titan_system::now_ms()))
}

fn with_records<T>(
    store: &BatchStore,
    frontend: &dyn Frontend,
    update: impl FnOnce(&mut RecordStore) -> io::Result<T>,
) -> Option<T> {
    let result = RecordStore::lock(store).and_then(|mut records| {
        let result = update(&mut records);
        for warning in &records.warnings {
            frontend.warn(&format!("warning: {warning}"));
        }
        result
    });
    result.inspect_err(|error| frontend.warn(&format!("warning: cannot update the record for --reuse: {error}"))).ok()
}
