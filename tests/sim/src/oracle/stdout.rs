//! Checks stdout: across all processes, each result is printed exactly once, and results are never interleaved.

use titan_manager::TaskOutcome;
use titan_platform::sync::lock;
use tracing::info;

use super::Oracle;
use crate::outcome::OracleRule;

impl Oracle {
    pub(crate) fn record_stdout(&self, bytes: &[u8]) {
        info!("printed {} bytes", bytes.len());
        lock(&self.history).unattributed_stdout.extend_from_slice(bytes);
    }

    /// Checks that the bytes printed after the previous task's report are the `output` of the task that is now
    /// reported.
    ///
    /// Titan reports a task after printing the last byte of its output. `values` are the task's parameter values.
    pub(crate) fn check_printed(&self, outcome: &TaskOutcome, values: &[Vec<u8>], output: &[u8]) {
        if output.is_empty() {
            return;
        }
        let mut history = lock(&self.history);
        let task = outcome.task;
        let actual = std::mem::take(&mut history.unattributed_stdout);
        let is_redelivery = history
            .deliveries
            .get(&task)
            .is_some_and(|delivery| (delivery.state, delivery.attempt) == (outcome.state, outcome.attempt));
        let expected = if self.scenario.tags_output { &tag_lines(values, output) } else { output };
        // If the same result was reported before, its output must not be printed again.
        let is_exact = actual == if is_redelivery { &[] } else { expected };
        if !(is_exact || (history.may_reprint && is_acceptable_reprint(&actual, expected, is_redelivery))) {
            let printed_len = actual.len();
            let expected_len = expected.len();
            self.fail(
                OracleRule::Stdout,
                format!("{printed_len} bytes were printed for the {expected_len} of task {task}"),
            );
        }
        if !actual.is_empty() {
            history.printed_output.entry(task).or_default().extend(actual);
            history.print_order.push(task);
        }
    }

    /// Allows duplicate output, because a local disk fault may prevent Titan from recording what it has printed.
    pub(crate) fn allow_reprint(&self) {
        let mut history = lock(&self.history);
        history.may_redeliver = true;
        history.may_reprint = true;
    }

    /// Checks that the stdout of a finished batch does not end with a partial result.
    pub(super) fn check_stdout_complete(&self) {
        let history = lock(&self.history);
        if !history.unattributed_stdout.is_empty() {
            self.fail(
                OracleRule::Stdout,
                format!("the last {} bytes are only part of a result", history.unattributed_stdout.len()),
            );
        }
    }
}

/// Prefixes each line of `output` with the task's values and a tab, as `--tag` does.
fn tag_lines(values: &[Vec<u8>], output: &[u8]) -> Vec<u8> {
    let tag = values.join(&b' ');
    Vec::from_iter(output.split_inclusive(|byte| *byte == b'\n').flat_map(|line| [&tag[..], b"\t", line])).concat()
}

/// Returns true if `actual` contains all of `expected` in order, possibly with duplicates, or if the same result was
/// reported before.
fn is_acceptable_reprint(actual: &[u8], expected: &[u8], is_redelivery: bool) -> bool {
    let mut actual = actual.iter();
    is_redelivery || expected.iter().all(|byte| actual.any(|other| other == byte))
}
