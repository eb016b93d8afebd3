//! Earlier batches of the same file. Their results are reused if that is asked for, and offered otherwise.

use std::path::Path;

use titan_config::text::counted;
use titan_project::reuse::Reuse;
use titan_proto::id::BatchId;
use titan_spec::batch::{Batch, FileMark, Kind};
use titan_store::ended::BatchState;
use titan_store::owner::Owner;
use titan_store::view::Brief;
use titan_store::{Store, Stored};

use crate::commands::legacy_format;
use crate::exit::Failure;
use crate::tell::to_stderr;

/// Returns the results of earlier batches that needn't be made again. If the batch doesn't ask for them there are none, but the user is told
/// what could be reused if `offers` is true.
pub(crate) fn reuse(batch: &Batch, batch_dir: Option<&Path>, offers: bool) -> Result<Reuse, Failure> {
    let Kind::File(file) = &batch.kind else { return Ok(Reuse::default()) };
    let offers = offers && !batch.printing.is_quiet && !batch.printing.json;
    let has_only_services = batch.jobs.iter().all(|job| job.service.is_some());
    if !batch.rules.reuses && (!offers || has_only_services) {
        return Ok(Reuse::default());
    }
    let all = Store::find(batch_dir)?.list();
    let mut earlier = of_name(&all, &batch.name).filter(|batch| Owner::of(&batch.path).process().is_none());
    if batch.rules.reuses {
        return Ok(Reuse::of(earlier.filter(|batch| mark_of(batch, file).is_some()), &batch.root));
    }
    if let Some((newest, mark)) = earlier.find_map(|batch| Some((batch, mark_of(batch, file)?))) {
        offer(newest, &mark, file);
    }
    Ok(Reuse::default())
}

/// Warns about other batches of the file that write the same outputs: those that are running, and, if a batch is resumed, those that are
/// newer than it.
pub(crate) fn warn(batch: &Batch, batch_dir: Option<&Path>, resumed: Option<&BatchId>) -> Result<(), Failure> {
    let Kind::File(file) = &batch.kind else { return Ok(()) };
    if batch.printing.is_quiet {
        return Ok(());
    }
    let (all, name) = (Store::find(batch_dir)?.list(), file.shown.display());
    // Batches are listed with the newest first, so all before the resumed one are newer.
    let mut is_newer = resumed.is_some();
    for other in of_name(&all, &batch.name).filter(|other| mark_of(other, file).is_some()) {
        if Some(&other.id) == resumed {
            is_newer = false;
        } else if let Some(holder) = Owner::of(&other.path).process() {
            to_stderr(&format!(
                "titan: {holder} is already running {name} as batch {}; both batches write the same outputs",
                other.id
            ));
        } else if is_newer {
            to_stderr(&format!(
                "titan: batch {} is a newer run of {name}; the remaining tasks of the resumed batch will save their \
                 outputs beside the newer ones",
                other.id
            ));
        }
    }
    Ok(())
}

pub(super) fn of_name<'b>(all: &'b [Stored], name: &'b str) -> impl Iterator<Item = &'b Stored> {
    all.iter().filter(move |batch| batch.heading.as_ref().is_some_and(|heading| heading.name == name))
}

/// Returns the mark of the file that a batch was made of, if it is that file, however it was named: `jobs.toml` is also `sub/../jobs.toml`.
pub(super) fn mark_of(batch: &Stored, file: &FileMark) -> Option<FileMark> {
    let is_same = |mark: &FileMark| {
        let in_full = |mark: &FileMark| mark.path.canonicalize().ok();
        mark.path == file.path || in_full(mark).is_some_and(|path| in_full(file) == Some(path))
    };
    batch.file(legacy_format::file_mark).filter(is_same)
}

/// Offers to reuse results if the file was edited since its last batch, or if that batch didn't complete.
fn offer(newest: &Stored, before: &FileMark, file: &FileMark) {
    let Some(brief) = Brief::of(newest).filter(|brief| brief.completed > 0) else { return };
    if before.text == file.text && brief.state == BatchState::Completed {
        return;
    }
    let (done, id) = (counted(brief.completed, "task"), &newest.id);
    to_stderr(&format!(
        "titan: an earlier run of {} completed {done} (batch {id}); use --reuse to skip unchanged tasks, or --fresh to \
         run all tasks and hide this message",
        file.shown.display()
    ));
}
