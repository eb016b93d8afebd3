//! Extends a scenario with the events of a user's laptop and hosts: sleeps of any length, leases that grow with long
//! tasks, orderly shutdowns and a host on which every task fails.

use std::time::Duration;

use titan_random::SeededRng;

use super::{FaultTarget, JobKind, MachineId, ScheduleStep, SimFault, SimScenario, UserCommand, generate_user_step};

impl SimScenario {
    pub(super) fn add_absences(&mut self, rng: &mut SeededRng, host_count: usize) {
        let random_host = |rng: &mut SeededRng| MachineId(rng.between(1, host_count as u64) as usize);
        let mut latest_offset_ms = 9_000;
        if rng.percent_chance(40) {
            self.add_long_tasks(rng);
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

    /// Makes a few tasks outlast the lease, and then changes the manager while their hosts may be cut off.
    fn add_long_tasks(&mut self, rng: &mut SeededRng) {
        self.max_lease = Some(self.lease * 8);
        if let Some(job) = self.jobs.iter_mut().find(|job| job.kind != JobKind::Service) {
            job.tasks.iter_mut().take(2).for_each(|task| task.duration = rng.millis_between(15_000, 60_000));
        }
        let offset = rng.millis_between(10_000, 30_000);
        let local = FaultTarget::Machine(MachineId::LOCAL);
        let next_command = rng.pick(&[UserCommand::Resume, UserCommand::Detach { managers: 1 }]);
        let partition =
            ScheduleStep::Fault(SimFault::Isolate, FaultTarget::Machine(MachineId(1)), rng.millis_between(50, 45_000));
        self.schedule.extend([
            (offset, ScheduleStep::Fault(SimFault::KillManager, local, Duration::from_millis(50))),
            (offset + rng.millis_between(1, 300), partition),
            (offset + rng.millis_between(100, 3_000), generate_user_step(rng, next_command)),
        ]);
    }
}
