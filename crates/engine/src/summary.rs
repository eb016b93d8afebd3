//! The summary of a run, which `--json` prints and the `--on-finish` command receives.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use kernels::SinkReport;
use serde_json::{Map, Value, json};
use titan_manager::BatchCompletion;
use titan_manager::journal::HostCounts;
use titan_store::failures::FailureGroup;
use titan_store::job_progress::JobList;
use titan_store::json;
use titan_store::naming::TaskNaming;
use titan_store::shutdown::ShutdownReason;

use crate::driver::BatchTotals;
use crate::outcome::BatchOutcome;
use crate::tally::files::FileSummary;
use crate::tally::{BatchTally, HostTally, WallTimeBreakdown};

pub struct RunSummary<'a> {
    pub batch_id: &'a str,
    pub batch_name: &'a str,
    pub outcome: BatchOutcome,
    /// The manager's final task counts, or `None` if the batch did not finish.
    pub completion: Option<BatchCompletion>,
    pub totals: &'a BatchTotals,
    pub tally: &'a BatchTally,
    pub naming: &'a TaskNaming,
    pub ended_at: Instant,
    /// `None` on the leader of a detached batch, which delivers no results.
    pub delivery: Option<DeliverySummary<'a>>,
}

/// The part of a summary that is known only to the process that delivers the results.
pub struct DeliverySummary<'a> {
    /// The kernel's statistics, if the batch ran a kernel.
    pub kernel_report: Option<&'a SinkReport>,
    /// How long the outputs of kernels took to finish after the last task.
    pub encoding_time: Duration,
    pub output_paths: &'a [PathBuf],
    /// The files that hosts have retained, and the output files that conflict.
    pub files: &'a FileSummary,
}

impl RunSummary<'_> {
    pub fn elapsed_seconds(&self) -> f64 {
        (self.ended_at - self.tally.started_at).as_secs_f64()
    }

    pub fn phases(&self) -> WallTimeBreakdown {
        let encoding_time = self.delivery.as_ref().map_or(Duration::ZERO, |delivery| delivery.encoding_time);
        self.tally.wall_time_breakdown(self.ended_at, encoding_time, self.totals.attempt_overhead)
    }

    pub fn jobs(&self) -> JobList {
        JobList::new(self.naming, &self.totals.final_job_counts, &self.totals.counters, &|_| None)
    }

    /// Returns the summary as one line of JSON.
    pub fn to_json(&self) -> String {
        let tally = self.tally;
        let BatchTotals { counters, failure_groups, .. } = self.totals;
        let (completed, failed, cancelled) = self
            .completion
            .map_or((tally.completed_count, 0, 0), |counts| (counts.completed, counts.failed, counts.cancelled));
        let state = match self.outcome {
            BatchOutcome::Completed => "COMPLETED",
            BatchOutcome::Interrupted(ShutdownReason::Bug) => "FAILED",
            BatchOutcome::Cancelled | BatchOutcome::Interrupted(_) | BatchOutcome::BrokenPipe => "CANCELLED",
            _ => "FAILED",
        };
        let mut summary = json!({
            "batch": self.batch_id,
            "name": self.batch_name,
            "state": state,
            "exit_code": self.outcome.exit_code(),
            "tasks": { "completed": completed, "failed": failed, "cancelled": cancelled },
            "jobs": self.jobs().to_json(),
            "retries": counters.retry_count(),
            "transfer": {
                "sent_bytes": tally.total_traffic().sent_bytes,
                "received_bytes": tally.total_traffic().received_bytes,
                "link_was_bottleneck": tally.was_link_bottleneck(self.ended_at),
            },
            "seconds": self.elapsed_seconds(),
            "hosts": tally.current_hosts().map(|(id, host)| host_json(host, counters.host(id))).collect::<Vec<_>>(),
            "failures": failure_groups.as_slice().iter().map(|group| failure_json(group, self.naming)).collect::<Vec<_>>(),
        });
        if let Some(DeliverySummary { kernel_report, output_paths, files, .. }) = self.delivery {
            let phases = self.phases();
            let totals = kernel_report.iter().flat_map(|report| &report.totals);
            summary["reused"] = counters.reused_count().into();
            summary["phases"] = json!({
                "start_up": phases.startup.as_secs_f64(),
                "compute": phases.compute.as_secs_f64(),
                // Scripts rely on these four phases adding up to `seconds`.
                "transfer": (phases.transfer + phases.shutdown).as_secs_f64(),
                "encoding": phases.encoding.as_secs_f64(),
            });
            summary["totals"] =
                totals.map(|(name, total)| ((*name).to_owned(), json!(total))).collect::<Map<_, _>>().into();
            summary["outputs"] = output_paths.iter().map(|path| path.display().to_string()).collect();
            summary["kept_files"] = files.retained_json();
            summary["conflicts"] = files.conflicts_json();
        }
        json::format_line("summary", summary)
    }
}

fn host_json(host: &HostTally, counts: HostCounts) -> Value {
    let (reason, hint) = host.last_error.clone().map_or((None, None), |(reason, hint)| (Some(reason), hint));
    json!({
        "host": host.name, "state": host.status(), "completed": counts.completed, "faults": counts.faults,
        "sent_bytes": host.agent_binary_upload_bytes, "reason": reason, "hint": hint,
    })
}

fn failure_json(failure: &FailureGroup, naming: &TaskNaming) -> Value {
    let task_indices: Vec<u32> = failure.tasks.iter().map(|task| task.index).collect();
    let job_ids: Vec<u32> = failure.tasks.iter().map(|task| task.job.0).collect();
    let ids: Vec<String> = failure.tasks.iter().map(|task| naming.id(*task).to_string()).collect();
    json!({ "reason": &*failure.reason, "state": failure.state.as_str(), "ids": ids, "jobs": job_ids, "tasks": task_indices })
}
