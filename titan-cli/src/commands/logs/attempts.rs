//! Prints the output of attempts that did not complete.

use titan_collections::SortedMap;
use titan_config::text::printable;
use titan_manager::journal::{JournalEntry, TimelineEvent};
use titan_manager::{HostId, ManagerRecord};
use titan_proto::capture::RecordSplitter;
use titan_proto::id::{AttemptId, TaskId};
use titan_store::progress::BatchProgress;
use titan_store::spool::retained_output;
use titan_store::view;

use super::events::EventDecoder;
use super::{LogSource, TaskOutputPrinter};
use crate::exit::CliError;

/// Prints the output of the task's attempts that were retried, interrupted or lost. Only the last `max_attempts`
/// attempts that have output are printed.
///
/// Returns `true` if any such attempt has output.
pub(super) fn print_incomplete_attempts(
    source: &LogSource,
    task: TaskId,
    max_attempts: usize,
    as_json: bool,
) -> Result<bool, CliError> {
    let batch = source.readable_batch();
    // The decoder is only used to look up host names.
    let mut decoder = EventDecoder::default();
    let mut final_attempt = None;
    let mut attempt_hosts: SortedMap<AttemptId, HostId> = SortedMap::new();
    view::read_journal(&batch.path, |entry| {
        decoder.apply(&entry);
        match entry {
            JournalEntry::Manager {
                record: ManagerRecord::AttemptAssigned { task: attempt_task, attempt, host },
                ..
            }
            | JournalEntry::Timeline {
                event:
                    TimelineEvent::AttemptWasted { task: attempt_task, attempt, host, .. }
                    | TimelineEvent::AttemptOrphaned { task: attempt_task, attempt, host, .. },
                ..
            } if attempt_task == task => drop(attempt_hosts.insert(attempt, host)),
            JournalEntry::Manager { record: ManagerRecord::TaskFinished { outcome, .. }, .. }
                if outcome.task == task =>
            {
                final_attempt = outcome.attempt.filter(|_| outcome.has_result);
            }
            JournalEntry::Reopened { task: reopened_task } if reopened_task == task => final_attempt = None,
            _ => {}
        }
    })?;
    let workers = BatchProgress::read(&batch.path).filter(|_| source.is_running()).unwrap_or_default().workers;
    let is_running = |attempt: &AttemptId| {
        workers.iter().flat_map(|worker| &worker.running).any(|running| running.attempt == attempt.to_string())
    };
    let incomplete_attempts =
        attempt_hosts.iter().filter(|(attempt, _)| Some(**attempt) != final_attempt && !is_running(attempt));
    // For a detached batch, look in the temporary copy of the hosts' data first, then in the local batch directory.
    let open_output = |attempt| {
        retained_output::open_discarded(&batch.path, attempt)
            .or_else(|| retained_output::open_discarded(&source.batch.path, attempt))
    };
    let outputs: Vec<_> =
        incomplete_attempts.filter_map(|(attempt, host)| Some((attempt, host.0, open_output(*attempt)?))).collect();
    let has_output = !outputs.is_empty();
    let skip_count = outputs.len().saturating_sub(max_attempts);
    for (attempt, host_index, file) in outputs.into_iter().skip(skip_count) {
        let host_name = printable(&decoder.host_name(host_index).unwrap_or_default());
        crate::stdio::print_stderr(&format!(
            "titan: output of attempt {attempt} on {host_name}, which did not complete:"
        ));
        TaskOutputPrinter { file, splitter: RecordSplitter::default(), read_bytes: [0, 0], skip_bytes: [0, 0] }
            .print_new_output(as_json, task)?;
    }
    Ok(has_output)
}
