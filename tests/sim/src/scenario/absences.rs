//! Extends a scenario with the events of a user's laptop and hosts: sleeps of any length, leases that grow with long
//! tasks, orderly shutdowns and a host on which every task fails.

use std::time::Duration;

use titan_random::SeededRng;

use super::generator::generate_user_step;
use super::{FaultTarget, JobKind, MachineId, ScheduleStep, SimFault, SimScenario, UserCommand};

impl SimScenario {
    pub(super) fn add_absences(&mut self, rng: &mut SeededRng, host_count: usize) {
        let random_host = |rng: &mut SeededRng| MachineId(rng.between(1, host_count as u64) as usize);
        let mut latest_offset_ms = 9_000;
        if rng.percent_chance(40) {
            let host = random_host(rng);
            self.add_long_tasks(rng, host);
            latest_offset_ms = 30_000;
        }
        for _ in 0..rng.between(1, 2) {
            let (fault, machine, max_duration_ms) = match rng.between(0, 9) {
                0..5 => (SimFault::Sleep, MachineId::LOCAL, rng.pick(&[3_000, 20_000, 90_000])),
                5 => (SimFault::Isolate, MachineId::LOCAL, 40_000),
                6..8 => (SimFault::TerminateAgent, random_host(rng), 100),
                _ => (SimFault::Shutdown, random_host(rng), 8_000),
            };
            let step =
                ScheduleStep::Fault(fault, FaultTarget::Machine(machine), rng.millis_between(50, max_duration_ms));
            self.schedule.push((rng.millis_between(500, latest_offset_ms), step));
        }
        if host_count > 1 && rng.percent_chance(25) {
            self.bad_host = Some(random_host(rng));
        }
        self.schedule.sort_by_key(|(offset, _)| *offset);
    }

    /// Returns the extra time that a batch with long tasks may need: for their leases to expire, and for all of their
    /// executions to run in one slot.
    pub(crate) fn time_for_long_tasks(&self) -> Duration {
        let long_tasks = self.jobs.iter().flat_map(|job| &job.tasks).filter(|task| task.duration > self.lease);
        let run_time: Duration =
            long_tasks.map(|task| task.duration * (task.failure_count + task.memory_kill_count() + 1)).sum();
        self.max_lease.map_or(Duration::ZERO, |max_lease| max_lease * 3 + run_time)
    }

    /// Makes a few tasks outlast the lease, and then changes the manager while `host` is cut off.
    fn add_long_tasks(&mut self, rng: &mut SeededRng, host: MachineId) {
        self.max_lease = Some(self.lease * 8);
        if let Some(job) = self.jobs.iter_mut().find(|job| job.kind != JobKind::Service) {
            for task in job.tasks.iter_mut().take(3) {
                task.duration = rng.millis_between(15_000, 90_000);
            }
        }
        // A lease grows only while the manager is on the local machine.
        if rng.percent_chance(70) {
            for (_, step) in &mut self.schedule {
                match step {
                    ScheduleStep::User(UserCommand::Run | UserCommand::RunDetached { .. }, _) => {
                        *step = ScheduleStep::User(UserCommand::Run, None);
                    }
                    ScheduleStep::User(command @ UserCommand::Detach { .. }, _) => *command = UserCommand::Status,
                    _ => {}
                }
            }
        }
        let offset = rng.millis_between(10_000, 35_000);
        let local = FaultTarget::Machine(MachineId::LOCAL);
        let next_command = rng.pick(&[UserCommand::Resume, UserCommand::Detach { managers: 1 }]);
        let partition =
            ScheduleStep::Fault(SimFault::Isolate, FaultTarget::Machine(host), rng.millis_between(50, 45_000));
        self.schedule.extend([
            (offset, ScheduleStep::Fault(SimFault::KillManager, local, Duration::from_millis(50))),
            (offset + rng.millis_between(1, 300), partition),
            (offset + rng.millis_between(100, 3_000), generate_user_step(rng, next_command)),
        ]);
    }
}
