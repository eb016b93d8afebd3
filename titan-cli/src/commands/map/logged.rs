//! `--resume` and `--resume-failed`: skip tasks that the job log has already. As in GNU parallel, a task is known by its number alone, so
//! that a log can be continued while a list grows. A warning tells if the log has another command under that number.

use titan_collections::SortedMap;
use titan_config::text::{counted, cut, printable};
use titan_engine::tasks::command::command_line;
use titan_lifecycle::logs::joblog;
use titan_manager::journal::{Entry, Past};
use titan_manager::{Lifecycle, Record, TaskEnd};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::{Batch, Job, Values};
use titan_store::dir::BatchDir;
use titan_store::{now_ms, values};

use super::args::PrintingOptions;
use super::unlogged::Unlogged;
use crate::exit::{self, Failure};
use crate::tell::warnings;

/// The only job of a map.
const JOB: JobId = JobId(0);
/// Most characters of a command that a warning shows.
const MAX_SHOWN_CHARS: usize = 80;

/// Tasks that aren't run again: their index, and the command that the log has for them.
pub(super) type Done = SortedMap<u32, Vec<u8>>;

/// Reads the job log if `--resume` or `--resume-failed` is given.
pub(super) fn done(options: &PrintingOptions) -> Result<Done, Failure> {
    let PrintingOptions { joblog: Some(path), resume, resume_failed, .. } = options else { return Ok(Done::new()) };
    if !resume && !resume_failed {
        return Ok(Done::new());
    }
    let lines = joblog::read(path).map_err(|error| {
        let hint = "specify a file written by --joblog, or a new file";
        Failure::hinted(exit::USAGE, format!("--joblog {error}"), hint)
    })?;
    let mut done = Done::new();
    for joblog::Line { sequence, ran_well, command } in lines {
        let index = sequence.checked_sub(1).and_then(|index| u32::try_from(index).ok());
        if let Some(index) = index.filter(|_| ran_well || !resume_failed) {
            done.insert(index, command);
        }
    }
    Ok(done)
}

/// Records in a new batch that the tasks in `done` are COMPLETED, as if an earlier titan process had run them. The
/// `unlogged` ones have ended too, but are still to be printed.
pub(super) fn leave_out(
    done: &Done,
    unlogged: Option<&Unlogged>,
    batch: &Batch,
    directory: &BatchDir,
    past: &mut Past,
) -> Result<(), Failure> {
    let last = done.last_key_value().map(|(index, _)| *index).max(unlogged.and_then(Unlogged::last_index));
    let (Some(last), Some(Job { values: Values::Lists(lists), .. })) = (last, batch.jobs.first()) else {
        return Ok(());
    };
    let values = values::open(lists, &batch.folder, directory.intake(), &warnings(false))?.values;
    let mut taken = 0;
    let mut entries = Vec::new();
    let mut others = Vec::new();
    for (index, of_task) in (0..=last).zip(values) {
        let of_task = of_task.map_err(|reason| Failure::plain(exit::USAGE, reason))?;
        let task = TaskId { job: JOB, index };
        let now = command_line(&batch.jobs[0], &of_task, u64::from(index) + 1);
        entries.push(Entry::Taken { task, values: of_task });
        if let Some(before) = done.get(&index) {
            others.extend((!is_alike(before, &now)).then_some((index, before, now)));
            entries.extend([Entry::Manager { record: over(task), at_ms: now_ms() }, Entry::Told { task }]);
        } else if let Some(unlogged) = unlogged
            && let Some(end) = unlogged.copy(index, &now, directory).map_err(titan_config::Error::from)?
        {
            entries.push(Entry::Manager { record: Record::Ended { end, summary: None }, at_ms: now_ms() });
        }
        taken = index + 1;
    }
    let grown = Record::Grown { job: JOB, tasks: taken };
    entries.push(Entry::Manager { record: grown, at_ms: now_ms() });
    directory.journal().write(entries.iter().cloned(), None);
    entries.into_iter().for_each(|entry| past.add(entry, true));
    if let Some((index, before, now)) = others.first() {
        let shown = |command: &[u8]| cut(&printable(&String::from_utf8_lossy(command)), MAX_SHOWN_CHARS);
        crate::tell::to_stderr(&format!(
            "titan: warning: skipped {} that the job log lists with a different command (task {} was '{}' and is now \
             '{}'); --resume matches tasks by number only",
            counted(others.len() as u64, "task"),
            index + 1,
            shown(before),
            shown(now),
        ));
    }
    Ok(())
}

fn over(task: TaskId) -> Record {
    let end = TaskEnd {
        task,
        state: Lifecycle::Completed,
        attempt: None,
        attempts: 0,
        host: None,
        has_result: false,
        process: None,
        reason: None,
    };
    Record::Ended { end, summary: None }
}

/// Checks whether two lines of sh are the same apart from their quoting, which GNU parallel does in another way.
fn is_alike(one: &[u8], other: &[u8]) -> bool {
    let plain = |line: &[u8]| {
        let is_quoting = |byte: &u8| b"'\"\\$".contains(byte) || byte.is_ascii_whitespace() || *byte == 0;
        line.iter().copied().filter(|byte| !is_quoting(byte)).collect::<Vec<u8>>()
    };
    plain(one) == plain(other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_make_no_other_command() {
        assert!(is_alike(b"echo a\\ b", b"echo 'a b'") && is_alike(b"echo a\0b", b"echo 'a\nb'"));
        assert!(!is_alike(b"echo a", b"echo b"));
    }
}
