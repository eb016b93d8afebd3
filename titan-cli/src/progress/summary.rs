//! Formats the summary of a finished batch.

use std::path::PathBuf;
use std::time::Duration;

use titan_config::text::{display_width, pad_to_width, pluralize, printable, truncate_chars};
use titan_config::units::{human_duration, human_size};
use titan_engine::summary::RunSummary;
use titan_engine::tally::WallTimeBreakdown;
use titan_lifecycle::{BatchMonitor, RunMode};
use titan_manager::journal::HostTraffic;
use titan_manager::{BatchCompletion, FinishReason, TaskCounts};
use titan_spec::batch::{Batch, BatchKind};
use titan_store::failures::FailureGroup;
use titan_store::hints;
use titan_store::history::{BatchHistory, TaskView};

use super::ProgressDisplay;
use super::host_list::FoldedHosts;

/// Maximum number of tasks that are listed for one group of similar failures.
const MAX_LISTED_TASKS: usize = 10;

/// Maximum number of hosts that are listed for one group of similar failures.
const MAX_LISTED_HOSTS: usize = 10;

/// Maximum length of the command that reproduces a failure.
const MAX_COMMAND_CHARS: usize = 2_000;

/// Maximum length of the excerpt from a task's stderr, and of its values.
const MAX_EXCERPT_CHARS: usize = 200;

/// Maximum number of output files that are listed in the headline.
const MAX_LISTED_OUTPUTS: usize = 3;
/// Less traffic than this is not worth a line.
const MIN_LISTED_TRAFFIC_BYTES: u64 = 1 << 20;
/// A shorter shutdown is not worth mentioning.
const MIN_LISTED_SHUTDOWN: Duration = Duration::from_millis(100);

/// Formats a run's summary: a headline, the jobs, the hosts, the failures, and a breakdown of the elapsed time.
pub(crate) struct SummaryFormatter<'a> {
    pub(crate) summary: &'a RunSummary<'a>,
    pub(crate) progress: &'a ProgressDisplay,
    pub(crate) batch: &'a Batch,
    pub(crate) mode: &'a RunMode,
    /// Provides the values of failed tasks. `None` if no task has failed, or the journal cannot be read.
    pub(crate) history: Option<BatchHistory>,
}

impl SummaryFormatter<'_> {
    pub(crate) fn format(&self) -> String {
        let mut lines = vec![self.headline()];
        lines.extend(self.summary.jobs().lines());
        lines.extend(self.host_lines());
        lines.extend(self.traffic_line());
        lines.extend(self.read_only_hint());
        lines.extend(self.failure_lines());
        if self.batch.kind != BatchKind::Command && !matches!(self.mode, RunMode::Download(_)) {
            lines.push(self.phases_line());
        }
        lines.join("\n")
    }

    fn host_lines(&self) -> Vec<String> {
        let hosts = self.summary.tally.current_hosts().map(|(id, host)| (host, self.summary.totals.counters.host(id)));
        let hosts = FoldedHosts::new(hosts.collect(), |(host, counts)| {
            counts.failed_attempts + counts.faults > 0 || host.problem().is_some()
        });
        let name_width = hosts.listed.iter().map(|(host, _)| display_width(&printable(&host.name))).max().unwrap_or(0);
        let mut lines = Vec::new();
        for (host, counts) in &hosts.listed {
            let noun = if counts.completed == 1 { "task" } else { "tasks" };
            let name = pad_to_width(&printable(&host.name), name_width);
            let mut line = format!("  {name}  {:5} {noun}", counts.completed);
            if counts.failed_attempts > 0 {
                line.push_str(&format!(", {}", pluralize(counts.failed_attempts, "failed attempt")));
            }
            if counts.faults > 0 {
                line.push_str(&format!(", {}", pluralize(counts.faults, "host failure")));
            }
            if !host.is_available() {
                let reason = host.problem().map(|reason| format!(": {}", printable(reason)));
                line.push_str(&format!("  ({}{})", host.status().name(), reason.unwrap_or_default()));
            }
            lines.push(line);
        }
        let folded_task_count = hosts.folded.iter().map(|(_, counts)| counts.completed).sum();
        lines.extend(hosts.overflow_line(&pluralize(folded_task_count, "task")));
        lines
    }

    fn phases_line(&self) -> String {
        let WallTimeBreakdown { startup, compute, transfer, encoding, shutdown } = self.summary.phases();
        let mut phases = vec![("startup", startup), ("compute", compute), ("transfer", transfer)];
        phases.extend((!encoding.is_zero()).then_some(("encoding", encoding)));
        phases.extend((shutdown >= MIN_LISTED_SHUTDOWN).then_some(("shutdown", shutdown)));
        let phases: Vec<String> =
            phases.iter().map(|(name, time)| format!("{name} {}", human_duration(*time))).collect();
        format!("  {}", phases.join(", "))
    }

    fn traffic_line(&self) -> Option<String> {
        let HostTraffic { sent_bytes, received_bytes } = self.summary.tally.total_traffic();
        let was_bottleneck = self.summary.tally.was_link_bottleneck(self.summary.ended_at);
        let bottleneck_suffix = if was_bottleneck { "; the network was the bottleneck" } else { "" };
        let is_significant = was_bottleneck || sent_bytes + received_bytes >= MIN_LISTED_TRAFFIC_BYTES;
        if self.batch.cluster.is_local() || !is_significant {
            return None;
        }
        Some(format!("  sent {}, received {}{bottleneck_suffix}", human_size(sent_bytes), human_size(received_bytes)))
    }

    fn read_only_hint(&self) -> Option<String> {
        let path = titan_config::text::printable(self.summary.tally.costly_input()?);
        let declaration = if self.batch.kind == BatchKind::Command { "--read-only" } else { "read_only = true" };
        Some(format!("  copies of {path} took much of the time; if no task changes it, declare it with {declaration}"))
    }

    fn headline(&self) -> String {
        let elapsed_secs = self.summary.elapsed_seconds();
        // `delivery` describes what the run has produced on the local machine, such as output files.
        let delivery = self.summary.delivery.as_ref();
        let subject = match delivery.map_or(&[][..], |delivery| delivery.output_paths) {
            [] => printable(self.summary.batch_name),
            outputs => format_outputs(outputs),
        };
        let task_count_text = match self.summary.completion {
            Some(BatchCompletion { completed, failed, cancelled, reason }) if failed + cancelled > 0 => {
                let (total, is_growing) = (completed + failed + cancelled, !reason.is_done());
                let counts =
                    self.summary.tally.expected_counts(TaskCounts { total, is_growing, ..TaskCounts::default() });
                format!("{completed} of {}", pluralize(counts.total, "task"))
            }
            Some(completion) => pluralize(completion.completed, "task"),
            None => pluralize(self.summary.tally.completed_count, "task"),
        };
        let time_prefix = if matches!(self.mode, RunMode::Download(_)) { ", downloaded in" } else { " in" };
        let mut line = format!("{subject}: {task_count_text}{time_prefix} {elapsed_secs:.2} s");
        if let Some(BatchCompletion { reason: FinishReason::Halted(_), cancelled, .. }) = self.summary.completion {
            line.push_str(&format!(", halted with {cancelled} cancelled"));
        }
        let counters = &self.summary.totals.counters;
        for (count, label) in [(counters.reused_count(), "reused"), (counters.retry_count(), "retried")] {
            if count > 0 {
                line.push_str(&format!(", {count} {label}"));
            }
        }
        // Show a kernel's throughput only for a new batch. If an earlier run did some of the work, the rate is unknown.
        if matches!(self.mode, RunMode::New)
            && let Some(report) = delivery.and_then(|delivery| delivery.kernel_report)
        {
            for (name, total) in &report.totals {
                line.push_str(&format!(", {}{name}/s", format_si(*total as f64 / elapsed_secs.max(1e-9))));
            }
        }
        line
    }

    fn failure_lines(&self) -> Vec<String> {
        let ProgressDisplay { monitor: BatchMonitor { tally, task_names, batch_dir, .. }, failure_examples, .. } =
            self.progress;
        let format_group = |group: &FailureGroup| {
            let listed_tasks = group.first_tasks(MAX_LISTED_TASKS);
            let task_ids: Vec<String> = listed_tasks.iter().map(|task| task_names.id(*task)).collect();
            let ellipsis = if group.tasks.len() > MAX_LISTED_TASKS { ", …" } else { "" };
            let noun = if group.tasks.len() == 1 { "task" } else { "tasks" };
            let host_names: Vec<String> =
                group.hosts.iter().take(MAX_LISTED_HOSTS).map(|host| printable(tally.host_name(*host))).collect();
            let hosts_suffix = match group.hosts.len() - host_names.len() {
                _ if host_names.is_empty() => String::new(),
                0 => format!(" on {}", host_names.join(", ")),
                count => format!(" on {} and {}", host_names.join(", "), pluralize(count as u64, "more host")),
            };
            let mut lines = vec![format!(
                "  {} {noun} {}{hosts_suffix}: {} ({noun} {}{ellipsis})",
                group.tasks.len(),
                group.state.as_str(),
                printable(&group.reason) + if group.has_varying_reasons { ", and similar errors" } else { "" },
                task_ids.join(", ")
            )];
            if !group.is_cancelled()
                && let Some(history) = self.history.as_ref()
            {
                lines.extend(listed_tasks.iter().filter_map(|task| describe_values(&history.task(*task))));
            }
            if !group.is_cancelled()
                && let Some(example) = failure_examples.get(&group.reason)
            {
                let last_line = example.stderr.lines().rfind(|line| !line.trim().is_empty());
                lines.extend(last_line.map(|line| {
                    format!("    last line of stderr: {}", truncate_chars(&printable(line), MAX_EXCERPT_CHARS))
                }));
                let element = task_names.naming.group_id(listed_tasks[0]).to_string();
                let rerun_command = hints::rerun_command(batch_dir, self.batch, "--only", &element)
                    .unwrap_or_else(|| truncate_chars(&printable(&example.reproduction_command()), MAX_COMMAND_CHARS));
                lines.push(format!("    reproduce with: {rerun_command}"));
            }
            lines.join("\n")
        };
        self.summary.totals.failure_groups.as_slice().iter().map(format_group).collect()
    }
}

/// Returns the line that shows the values of a task in a list of failures, or `None` if the task has no values.
pub(crate) fn describe_values(task: &TaskView<'_>) -> Option<String> {
    let values = task.values_text();
    (!values.is_empty()).then(|| format!("    task {}: {}", task.id(), truncate_chars(&values, MAX_EXCERPT_CHARS)))
}

fn format_outputs(outputs: &[PathBuf]) -> String {
    let names: Vec<String> =
        outputs.iter().take(MAX_LISTED_OUTPUTS).map(|path| printable(&path.to_string_lossy())).collect();
    match outputs.len() - names.len() {
        0 => names.join(", "),
        unlisted_count => format!("{} and {}", names.join(", "), pluralize(unlisted_count as u64, "more file")),
    }
}

/// Formats a number with one decimal and an SI prefix, as in `1.2 M`.
fn format_si(value: f64) -> String {
    let (scaled, prefix) = match value {
        v if v >= 1e9 => (v / 1e9, "G"),
        v if v >= 1e6 => (v / 1e6, "M"),
        v if v >= 1e3 => (v / 1e3, "k"),
        v => (v, ""),
    };
    format!("{scaled:.1} {prefix}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_use_si_prefixes() {
        assert_eq!(format_si(1_234_567.0), "1.2 M");
        assert_eq!(format_si(9.0e9), "9.0 G");
        assert_eq!(format_si(19.24), "19.2 ");
    }
}
