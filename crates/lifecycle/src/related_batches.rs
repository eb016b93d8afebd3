//! Finds other batches of the same batch file, to reuse their durations and to warn about newer runs.

use std::sync::Arc;

use titan_config::Error;
use titan_config::text::{pluralize, printable};
use titan_proto::id::BatchId;
use titan_spec::batch::{Batch, BatchFileInfo, BatchKind};
use titan_store::end_marker::BatchLifecycle;
use titan_store::owner::BatchOwner;
use titan_store::view::BatchOverview;
use titan_store::{BatchStore, StoredBatch, job_durations};

use crate::frontend::Frontend;
use crate::handle::BatchHandle;

/// Returns the batches created from the same file as `batch`, newest first, each with the file info that it recorded.
///
/// Paths are compared after canonicalization, so `jobs.toml` matches `sub/../jobs.toml`.
pub(crate) fn find<'a>(
    batch: &'a Batch,
    store: &BatchStore,
    frontend: &'a dyn Frontend,
) -> impl Iterator<Item = (StoredBatch, BatchFileInfo)> + use<'a> {
    let candidates = if matches!(batch.kind, BatchKind::File(_)) { store.list_current() } else { Vec::new() };
    candidates.into_iter().filter_map(move |other| {
        let BatchKind::File(file) = &batch.kind else { return None };
        other.header.as_ref().filter(|header| header.name == batch.name)?;
        let other_file = other.batch_file_info(|body| frontend.legacy_batch_file_info(body))?;
        let canonical_path = |file_info: &BatchFileInfo| file_info.path.canonicalize().ok();
        let is_same_file = other_file.path == file.path
            || canonical_path(&other_file).is_some_and(|path| canonical_path(file) == Some(path));
        is_same_file.then_some((other, other_file))
    })
}

/// Returns `true` if no local process is running or detaching the batch.
fn is_idle(batch: &StoredBatch) -> bool {
    BatchOwner::detect(&batch.path).process().is_none()
}

/// Gives a batch of several jobs the durations from the newest batch that has recorded any.
pub(crate) fn inherit_durations(batch: &mut Batch, store: &BatchStore, frontend: &dyn Frontend) {
    if batch.jobs.len() < 2 {
        return;
    }
    let durations = find(batch, store, frontend).find_map(|(other, _)| job_durations::read(&other.path));
    if let BatchKind::File(file) = &mut batch.kind {
        file.earlier_durations_us = durations.unwrap_or_default();
    }
}

/// Suggests `--reuse` if the file was edited since its last batch, or if that batch did not complete.
pub(crate) fn suggest_reuse(batch: &Batch, store: &BatchStore, frontend: &dyn Frontend) {
    let BatchKind::File(file) = &batch.kind else { return };
    let has_only_services = batch.jobs.iter().all(|job| job.service.is_some());
    if batch.settings.reuse_results || batch.output.verbosity.is_quiet() || batch.output.json || has_only_services {
        return;
    }
    let Some((earlier_batch, earlier_file)) = find(batch, store, frontend).find(|(other, _)| is_idle(other)) else {
        return;
    };
    let Some(overview) = BatchOverview::load(&earlier_batch).filter(|overview| overview.completed > 0) else { return };
    if earlier_file.content_hash != file.content_hash || overview.state != BatchLifecycle::Completed {
        let message = format!(
            "an earlier run of {} completed {} (batch {}); use --reuse to skip unchanged tasks, or --fresh to run all \
             tasks and hide this message",
            file.display_path.display(),
            pluralize(overview.completed, "task"),
            earlier_batch.id
        );
        frontend.notice(batch, &message);
    }
}

/// A variable that only one of the batches has does not make them differ, because an edit of the file has added it.
pub(crate) fn has_same_variables(file: &BatchFileInfo, other: &BatchFileInfo) -> bool {
    let is_same = |(name, value)| other.variables.get(name).is_none_or(|other_value| other_value == value);
    file.env_hash == other.env_hash && file.variables.iter().all(is_same)
}

/// Fails if `--reuse` would repeat the work of a detached batch, whose results enter the record when it is downloaded.
pub(crate) fn check_downloaded(batch: &Batch, store: &BatchStore, frontend: &Arc<dyn Frontend>) -> Result<(), Error> {
    let BatchKind::File(file) = &batch.kind else { return Ok(()) };
    if !batch.settings.reuse_results {
        return Ok(());
    }
    let newest = find(batch, store, &**frontend).find(|(_, other_file)| has_same_variables(file, other_file));
    let Some((other, _)) = newest else { return Ok(()) };
    if !BatchHandle::new(other.clone(), Arc::clone(frontend)).is_detached() {
        return Ok(());
    }
    let file_name = printable(&file.display_path.to_string_lossy());
    let message = format!("batch {} has run {file_name} on its hosts, and has not been downloaded", other.id);
    let hint = format!(
        "to reuse its results, first run: {}; to run all tasks, add --fresh, and omit --reuse",
        other.command("attach")
    );
    Err(Error::usage(message).with_hint(hint))
}

/// Warns about the batches of the same file that are newer than the one that is being resumed.
pub(crate) fn warn_about_newer_runs(batch: &Batch, store: &BatchStore, resumed_id: &BatchId, frontend: &dyn Frontend) {
    let BatchKind::File(file) = &batch.kind else { return };
    if batch.output.verbosity.is_quiet() {
        return;
    }
    // Batches are listed newest first.
    for (newer, _) in find(batch, store, frontend).take_while(|(other, _)| other.id != *resumed_id) {
        frontend.warn(&format!(
            "batch {} is a newer run of {}; the remaining tasks of the resumed batch will save their outputs beside \
             the newer ones",
            newer.id,
            file.display_path.display()
        ));
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Mutex;

    use titan_store::dir::BatchDir;
    use titan_store::specification::{BatchHeader, BatchSpecification};

    use super::*;

    #[derive(Default)]
    struct Warnings(Mutex<Vec<String>>);

    impl Frontend for Warnings {
        fn warn(&self, message: &str) {
            self.0.lock().unwrap().push(message.to_owned());
        }
    }

    fn batch_of_file(path: &Path) -> Batch {
        let file = BatchFileInfo { path: path.into(), display_path: "b.toml".into(), ..BatchFileInfo::default() };
        Batch { name: "b".to_owned(), kind: BatchKind::File(file), ..Batch::default() }
    }

    /// Stores a batch, which counts as running until the result is dropped.
    fn start(store: &BatchStore, batch: Batch) -> BatchDir {
        let header = BatchHeader { name: batch.name.clone(), ..BatchHeader::default() };
        store.create(&BatchSpecification { header, secret: 0, batch }, Default::default()).unwrap()
    }

    #[test]
    fn batches_of_same_file_are_found_under_any_spelling_of_its_path() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("sub")).unwrap();
        std::fs::write(dir.path().join("b.toml"), "").unwrap();
        let store = BatchStore::new(&dir.path().join("batches"));
        let same_file = start(&store, batch_of_file(&dir.path().join("sub/../b.toml")));
        let _other_file = start(&store, batch_of_file(&dir.path().join("sub/b.toml")));
        let batch = batch_of_file(&dir.path().join("b.toml"));
        let ids: Vec<BatchId> = find(&batch, &store, &Warnings::default()).map(|(other, _)| other.id).collect();
        assert_eq!(ids, [same_file.id().clone()]);
    }

    #[test]
    fn durations_come_from_intact_record_of_same_file() {
        let dir = tempfile::tempdir().unwrap();
        let store = BatchStore::new(dir.path());
        let mut batch = Batch { jobs: vec![Default::default(); 2], ..batch_of_file(Path::new("/p/b.toml")) };
        let [intact, damaged, _unfinished] = [(); 3].map(|()| start(&store, batch.clone()));
        let other_file = start(&store, batch_of_file(Path::new("/q/b.toml")));
        job_durations::write(intact.path(), &[("a".to_owned(), 1)].into()).unwrap();
        job_durations::write(other_file.path(), &[("a".to_owned(), 2)].into()).unwrap();
        std::fs::write(damaged.path().join("durations"), r#"{"a":3"#).unwrap();
        inherit_durations(&mut batch, &store, &Warnings::default());
        let BatchKind::File(file) = batch.kind else { panic!("expected a batch file") };
        assert_eq!(file.earlier_durations_us, [("a".to_owned(), 1)].into());
    }
}
