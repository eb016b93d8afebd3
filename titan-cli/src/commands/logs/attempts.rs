//! The output of a task's attempts that did not complete.

use titan_collections::SortedMap;
use titan_config::text::printable;
use titan_manager::journal::{Aside, Entry};
use titan_manager::{HostId, Record};
use titan_proto::capture::Splitter;
use titan_proto::id::{AttemptId, TaskId};
use titan_store::live::Live;
use titan_store::spool::kept;
use titan_store::view;

use super::events::Names;
use super::{Source, Tail};
use crate::exit::Failure;

/// Prints the output of the last attempts that were retried, interrupted or lost. Returns false if there is none.
pub(super) fn print(source: &Source, task: TaskId, max_attempts: usize, json: bool) -> Result<bool, Failure> {
    let batch = source.seen();
    let mut names = Names::default();
    let mut ended = None;
    let mut hosts: SortedMap<AttemptId, HostId> = SortedMap::new();
    view::read(&batch.path, |entry| {
        names.take(&entry);
        match entry {
            Entry::Manager { record: Record::Given { task: of, attempt, host }, .. }
            | Entry::Aside {
                aside:
                    Aside::InVain { task: of, attempt, host, .. } | Aside::LeftRunning { task: of, attempt, host, .. },
                ..
            } if of == task => drop(hosts.insert(attempt, host)),
            Entry::Manager { record: Record::Ended { end, .. }, .. } if end.task == task => {
                ended = end.attempt.filter(|_| end.has_result);
            }
            Entry::Reopened { task: reopened } if reopened == task => ended = None,
            _ => {}
        }
    })?;
    let running = Live::read(&batch.path).filter(|_| source.is_running()).unwrap_or_default().workers;
    let is_running = |attempt: &AttemptId| {
        running.iter().flat_map(|worker| &worker.running).any(|it| it.attempt == attempt.to_string())
    };
    let attempts = hosts.iter().filter(|(attempt, _)| Some(**attempt) != ended && !is_running(attempt));
    let open = |attempt| {
        kept::open_discarded(&batch.path, attempt).or_else(|| kept::open_discarded(&source.batch.path, attempt))
    };
    let outputs: Vec<_> = attempts.filter_map(|(attempt, host)| Some((attempt, host.0, open(*attempt)?))).collect();
    let has_output = !outputs.is_empty();
    let skipped = outputs.len().saturating_sub(max_attempts);
    for (attempt, host, file) in outputs.into_iter().skip(skipped) {
        let host = printable(&names.host(host).unwrap_or_default());
        crate::tell::to_stderr(&format!("titan: output of attempt {attempt} on {host}, which did not complete:"));
        Tail { file, splitter: Splitter::default(), told: [0, 0], to_skip: [0, 0] }.tell(json, task)?;
    }
    Ok(has_output)
}
