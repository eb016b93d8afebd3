//! The summary of a batch that has ended, for people and as JSON.

use std::time::Instant;

use kernels::SinkReport;
use serde_json::{Value, json};

use titan_manager::Verdict;

use super::Progress;
use super::examples::Example;
use crate::json::line;
use titan_config::text::{counted, cut, printable};
use titan_config::units::human_duration;
use titan_engine::tally::{FailureKind, HostTally};

/// Most tasks that are listed for one kind of failure.
const MAX_LISTED_TASKS: usize = 10;

/// Most characters of a command that are shown.
const MAX_COMMAND_CHARS: usize = 2_000;

/// Most characters of a task's stderr that are shown.
const MAX_EXCERPT_CHARS: usize = 200;

/// Most outputs that are named to people.
const MAX_NAMED_OUTPUTS: usize = 3;

/// Everything that a summary is made of.
pub(crate) struct Summary<'a> {
    pub(crate) batch: &'a str,
    pub(crate) name: &'a str,
    pub(crate) progress: &'a Progress,
    pub(crate) verdict: Option<Verdict>,
    pub(crate) written: Option<&'a SinkReport>,
    pub(crate) outputs: &'a [String],
    pub(crate) exit_code: u8,
    /// True if it tells how the time divides.
    pub(crate) has_phases: bool,
    /// True if another process has done some of the work, so that its rate is unknown.
    pub(crate) is_resumed: bool,
    /// True if the batch ran detached, so that the elapsed time is only that of the download.
    pub(crate) is_download: bool,
    /// The JSON of the files that hosts have kept, and of those that were saved under other names.
    pub(crate) kept_files: Value,
    pub(crate) conflicts: Value,
    pub(crate) ended: Instant,
}

impl Summary<'_> {
    pub(crate) fn text(&self) -> String {
        let mut lines = vec![self.headline()];
        let width = self.progress.tally.present().map(|host| printable(&host.name).chars().count()).max().unwrap_or(0);
        for host in self.progress.tally.present() {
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
        if !self.has_phases {
            return lines.join("\n");
        }
        let parts = self.progress.tally.division(self.ended);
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
        let seconds = (self.ended - self.progress.tally.begun).as_secs_f64();
        let made = match self.outputs {
            [] => printable(self.name),
            outputs => outputs_named(outputs),
        };
        let tasks = match self.verdict {
            Some(Verdict { completed, failed, cancelled, .. }) if failed + cancelled > 0 => {
                format!("{completed} of {}", counted(completed + failed + cancelled, "task"))
            }
            Some(verdict) => counted(verdict.completed, "task"),
            None => counted(self.progress.tally.completed, "task"),
        };
        let how = if self.is_download { ", downloaded in" } else { " in" };
        let mut text = format!("{made}: {tasks}{how} {seconds:.2} s");
        if let Some(Verdict { end: titan_manager::End::Halted(_), cancelled, .. }) = self.verdict {
            text.push_str(&format!(", halted with {cancelled} cancelled"));
        }
        if self.progress.tally.kept > 0 {
            text.push_str(&format!(", {} reused", self.progress.tally.kept));
        }
        if self.progress.tally.retries > 0 {
            text.push_str(&format!(", {} retried", self.progress.tally.retries));
        }
        for (name, total) in self.written.filter(|_| !self.is_resumed).map(|of| &of.totals[..]).unwrap_or_default() {
            text.push_str(&format!(", {}{name}/s", metric(*total as f64 / seconds.max(1e-9))));
        }
        text
    }

    fn failure_lines(&self) -> Vec<String> {
        let Progress { tally, names, examples, .. } = self.progress;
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

    pub(crate) fn json(&self) -> String {
        let verdict = self.verdict.unwrap_or(Verdict {
            end: titan_manager::End::Cancelled,
            completed: self.progress.tally.completed,
            failed: 0,
            cancelled: 0,
        });
        let parts = self.progress.tally.division(self.ended);
        let totals: serde_json::Map<String, Value> = self
            .written
            .map(|written| written.totals.iter().map(|(name, total)| ((*name).to_owned(), json!(total))).collect())
            .unwrap_or_default();
        line(
            "summary",
            json!({
                "batch": self.batch,
                "name": self.name,
                "state": self.state(),
                "exit_code": self.exit_code,
                "tasks": {
                    "completed": verdict.completed, "failed": verdict.failed, "cancelled": verdict.cancelled,
                },
                "reused": self.progress.tally.kept,
                "kept": self.progress.tally.kept,
                "retries": self.progress.tally.retries,
                "seconds": (self.ended - self.progress.tally.begun).as_secs_f64(),
                "phases": {
                    "start_up": parts.start_up.as_secs_f64(),
                    "compute": parts.compute.as_secs_f64(),
                    "transfer": parts.transfer.as_secs_f64(),
                    "encoding": parts.encoding.as_secs_f64(),
                },
                "totals": totals,
                "hosts": self.progress.tally.present().map(host_json).collect::<Vec<_>>(),
                "failures": self.progress.tally.failures.iter().map(failure_json).collect::<Vec<_>>(),
                "outputs": self.outputs,
                "kept_files": self.kept_files,
                "conflicts": self.conflicts,
            }),
        )
    }

    fn state(&self) -> &'static str {
        match self.exit_code {
            crate::exit::SUCCESS => "COMPLETED",
            129..=143 => "CANCELLED",
            _ => "FAILED",
        }
    }
}

fn outputs_named(outputs: &[String]) -> String {
    let named: Vec<String> = outputs.iter().take(MAX_NAMED_OUTPUTS).map(|path| printable(path)).collect();
    match outputs.len() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {}", named.join(", "), counted(more as u64, "more file")),
    }
}

fn host_json(host: &HostTally) -> Value {
    let (reason, hint) = host.trouble.clone().map_or((None, None), |(reason, hint)| (Some(reason), hint));
    json!({
        "host": host.name, "state": host.word(), "completed": host.done, "faults": host.faults, "sent_bytes": host.sent_bytes,
        "reason": reason, "hint": hint,
    })
}

fn failure_json(kind: &FailureKind) -> Value {
    let tasks: Vec<u32> = kind.tasks.iter().map(|task| task.index).collect();
    let jobs: Vec<u32> = kind.tasks.iter().map(|task| task.job.0).collect();
    json!({ "reason": kind.reason, "state": kind.state(), "jobs": jobs, "tasks": tasks })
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
