//! The summary of a run, as `--json` prints it and `--on-finish` receives it.

use std::path::PathBuf;
use std::time::Instant;

use kernels::SinkReport;
use serde_json::{Map, Value, json};
use titan_manager::Verdict;
use titan_store::ending::Ending;

use crate::json;
use crate::outcome::BatchOutcome;
use crate::tally::files::FileSummary;
use crate::tally::{FailureKind, HostTally, Tally};

pub struct Summary<'a> {
    pub batch: &'a str,
    pub name: &'a str,
    pub outcome: BatchOutcome,
    pub verdict: Option<Verdict>,
    pub tally: &'a Tally,
    pub ended_at: Instant,
    /// `None` on the leader of a detached batch, which delivers no results.
    pub delivered: Option<Delivered<'a>>,
}

/// What only the process that delivers the results knows.
pub struct Delivered<'a> {
    /// Number of tasks whose results came from an earlier batch.
    pub reused: u64,
    pub kernel_report: Option<&'a SinkReport>,
    pub outputs: &'a [PathBuf],
    pub files: &'a FileSummary,
}

impl Summary<'_> {
    pub fn seconds(&self) -> f64 {
        (self.ended_at - self.tally.begun).as_secs_f64()
    }

    /// Returns the summary as one line of JSON.
    pub fn json(&self) -> String {
        let tally = self.tally;
        let (completed, failed, cancelled) =
            self.verdict.map_or((tally.completed, 0, 0), |it| (it.completed, it.failed, it.cancelled));
        let state = match self.outcome {
            BatchOutcome::Completed => "COMPLETED",
            BatchOutcome::Interrupted(Ending::Bug) => "FAILED",
            BatchOutcome::Interrupted(_) | BatchOutcome::BrokenPipe => "CANCELLED",
            _ => "FAILED",
        };
        let mut summary = json!({
            "batch": self.batch,
            "name": self.name,
            "state": state,
            "exit_code": self.outcome.exit_code(),
            "tasks": { "completed": completed, "failed": failed, "cancelled": cancelled },
            "retries": tally.retries,
            "seconds": self.seconds(),
            "hosts": tally.present().map(host_json).collect::<Vec<_>>(),
            "failures": tally.failures.iter().map(failure_json).collect::<Vec<_>>(),
        });
        if let Some(Delivered { reused, kernel_report, outputs, files }) = self.delivered {
            let phases = tally.division(self.ended_at);
            let totals = kernel_report.iter().flat_map(|report| &report.totals);
            summary["reused"] = reused.into();
            summary["kept"] = reused.into();
            summary["phases"] = json!({
                "start_up": phases.start_up.as_secs_f64(),
                "compute": phases.compute.as_secs_f64(),
                "transfer": phases.transfer.as_secs_f64(),
                "encoding": phases.encoding.as_secs_f64(),
            });
            summary["totals"] =
                totals.map(|(name, total)| ((*name).to_owned(), json!(total))).collect::<Map<_, _>>().into();
            summary["outputs"] = outputs.iter().map(|path| path.display().to_string()).collect();
            summary["kept_files"] = files.kept_json();
            summary["conflicts"] = files.conflicts_json();
        }
        json::line("summary", summary)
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
