//! The summary of a batch that has ended, as text.

use std::path::PathBuf;

use titan_config::text::{counted, cut, printable};
use titan_config::units::human_duration;
use titan_engine::summary::Summary;
use titan_engine::tally::FailureKind;
use titan_lifecycle::{Monitor, RunMode};
use titan_manager::Verdict;
use titan_spec::batch::Kind;

use super::Progress;
use super::examples::Example;

/// Most tasks that are listed for one kind of failure.
const MAX_LISTED_TASKS: usize = 10;

/// Most characters of a command that are shown.
const MAX_COMMAND_CHARS: usize = 2_000;

/// Most characters of a task's stderr that are shown.
const MAX_EXCERPT_CHARS: usize = 200;

/// Most outputs that are named to people.
const MAX_NAMED_OUTPUTS: usize = 3;

pub(crate) struct SummaryText<'a> {
    pub(crate) summary: &'a Summary<'a>,
    pub(crate) progress: &'a Progress,
    pub(crate) kind: &'a Kind,
    pub(crate) mode: &'a RunMode,
}

impl SummaryText<'_> {
    pub(crate) fn text(&self) -> String {
        let mut lines = vec![self.headline()];
        let width = self.summary.tally.present().map(|host| printable(&host.name).chars().count()).max().unwrap_or(0);
        for host in self.summary.tally.present() {
            let tasks = if host.done == 1 { "task" } else { "tasks" };
            let mut text = format!("  {:width$}  {:5} {tasks}", printable(&host.name), host.done);
            if host.failed_attempts > 0 {
                text.push_str(&format!(", {}", counted(host.failed_attempts, "failed attempt")));
            }
            if host.faults > 0 {
                text.push_str(&format!(", {}", counted(host.faults, "host failure")));
            }
            if !host.is_well() {
                let reason = host.trouble.as_ref().map(|(reason, _)| format!(": {}", printable(reason)));
                text.push_str(&format!("  ({}{})", host.display_word(), reason.unwrap_or_default()));
            }
            lines.push(text);
        }
        lines.extend(self.failure_lines());
        if *self.kind == Kind::Command || matches!(self.mode, RunMode::Download(_)) {
            return lines.join("\n");
        }
        let parts = self.summary.tally.division(self.summary.ended_at);
        lines.push(format!(
            "  startup {}, compute {}, transfer {}, encoding {}",
            human_duration(parts.start_up),
            human_duration(parts.compute),
            human_duration(parts.transfer),
            human_duration(parts.encoding),
        ));
        lines.join("\n")
    }

    fn headline(&self) -> String {
        let seconds = self.summary.seconds();
        let delivered = self.summary.delivered.as_ref();
        let made = match delivered.map_or(&[][..], |it| it.outputs) {
            [] => printable(self.summary.name),
            outputs => outputs_named(outputs),
        };
        let tasks = match self.summary.verdict {
            Some(Verdict { completed, failed, cancelled, .. }) if failed + cancelled > 0 => {
                format!("{completed} of {}", counted(completed + failed + cancelled, "task"))
            }
            Some(verdict) => counted(verdict.completed, "task"),
            None => counted(self.summary.tally.completed, "task"),
        };
        let how = if matches!(self.mode, RunMode::Download(_)) { ", downloaded in" } else { " in" };
        let mut text = format!("{made}: {tasks}{how} {seconds:.2} s");
        if let Some(Verdict { end: titan_manager::End::Halted(_), cancelled, .. }) = self.summary.verdict {
            text.push_str(&format!(", halted with {cancelled} cancelled"));
        }
        if let Some(reused) = delivered.map(|it| it.reused).filter(|reused| *reused > 0) {
            text.push_str(&format!(", {reused} reused"));
        }
        if self.summary.tally.retries > 0 {
            text.push_str(&format!(", {} retried", self.summary.tally.retries));
        }
        // If another process has done some of the work, the rate is unknown.
        let report = delivered.and_then(|it| it.kernel_report).filter(|_| matches!(self.mode, RunMode::New));
        for (name, total) in report.iter().flat_map(|report| &report.totals) {
            text.push_str(&format!(", {}{name}/s", metric(*total as f64 / seconds.max(1e-9))));
        }
        text
    }

    fn failure_lines(&self) -> Vec<String> {
        let Progress { monitor: Monitor { tally, names, .. }, examples, .. } = self.progress;
        let kind = |kind: &FailureKind| {
            let mut sorted = kind.tasks.clone();
            sorted.sort_unstable();
            let tasks: Vec<String> = sorted.iter().take(MAX_LISTED_TASKS).map(|task| names.label(*task)).collect();
            let more = if kind.tasks.len() > MAX_LISTED_TASKS { ", …" } else { "" };
            let plural = if kind.tasks.len() == 1 { "task" } else { "tasks" };
            let hosts: Vec<String> = kind.hosts.iter().map(|host| printable(tally.name(*host))).collect();
            let hosts = if hosts.is_empty() { String::new() } else { format!(" on {}", hosts.join(", ")) };
            let mut lines = vec![format!(
                "  {} {plural} {}{hosts}: {} ({plural} {}{more})",
                kind.tasks.len(),
                kind.state(),
                printable(&kind.reason) + if kind.is_varied { ", and similar errors" } else { "" },
                tasks.join(", ")
            )];
            let example = examples.of(&kind.reason).filter(|_| !kind.is_cancelled);
            if let Some(Example { stderr, command, .. }) = example {
                let last = stderr.lines().rfind(|line| !line.trim().is_empty());
                lines.extend(
                    last.map(|line| format!("    last line of stderr: {}", cut(&printable(line), MAX_EXCERPT_CHARS))),
                );
                let alone = sorted.first().and_then(|task| names.alone(*task));
                let alone = alone.unwrap_or_else(|| cut(&printable(&command), MAX_COMMAND_CHARS));
                lines.push(format!("    reproduce with: {alone}"));
            }
            lines.join("\n")
        };
        tally.failures.iter().map(kind).collect()
    }
}

fn outputs_named(outputs: &[PathBuf]) -> String {
    let named: Vec<String> =
        outputs.iter().take(MAX_NAMED_OUTPUTS).map(|path| printable(&path.to_string_lossy())).collect();
    match outputs.len() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {}", named.join(", "), counted(more as u64, "more file")),
    }
}

/// Formats a number in three digits or so with a metric prefix.
fn metric(value: f64) -> String {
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
    fn rates_are_short() {
        assert_eq!(metric(1_234_567.0), "1.2 M");
        assert_eq!(metric(9.0e9), "9.0 G");
        assert_eq!(metric(19.24), "19.2 ");
    }
}
