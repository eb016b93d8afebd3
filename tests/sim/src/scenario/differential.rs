//! Scenarios for the differential oracle. Their hosts stay healthy, and their results do not depend on timing.

use std::time::Duration;

use titan_manager::{Halt, HaltWhy};
use titan_proto::id::{JobId, TaskId};
use titan_random::Random;

use super::{Barrier, Command, Files, JobKind, Scenario, Step, managers, task};

/// Something that must not affect the results of a batch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Change {
    pub(crate) kind: ChangeKind,
    /// It happens `delay` after this share of all starts, signals and exits of commands.
    pub(crate) progress_percent: u64,
    pub(crate) delay: Duration,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum ChangeKind {
    /// Kills the foreground process, and resumes the batch after this time.
    Resume(Duration),
    Detach {
        managers: usize,
    },
    /// Kills the leader's daemon, which its supervisor restarts.
    Failover,
    Attach,
    /// Attaches, and presses Ctrl-C after this time.
    AttachBriefly(Duration),
    /// Attaches while the project's disk is full for this time.
    AttachWithFullDisk(Duration),
}

impl Scenario {
    /// Replaces the schedule with manager changes.
    pub(super) fn into_differential(mut self, random: &mut Random) -> Self {
        // No change takes so long that a host counts as failed.
        self.unhealthy_after = Duration::from_secs(10);
        self.lease = Duration::from_secs(30);
        self.speculates = false;
        for service in self.jobs.iter_mut().filter(|job| job.kind == JobKind::Service) {
            service.shutdown = Some(random.millis(300, 4_000));
            // A detach restarts the replicas of the local machine elsewhere.
            self.slots[0] = 0;
        }
        if let Some(halt) = self.halt {
            self.fix_halt_point(random, halt);
        } else if let [job] = &mut self.jobs[..]
            && !job.source.is_split()
            && random.chance(25)
        {
            self.start_delay = random.millis(1_500, 4_000);
            job.tasks.truncate(4);
            // Transfers of inputs would blur the gaps between starts.
            job.files = Files { declares_output: job.files.declares_output, ..Files::default() };
        }
        self.plan_changes(random);
        self
    }

    /// Returns the scenario that this one must be equivalent to: one manager runs the batch in the foreground.
    pub(crate) fn baseline(&self) -> Option<Self> {
        let schedule = vec![(Duration::ZERO, Step::User(Command::Run, None))];
        (!self.changes.is_empty()).then(|| Self {
            schedule,
            changes: Vec::new(),
            has_slow_reader: false,
            ..self.clone()
        })
    }

    /// Makes the batch halt in a known state: some tasks have completed, and the next ones occupy all slots. The first of
    /// these triggers the halt, the others outlast it, and the rest never start.
    fn fix_halt_point(&mut self, random: &mut Random, Halt { now, why }: Halt) {
        self.slots[0] = 0;
        let completed = random.between(0, 3) as usize;
        let job = &mut self.jobs[0];
        let started = completed + self.slots.iter().sum::<u32>() as usize;
        job.retries = 0;
        job.tasks = (0..started + 2).map(|_| task(random, 2_000, 0)).collect();
        let trigger = TaskId { job: JobId(0), index: completed as u32 };
        for task in &mut job.tasks[completed + 1..started] {
            task.barrier = Some(if now { Barrier::Forever } else { Barrier::Recorded(trigger) });
        }
        let (why, failures) = match why {
            HaltWhy::Completed(_) => (HaltWhy::Completed(completed as u64 + 1), 0),
            HaltWhy::Ended(_) => (HaltWhy::Ended(completed as u64 + 1), random.pick(&[0, 1])),
            HaltWhy::Failed(_) | HaltWhy::FailedPercent(_) => (HaltWhy::Failed(1), 1),
        };
        job.tasks[completed].barrier = Some(Barrier::Started(started));
        job.tasks[completed].failures = failures;
        self.halt = Some(Halt { now, why });
    }

    fn plan_changes(&mut self, random: &mut Random) {
        use ChangeKind::{Attach, AttachBriefly, AttachWithFullDisk, Detach, Failover, Resume};
        let managers = managers(random, self.slots.len() - 1);
        let resume = Resume(random.millis(1, 1_500));
        let detach = Detach { managers };
        let time = random.millis(50, 3_000);
        let attach = random.pick(&[Attach, AttachBriefly(time), AttachWithFullDisk(time)]);
        let (first, kinds) = match random.between(0, 9) {
            0..3 => (Command::Run, vec![resume]),
            3 => (Command::Run, vec![resume, random.pick(&[resume, detach])]),
            4..7 => (Command::Run, vec![detach, attach]),
            7 => (Command::Run, vec![detach, attach, Failover]),
            _ => (Command::RunDetached { managers }, random.pick(&[[Failover, attach], [attach, Failover]]).to_vec()),
        };
        self.schedule = vec![(Duration::ZERO, Step::User(first, None))];
        // Halts and shutdowns come at the end.
        let mut progress_percent = random.pick(&[1, 1, 60, 85]);
        for kind in kinds {
            let [max_percent, max_delay_ms] =
                [random.pick(&[100, 100, progress_percent + 10]), random.pick(&[5, 100, 1_000])];
            progress_percent = random.between(progress_percent, max_percent.min(100));
            self.changes.push(Change { kind, progress_percent, delay: random.millis(0, max_delay_ms) });
        }
    }
}
