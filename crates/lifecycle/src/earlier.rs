//! Other batches of the same batch file: their reusable results, and conflicts with them.

use titan_config::text::counted;
use titan_project::reuse::Reuse;
use titan_proto::id::BatchId;
use titan_spec::batch::{Batch, FileMark, Kind};
use titan_store::ended::BatchState;
use titan_store::owner::Owner;
use titan_store::view::Brief;
use titan_store::{Store, Stored};

use crate::frontend::Frontend;

/// Returns the batches that were made of the same file as this one, newest first, with the file's mark at that time.
///
/// The file may have been named differently: `jobs.toml` is also `sub/../jobs.toml`.
pub(crate) fn of_same_file<'a>(
    batch: &'a Batch,
    store: &Store,
    frontend: &'a dyn Frontend,
) -> impl Iterator<Item = (Stored, FileMark)> + use<'a> {
    let all = if matches!(batch.kind, Kind::File(_)) { store.list() } else { Vec::new() };
    all.into_iter().filter_map(move |other| {
        let Kind::File(file) = &batch.kind else { return None };
        other.heading.as_ref().filter(|heading| heading.name == batch.name)?;
        let mark = other.file(|body| frontend.file_mark(body))?;
        let resolved = |mark: &FileMark| mark.path.canonicalize().ok();
        let is_same = mark.path == file.path || resolved(&mark).is_some_and(|path| resolved(file) == Some(path));
        is_same.then_some((other, mark))
    })
}

fn is_idle(batch: &Stored) -> bool {
    Owner::of(&batch.path).process().is_none()
}

/// Returns the results of earlier batches that need not be computed again, if the batch asks for them.
pub(crate) fn reuse(batch: &Batch, store: &Store, frontend: &dyn Frontend) -> Reuse {
    if !batch.rules.reuses {
        return Reuse::default();
    }
    let earlier: Vec<Stored> = of_same_file(batch, store, frontend).map(|(other, _)| other).filter(is_idle).collect();
    Reuse::of(earlier.iter(), &batch.root)
}

/// Suggests `--reuse` if the file was edited since its last batch, or if that batch did not complete.
pub(crate) fn suggest_reuse(batch: &Batch, store: &Store, frontend: &dyn Frontend) {
    let Kind::File(file) = &batch.kind else { return };
    let has_only_services = batch.jobs.iter().all(|job| job.service.is_some());
    if batch.rules.reuses || batch.printing.verbosity.is_quiet() || batch.printing.json || has_only_services {
        return;
    }
    let Some((newest, mark)) = of_same_file(batch, store, frontend).find(|(other, _)| is_idle(other)) else { return };
    let Some(brief) = Brief::of(&newest).filter(|brief| brief.completed > 0) else { return };
    if mark.text != file.text || brief.state != BatchState::Completed {
        let message = format!(
            "an earlier run of {} completed {} (batch {}); use --reuse to skip unchanged tasks, or --fresh to run all \
             tasks and hide this message",
            file.shown.display(),
            counted(brief.completed, "task"),
            newest.id
        );
        frontend.notice(batch, &message);
    }
}

/// Warns about batches of the file that write the same outputs: running ones, and those that are newer than a `resumed` one.
pub(crate) fn warn(batch: &Batch, store: &Store, resumed: Option<&BatchId>, frontend: &dyn Frontend) {
    let Kind::File(file) = &batch.kind else { return };
    if batch.printing.verbosity.is_quiet() {
        return;
    }
    let name = file.shown.display();
    let mut is_newer = resumed.is_some();
    for (Stored { id, path, .. }, _) in of_same_file(batch, store, frontend) {
        if Some(&id) == resumed {
            is_newer = false;
        } else if let Some(holder) = Owner::of(&path).process() {
            frontend.warn(&format!(
                "{holder} is already running {name} as batch {id}; both batches write the same outputs"
            ));
        } else if is_newer {
            frontend.warn(&format!(
                "batch {id} is a newer run of {name}; the remaining tasks of the resumed batch will save their outputs \
                 beside the newer ones"
            ));
        }
    }
}
