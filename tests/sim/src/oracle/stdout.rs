//! Rules about what is printed: all processes together print each result exactly once, and never mix two.

use titan_manager::TaskEnd;
use titan_platform::sync::lock;
use tracing::info;

use super::Oracle;
use crate::outcome::Rule;

impl Oracle {
    pub(crate) fn printed(&self, bytes: &[u8]) {
        info!("printed {} bytes", bytes.len());
        lock(&self.history).unreported_stdout.extend_from_slice(bytes);
    }

    /// Checks what was printed since the previous report. A task is reported after the last byte of its `output`.
    pub(crate) fn check_printed(&self, end: &TaskEnd, values: &[Vec<u8>], output: &[u8]) {
        if output.is_empty() {
            return;
        }
        let mut history = lock(&self.history);
        let task = end.task;
        let printed = std::mem::take(&mut history.unreported_stdout);
        let is_repeated =
            history.delivered.get(&task).is_some_and(|it| (it.state, it.attempt) == (end.state, end.attempt));
        let expected = if self.scenario.tags { &tagged(values, output) } else { output };
        let is_exact = printed == if is_repeated { &[] } else { expected };
        if !(is_exact || (history.may_reprint && is_reprint(&printed, expected, is_repeated))) {
            let printed = printed.len();
            let expected = expected.len();
            self.fail(Rule::Stdout, format!("{printed} bytes were printed for the {expected} of task {task}"));
        }
        if !printed.is_empty() {
            history.printed.entry(task).or_default().extend(printed);
            history.print_order.push(task);
        }
    }

    /// Records that the local disk may lose or refuse the record of what was printed.
    pub(crate) fn allow_reprint(&self) {
        let mut history = lock(&self.history);
        history.may_redeliver = true;
        history.may_reprint = true;
    }

    /// Checks that the output of a batch that is over does not end within a result.
    pub(super) fn check_stdout_complete(&self) {
        let history = lock(&self.history);
        if !history.unreported_stdout.is_empty() {
            self.fail(
                Rule::Stdout,
                format!("the last {} bytes are only part of a result", history.unreported_stdout.len()),
            );
        }
    }
}

fn tagged(values: &[Vec<u8>], output: &[u8]) -> Vec<u8> {
    let tag = values.join(&b' ');
    Vec::from_iter(output.split_inclusive(|byte| *byte == b'\n').flat_map(|line| [&tag[..], b"\t", line])).concat()
}

/// True if bytes may have been repeated, but none is missing.
fn is_reprint(printed: &[u8], expected: &[u8], is_repeated: bool) -> bool {
    let mut printed = printed.iter();
    is_repeated || expected.iter().all(|byte| printed.any(|other| other == byte))
}
