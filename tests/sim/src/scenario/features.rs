//! Adds the features that give a batch more state than plain commands have.

use titan_manager::{Halt, HaltWhy};
use titan_random::Random;

use super::{Fault, Files, JobKind, JobPlan, MachineId, Scenario, Step, Target, ValueSource, service};

/// Tasks with files take longer to simulate.
const MAX_TASKS_PER_JOB: usize = 14;

impl Scenario {
    pub(super) fn add_features(&mut self, random: &mut Random) {
        match &mut self.jobs[..] {
            [job] if job.kind != JobKind::Service && random.chance(35) => {
                job.source = random.pick(&[ValueSource::FileChunks, ValueSource::PipeChunks]);
            }
            [job] if job.kind != JobKind::Service && random.chance(25) => {
                job.source = ValueSource::Array;
                job.after = Some(0);
                self.jobs.insert(0, service(random));
            }
            _ => {}
        }
        for index in 0..self.jobs.len() {
            let is_readable = |job: &JobPlan| job.kind != JobKind::Service && job.files.declares_output;
            let readable = self.jobs[index].after.filter(|after| is_readable(&self.jobs[*after]));
            self.jobs[index].add_features(random, readable);
        }
        self.keeps_order |= random.chance(25);
        self.tags = random.chance(20);
        self.has_slow_reader = random.chance(30);
        if self.jobs.len() == 1 && !self.has_only_services() && random.chance(25) {
            let count = random.between(1, 5);
            let why = random.pick(&[HaltWhy::Failed(1), HaltWhy::Completed(count), HaltWhy::Ended(count)]);
            self.halt = Some(Halt { now: random.chance(30), why });
        }
    }

    pub(super) fn add_local_faults(&mut self, random: &mut Random) {
        if random.chance(35) {
            let fault = random.pick(&[Fault::FullLocalDisk, Fault::FullProjectDisk]);
            let at = random.pick(&self.schedule).0 + random.millis(1, 2_000);
            self.schedule.push((at, Step::Fault(fault, Target::Machine(MachineId::LOCAL), random.millis(50, 4_000))));
        }
        if self.has_slow_reader {
            self.schedule.push((random.millis(1_000, 8_000), Step::Interrupt));
        }
        self.schedule.sort_by_key(|(at, _)| *at);
    }
}

impl JobPlan {
    fn add_features(&mut self, random: &mut Random, reads_job: Option<usize>) {
        self.tasks.truncate(MAX_TASKS_PER_JOB);
        for task in &mut self.tasks {
            let max_bytes = random.pick(&[0, 300, 300, 300, 300, 300, 300, 40_000]);
            task.file_bytes = random.between(0, max_bytes) as usize;
            task.warns = random.chance(10);
        }
        if self.kind == JobKind::Service {
            self.files.declares_output = random.chance(80);
            return;
        }
        let [has_input, declares_output, syncs] = [30, 35, 20].map(|percent| random.chance(percent));
        self.files = Files { has_input, declares_output, syncs, reads_job };
        if declares_output {
            self.kind = JobKind::Idempotent;
        }
        if random.chance(30) {
            self.retries = self.retries.max(1);
            self.retry_wait = Some(random.millis(500, 4_000));
            self.tasks.iter_mut().for_each(|task| task.failures = random.pick(&[0, 0, 0, 0, 1, 1, 2]));
        }
    }
}
