//! Scenarios with a pipeline that fans out at run time.
//!
//! The outputs of [`PRODUCER_JOB`] name one *part* for each of its tasks. [`FAN_OUT_JOB`] has a row for each part and
//! *group*. The group varies fastest, so its rows are not adjacent. [`JOIN_JOB`] has one task for each group, which
//! waits only for that group's rows. A fourth job may wait for all groups, or run independently.

use serde::{Deserialize, Serialize};
use titan_proto::id::{JobId, TaskId};
use titan_random::SeededRng;

use super::generator::generate_task;
use super::{
    ControlRequest, FaultTarget, JobPlan, PlannedChangeKind, ScheduleStep, SimFault, SimScenario, UserCommand,
};

/// The scenarios of this seed and all higher ones fan out.
pub const FIRST_FAN_OUT_SEED: u64 = 1_000_000;

pub(crate) const PRODUCER_JOB: usize = 0;
pub(crate) const FAN_OUT_JOB: usize = 1;
pub(crate) const JOIN_JOB: usize = 2;
/// The task whose output file lists the parts, unless they come from a glob.
pub(crate) const LISTING_TASK: TaskId = TaskId { job: JobId(PRODUCER_JOB as u32), index: 0 };

/// Where the rows of [`FAN_OUT_JOB`] come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum RowSource {
    /// Each output file is a part, and an input of that part's rows.
    Glob,
    Lines,
    /// A table, which also defines the groups.
    Table,
    /// A table whose rows need several journal entries.
    LargeTable,
    EmptyTable,
    /// A table that lacks a column, so that the job fails.
    InvalidTable,
}

/// Generates a chain of plain jobs with the sizes that [`SimScenario::add_fan_out`] needs.
pub(super) fn generate_jobs(rng: &mut SeededRng) -> Vec<JobPlan> {
    let (part_count, group_count) = (rng.between(2, 3), rng.between(2, 4));
    let task_counts =
        [part_count, part_count * group_count, group_count].into_iter().chain(rng.percent_chance(60).then_some(1));
    let generate_job = |(index, task_count): (usize, u64)| {
        let mean_duration_ms = rng.pick(if index == PRODUCER_JOB { &[100, 500, 2_500] } else { &[500, 1_500, 3_000] });
        let failure_percent = rng.pick(&[0, 0, 25]);
        JobPlan {
            retries: rng.pick(&[0, 1, 2]),
            dependency: index.checked_sub(1),
            tasks: (0..task_count).map(|_| generate_task(rng, mean_duration_ms, failure_percent)).collect(),
            ..JobPlan::default()
        }
    };
    task_counts.enumerate().map(generate_job).collect()
}

impl SimScenario {
    /// Turns the jobs from [`generate_jobs`] into a pipeline.
    pub(super) fn add_fan_out(&mut self, rng: &mut SeededRng) {
        use RowSource::{EmptyTable, Glob, InvalidTable, LargeTable, Lines, Table};
        let source = rng.pick(&[Glob, Glob, Glob, Lines, Table, Table, Table, LargeTable, EmptyTable, InvalidTable]);
        self.row_source = Some(source);
        // A tag would repeat a large row on every line.
        self.tags_output &= source != LargeTable;
        for index in [FAN_OUT_JOB, JOIN_JOB] {
            let upstream = &mut self.jobs[index - 1];
            if !upstream.files.has_output_file() && (index == FAN_OUT_JOB || rng.percent_chance(60)) {
                upstream.files.declares_output = true;
            }
            let takes_outputs = upstream.files.declares_output && (index == JOIN_JOB || rng.percent_chance(30));
            let job = &mut self.jobs[index];
            job.files.input_job = takes_outputs.then_some(index - 1);
            // A detach cannot upload the input files of unknown rows.
            job.files.has_input = false;
            if source == EmptyTable {
                job.tasks.clear();
            }
        }
        // Let most producers succeed in the end, because nothing fans out otherwise.
        if rng.percent_chance(50) {
            let JobPlan { tasks, retries, .. } = &mut self.jobs[PRODUCER_JOB];
            for task in tasks {
                task.failure_count = task.failure_count.min(*retries);
            }
        }
        if self.manager_changes.is_empty() {
            self.add_takeovers_and_retries(rng);
        } else {
            self.advance_first_takeover(rng);
        }
    }

    fn add_takeovers_and_retries(&mut self, rng: &mut SeededRng) {
        for _ in 0..rng.between(0, 2) {
            let (offset, downtime) = (rng.millis_between(500, 10_000), rng.millis_between(50, 1_500));
            self.schedule.extend([
                (offset, ScheduleStep::Fault(SimFault::KillManager, FaultTarget::Manager, downtime)),
                (offset + downtime, ScheduleStep::User(UserCommand::Resume, None)),
            ]);
        }
        // An independent job keeps the batch running after the pipeline has failed, so that the user can retry it.
        if let Some(job) = self.jobs.get_mut(JOIN_JOB + 1)
            && rng.percent_chance(50)
        {
            job.dependency = None;
            job.files.input_job = None;
            job.tasks[0].duration = rng.millis_between(6_000, 12_000);
            let retry = ScheduleStep::User(UserCommand::Control(ControlRequest::Retry), None);
            self.schedule.extend([(); 2].map(|()| (rng.millis_between(1_000, 10_000), retry)));
        }
        self.schedule.sort_by_key(|(offset, _)| *offset);
    }

    /// Moves the first resume or failover up to the producer's start, its exit, or the middle of the remaining work.
    fn advance_first_takeover(&mut self, rng: &mut SeededRng) {
        let execution_count = |job: &JobPlan| {
            job.tasks.iter().map(|task| u64::from(task.failure_count.min(job.retries)) + 1).sum::<u64>()
        };
        let exit_percent =
            100 * execution_count(&self.jobs[PRODUCER_JOB]) / self.jobs.iter().map(execution_count).sum::<u64>();
        let max_percent = rng.pick(&[1, exit_percent, exit_percent.midpoint(100)]);
        for change in &mut self.manager_changes {
            change.progress_percent = change.progress_percent.min(max_percent);
            if matches!(change.kind, PlannedChangeKind::Resume(_) | PlannedChangeKind::Failover) {
                break;
            }
        }
    }

    /// Returns true if the job's tasks are unknown when the batch starts.
    pub(crate) fn is_deferred(&self, job: JobId) -> bool {
        self.row_source.is_some() && matches!(job.0 as usize, FAN_OUT_JOB | JOIN_JOB)
    }

    pub(crate) fn group_count(&self) -> u32 {
        self.jobs[JOIN_JOB].tasks.len() as u32
    }

    /// Returns true if `task` waits for `upstream`, whose job it depends on directly or indirectly.
    pub(crate) fn waits_for(&self, task: TaskId, upstream: TaskId) -> bool {
        let is_join = self.is_deferred(task.job) && self.is_deferred(upstream.job);
        !is_join || upstream.index % self.group_count() == task.index
    }

    /// Returns the task whose output file is the part of `task`, if that part comes from a glob.
    pub(crate) fn part_producer(&self, task: TaskId) -> Option<TaskId> {
        let reads_one_part = self.row_source == Some(RowSource::Glob) && task.job.0 as usize == FAN_OUT_JOB;
        reads_one_part.then(|| TaskId { index: task.index / self.group_count(), ..LISTING_TASK })
    }
}
