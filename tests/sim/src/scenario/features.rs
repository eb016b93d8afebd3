//! Extends a scenario of plain commands with features that add state to a batch, such as files, chunks, retry delays
//! and halt policies.

use titan_manager::{HaltCondition, HaltPolicy};
use titan_random::SeededRng;

use super::generator::generate_service;
use super::{FaultTarget, FilePlan, JobKind, JobPlan, MachineId, ScheduleStep, SimFault, SimScenario, ValueSource};

/// Limits the size of jobs, because tasks with files take longer to simulate.
const MAX_TASKS_PER_JOB: usize = 14;

impl SimScenario {
    pub(super) fn add_features(&mut self, rng: &mut SeededRng) {
        // If the batch has a single job, sometimes make that job read its input in chunks, or add a service on which
        // the job depends.
        match &mut self.jobs[..] {
            [job] if job.kind != JobKind::Service && rng.percent_chance(35) => {
                job.source = rng.pick(&[ValueSource::FileChunks, ValueSource::PipeChunks]);
            }
            [job] if job.kind != JobKind::Service && rng.percent_chance(25) => {
                job.source = ValueSource::Array;
                job.dependency = Some(0);
                self.jobs.insert(0, generate_service(rng));
            }
            _ => {}
        }
        for index in 0..self.jobs.len() {
            let can_provide_inputs = |job: &JobPlan| job.kind != JobKind::Service && job.files.declares_output;
            let input_job =
                self.jobs[index].dependency.filter(|dependency| can_provide_inputs(&self.jobs[*dependency]));
            self.jobs[index].add_features(rng, input_job);
        }
        self.keeps_order |= rng.percent_chance(25);
        self.tags_output = rng.percent_chance(20);
        self.has_slow_reader = rng.percent_chance(30);
        if self.jobs.len() == 1 && !self.has_only_services() && rng.percent_chance(25) {
            let halt_threshold = rng.between(1, 5);
            let condition = rng.pick(&[
                HaltCondition::Failed(1),
                HaltCondition::Completed(halt_threshold),
                HaltCondition::CompletedOrFailed(halt_threshold),
            ]);
            self.halt = Some(HaltPolicy { is_immediate: rng.percent_chance(30), condition });
        }
    }

    /// Sometimes schedules a full disk on the local machine. If stdout has a slow reader, also schedules a Ctrl-C.
    pub(super) fn add_local_faults(&mut self, rng: &mut SeededRng) {
        if rng.percent_chance(35) {
            let fault = rng.pick(&[SimFault::FullLocalDisk, SimFault::FullProjectDisk]);
            let offset = rng.pick(&self.schedule).0 + rng.millis_between(1, 2_000);
            self.schedule.push((
                offset,
                ScheduleStep::Fault(fault, FaultTarget::Machine(MachineId::LOCAL), rng.millis_between(50, 4_000)),
            ));
        }
        if self.has_slow_reader {
            self.schedule.push((rng.millis_between(1_000, 8_000), ScheduleStep::Interrupt));
        }
        self.schedule.sort_by_key(|(offset, _)| *offset);
    }
}

impl JobPlan {
    fn add_features(&mut self, rng: &mut SeededRng, input_job: Option<usize>) {
        self.tasks.truncate(MAX_TASKS_PER_JOB);
        for task in &mut self.tasks {
            let max_bytes = rng.pick(&[0, 300, 300, 300, 300, 300, 300, 40_000]);
            task.file_bytes = rng.between(0, max_bytes) as usize;
            task.emits_warning = rng.percent_chance(10);
        }
        if self.kind == JobKind::Service {
            self.files.declares_output = rng.percent_chance(80);
            return;
        }
        let [has_input, declares_output, syncs_project] = [30, 35, 20].map(|percent| rng.percent_chance(percent));
        self.files = FilePlan { has_input, declares_output, syncs_project, input_job };
        if declares_output && rng.percent_chance(40) {
            self.kind = JobKind::Idempotent;
        }
        if rng.percent_chance(30) {
            self.retries = self.retries.max(1);
            self.retry_wait = Some(rng.millis_between(500, 4_000));
            for task in &mut self.tasks {
                task.failure_count = rng.pick(&[0, 0, 0, 0, 1, 1, 2]);
            }
        }
    }
}
