//! Scenarios that run twice, with and without manager changes, so that the results of both runs can be compared.
//!
//! Their hosts stay healthy, and their results do not depend on timing.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use titan_manager::{HaltCondition, HaltPolicy};
use titan_proto::id::{JobId, TaskId};
use titan_random::SeededRng;

use super::generator::{generate_task, pick_manager_count};
use super::{FilePlan, JobKind, MachineId, ScheduleStep, SimScenario, StartBarrier, UserCommand};

/// A change of manager, or a download, that must not affect the results of a batch.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct PlannedChange {
    pub(crate) kind: PlannedChangeKind,
    /// The change is triggered when this percentage of all command starts, signals and exits has happened.
    pub(crate) progress_percent: u64,
    /// Time between the trigger and the change.
    pub(crate) delay: Duration,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) enum PlannedChangeKind {
    /// Kills the foreground process, and resumes the batch after the given time.
    Resume(Duration),
    /// Hands the batch over to its hosts, with `managers` manager replicas.
    Detach {
        managers: usize,
    },
    /// Kills the host daemon that runs the manager, and restarts the daemon shortly afterward.
    Failover,
    Attach,
    /// Attaches, and presses Ctrl-C after the given time.
    AttachBriefly(Duration),
    /// Attaches while the project's disk is full for the given time.
    AttachWithFullDisk(Duration),
}

impl SimScenario {
    /// Replaces the schedule with manager changes.
    pub(super) fn into_differential(mut self, rng: &mut SeededRng) -> Self {
        // Use timeouts that outlast every manager change, so that no host is considered failed.
        self.unhealthy_after = Duration::from_secs(10);
        self.lease = Duration::from_secs(30);
        self.speculates = false;
        for service in self.jobs.iter_mut().filter(|job| job.kind == JobKind::Service) {
            service.shutdown_delay = Some(rng.millis_between(300, 4_000));
            // Run nothing locally, because a detach would restart local replicas on another host.
            self.slots[MachineId::LOCAL.0] = 0;
        }
        if let Some(halt) = self.halt {
            self.pin_halt_point(rng, halt);
        } else if let [job] = &mut self.jobs[..]
            && !job.source.is_chunked()
            && rng.percent_chance(25)
        {
            self.start_delay = rng.millis_between(1_500, 4_000);
            job.tasks.truncate(4);
            // Remove the inputs, because transferring them would distort the gaps between starts.
            job.files = FilePlan { declares_output: job.files.declares_output, ..FilePlan::default() };
        }
        self.plan_changes(rng);
        self
    }

    /// Returns the baseline for this scenario, in which a single manager runs the batch in the foreground.
    ///
    /// Returns `None` if the scenario has no manager changes.
    pub(crate) fn baseline(&self) -> Option<Self> {
        let schedule = vec![(Duration::ZERO, ScheduleStep::User(UserCommand::Run, None))];
        if self.manager_changes.is_empty() {
            return None;
        }
        Some(Self { schedule, manager_changes: Vec::new(), has_slow_reader: false, ..self.clone() })
    }

    /// Makes the batch halt in a deterministic state.
    ///
    /// A few tasks complete first, and the following tasks occupy all slots. The first of those running tasks triggers
    /// the halt, and the others are still running at that point. The remaining tasks never start.
    fn pin_halt_point(&mut self, rng: &mut SeededRng, HaltPolicy { is_immediate, condition }: HaltPolicy) {
        self.slots[MachineId::LOCAL.0] = 0;
        let completed_count = rng.between(0, 3) as usize;
        let job = &mut self.jobs[0];
        let started_count = completed_count + self.slots.iter().sum::<u32>() as usize;
        let mean_duration_ms = 2_000;
        let failure_percent = 0;
        job.retries = 0;
        job.tasks = (0..started_count + 2).map(|_| generate_task(rng, mean_duration_ms, failure_percent)).collect();
        let trigger_task = TaskId { job: JobId(0), index: completed_count as u32 };
        for task in &mut job.tasks[completed_count + 1..started_count] {
            task.barrier =
                Some(if is_immediate { StartBarrier::NeverOpens } else { StartBarrier::OutcomeRecorded(trigger_task) });
        }
        let (condition, trigger_failure_count) = match condition {
            HaltCondition::Completed(_) => (HaltCondition::Completed(completed_count as u64 + 1), 0),
            HaltCondition::CompletedOrFailed(_) => {
                (HaltCondition::CompletedOrFailed(completed_count as u64 + 1), rng.pick(&[0, 1]))
            }
            HaltCondition::Failed(_) | HaltCondition::FailedPercent(_) => (HaltCondition::Failed(1), 1),
        };
        job.tasks[completed_count].barrier = Some(StartBarrier::AttemptsStarted(started_count));
        job.tasks[completed_count].failure_count = trigger_failure_count;
        self.halt = Some(HaltPolicy { is_immediate, condition });
    }

    fn plan_changes(&mut self, rng: &mut SeededRng) {
        use PlannedChangeKind::{Attach, AttachBriefly, AttachWithFullDisk, Detach, Failover, Resume};
        let managers = pick_manager_count(rng, self.slots.len() - 1);
        let resume = Resume(rng.millis_between(1, 1_500));
        let detach = Detach { managers };
        let attach_duration = rng.millis_between(50, 3_000);
        let attach = rng.pick(&[Attach, AttachBriefly(attach_duration), AttachWithFullDisk(attach_duration)]);
        let (first_command, change_kinds) = match rng.between(0, 9) {
            0..3 => (UserCommand::Run, vec![resume]),
            3 => (UserCommand::Run, vec![resume, rng.pick(&[resume, detach])]),
            4..7 => (UserCommand::Run, vec![detach, attach]),
            7 => (UserCommand::Run, vec![detach, attach, Failover]),
            _ => (UserCommand::RunDetached { managers }, rng.pick(&[[Failover, attach], [attach, Failover]]).to_vec()),
        };
        self.schedule = vec![(Duration::ZERO, ScheduleStep::User(first_command, None))];
        // Sometimes start late, because halts and service shutdowns happen near the end of the batch.
        let mut progress_percent = rng.pick(&[1, 1, 60, 85]);
        for kind in change_kinds {
            let max_percent = rng.pick(&[100, 100, progress_percent + 10]);
            let max_delay_ms = rng.pick(&[5, 100, 1_000]);
            progress_percent = rng.between(progress_percent, max_percent.min(100));
            self.manager_changes.push(PlannedChange {
                kind,
                progress_percent,
                delay: rng.millis_between(0, max_delay_ms),
            });
        }
    }
}
