//! Generates batches of plain commands with faults, and chooses how each seed extends them.

use std::time::Duration;

use titan_proto::id::JobId;
use titan_proto::id::TaskId;
use titan_random::SeededRng;

use super::fan_out::{self, FIRST_FAN_OUT_SEED};
use super::{
    ControlRequest, FaultTarget, JobKind, JobPlan, MachineId, MaxDelays, ScheduleStep, SchedulingHold, SimFault,
    SimScenario, TaskPlan, UserCommand, ValueSource,
};

/// The kind of scenario that a seed generates. See the documentation of the parent module.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScenarioFamily {
    Plain,
    Features,
    Differential,
}

/// Consecutive seeds cycle through these families.
const FAMILIES: [ScenarioFamily; 7] = {
    use ScenarioFamily::{Differential, Features, Plain};
    [Differential, Features, Plain, Features, Plain, Differential, Plain]
};

impl SimScenario {
    /// Generates the scenario of a seed.
    pub fn generate(seed: u64) -> Self {
        let rng = &mut SeededRng::new(seed).fork();
        let mut scenario = Self::generate_static(seed, rng);
        if seed >= FIRST_FAN_OUT_SEED {
            scenario.add_fan_out(rng);
        }
        if rng.percent_chance(25) {
            scenario.add_limits(rng);
        }
        scenario
    }

    /// Generates a scenario in which no job fans out yet.
    fn generate_static(seed: u64, rng: &mut SeededRng) -> Self {
        let family = FAMILIES[(seed % FAMILIES.len() as u64) as usize];
        let host_count = if family != ScenarioFamily::Plain && rng.percent_chance(12) {
            5
        } else {
            rng.pick(&[1, 2, 3, 3, 3, 3, 4])
        };
        let local_slots = rng.pick(&[0, 0, 0, 1]);
        let slots: Vec<u32> = [local_slots].into_iter().chain((0..host_count).map(|_| rng.pick(&[1, 1, 2]))).collect();
        let is_pipeline = seed >= FIRST_FAN_OUT_SEED;
        let has_only_services = !is_pipeline && family != ScenarioFamily::Differential && rng.percent_chance(12);
        let mut jobs = if is_pipeline {
            fan_out::generate_jobs(rng)
        } else if has_only_services {
            generate_services(rng)
        } else {
            generate_jobs(rng, slots.iter().sum())
        };
        // In some scenarios, tasks print nothing. Draw from a clone, so that this decision does not affect later draws.
        if rng.clone().fork().percent_chance(20) {
            for task in jobs.iter_mut().flat_map(|job| &mut job.tasks) {
                task.output_bytes = 0;
            }
        }
        let mut scenario = Self {
            seed,
            row_source: None,
            spare_host: None,
            max_lease: None,
            bad_host: None,
            unhealthy_after: Duration::from_secs(3),
            tags_output: false,
            speculates: true,
            halt: None,
            start_delay: Duration::ZERO,
            has_slow_reader: false,
            manager_changes: Vec::new(),
            lease: Duration::from_secs(rng.pick(&[5, 12, 12])),
            max_latency_ms: rng.pick(&[2, 2, 10, 40]),
            max_delays: MaxDelays {
                process_start_ms: rng.pick(&[10, 100, 700]),
                thread_start_ms: rng.pick(&[0, 20, 400]),
                thread_wake_ms: rng.pick(&[0, 0, 5, 40]),
            },
            keeps_order: rng.percent_chance(20),
            schedule: generate_schedule(rng, host_count, has_only_services),
            slots,
            jobs,
        };
        match family {
            ScenarioFamily::Plain => {}
            ScenarioFamily::Features => {
                scenario.add_features(rng);
                scenario.add_local_faults(rng);
            }
            ScenarioFamily::Differential => {
                scenario.add_features(rng);
                return scenario.into_differential(rng);
            }
        }
        if !has_only_services && rng.percent_chance(40) {
            scenario.add_controls(rng, host_count);
        }
        if rng.percent_chance(40) {
            scenario.add_absences(rng, host_count);
        }
        scenario
    }

    /// Adds random control requests to the schedule, and adjusts the first job so that they have an effect.
    fn add_controls(&mut self, rng: &mut SeededRng, host_count: usize) {
        let mut controls = Vec::new();
        // With one, three or five hosts, every host may be needed as a manager replica, so none can be a spare.
        if matches!(host_count, 2 | 4) && rng.percent_chance(60) {
            self.spare_host = Some(MachineId(host_count));
            controls.push((rng.millis_between(200, 6_000), ControlRequest::AddHost(MachineId(host_count))));
        }
        for _ in 0..rng.between(1, 4) {
            let host = MachineId(rng.between(1, host_count as u64) as usize);
            let job_index = rng.between(1, self.jobs.len() as u64) - 1;
            let index = rng.between(1, self.jobs[job_index as usize].tasks.len() as u64) as u32 - 1;
            let holds = [
                SchedulingHold::Pause,
                SchedulingHold::Drain(host),
                SchedulingHold::Cancel(TaskId { job: JobId(job_index as u32), index }),
            ];
            let other_controls = [
                ControlRequest::Retry,
                ControlRequest::Retry,
                ControlRequest::Release,
                ControlRequest::Slots(host, rng.pick(&[1, 2, 4])),
            ];
            controls.push((
                rng.millis_between(200, 8_000),
                rng.pick(&[&holds.map(ControlRequest::Hold)[..], &other_controls].concat()),
            ));
        }
        if let Some(job) = self.jobs.first_mut().filter(|job| job.kind != JobKind::Service && rng.percent_chance(40)) {
            // Make the first tasks exhaust their retries, so that the retry requests find failed tasks.
            for task in job.tasks.iter_mut().take(3) {
                task.failure_count = (job.retries + 1) * rng.pick(&[1, 1, 2]);
            }
            controls.extend([(); 3].map(|()| (rng.millis_between(1_000, 9_000), ControlRequest::Retry)));
        }
        if let Some(job) =
            self.jobs.first_mut().filter(|job| matches!(job.source, ValueSource::Arguments | ValueSource::File))
        {
            job.added_task_count = rng.between(1, 3) as usize;
            let max_offset_ms = rng.pick(&[600, 8_000, 12_000]);
            controls.push((rng.millis_between(1, max_offset_ms), ControlRequest::AddValues));
        }
        // Follow each power loss with a request to declare a powered-off host dead.
        for (offset, step) in &self.schedule {
            if matches!(step, ScheduleStep::Fault(SimFault::PowerLoss, ..)) {
                controls.push((*offset + rng.millis_between(1, 2_500), ControlRequest::Down));
            }
        }
        self.schedule.extend(
            controls
                .into_iter()
                .map(|(offset, control)| (offset, generate_user_step(rng, UserCommand::Control(control)))),
        );
        self.schedule.sort_by_key(|(offset, _)| *offset);
    }
}

fn generate_services(rng: &mut SeededRng) -> Vec<JobPlan> {
    (0..rng.between(1, 2)).map(|_| generate_service(rng)).collect()
}

pub(super) fn generate_service(rng: &mut SeededRng) -> JobPlan {
    let replica_count = rng.between(1, 3);
    let generate_replica = |_| TaskPlan { duration: rng.millis_between(10, 800), ..TaskPlan::default() };
    let tasks = (0..replica_count).map(generate_replica).collect();
    JobPlan { kind: JobKind::Service, tasks, ..JobPlan::default() }
}

fn generate_jobs(rng: &mut SeededRng, total_slots: u32) -> Vec<JobPlan> {
    let mut jobs = Vec::new();
    if rng.percent_chance(10) {
        jobs.push(generate_service(rng));
    }
    let job_count = rng.pick(&[1, 1, 1, 2, 3]);
    let task_count = rng.between(5, 30);
    // Choose task durations so that the batch outlasts most of the schedule.
    let mean_duration_ms = (rng.between(5_000, 10_000) * u64::from(total_slots) / task_count).min(4_000);
    let failure_percent = rng.pick(&[0, 0, 15]);
    for _ in 0..job_count {
        let tasks = (0..task_count.div_ceil(job_count))
            .map(|_| generate_task(rng, mean_duration_ms, failure_percent))
            .collect();
        let has_dependency = jobs.last().is_some_and(|job| job.kind == JobKind::Service || rng.percent_chance(60));
        jobs.push(JobPlan {
            kind: if rng.percent_chance(20) { JobKind::Idempotent } else { JobKind::SideEffects },
            source: if job_count == 1 && jobs.is_empty() {
                rng.pick(&[ValueSource::Array, ValueSource::Arguments, ValueSource::File])
            } else {
                ValueSource::Array
            },
            retries: rng.pick(&[0, 1, 2]),
            dependency: has_dependency.then(|| jobs.len() - 1),
            tasks,
            ..JobPlan::default()
        });
    }
    jobs
}

pub(super) fn generate_task(rng: &mut SeededRng, mean_duration_ms: u64, failure_percent: u64) -> TaskPlan {
    let output_bytes = match rng.between(0, 99) {
        0..10 => 0,
        10..92 => rng.between(8, 600),
        92..99 => rng.between(15_000, 24_000),
        _ => rng.between(60_000, 150_000),
    };
    TaskPlan {
        duration: if rng.percent_chance(15) {
            rng.millis_between(1, 30)
        } else {
            rng.millis_between(mean_duration_ms / 4, mean_duration_ms * 2)
        },
        output_bytes: output_bytes as usize,
        write_count: rng.pick(&[1, 1, 2, 3]),
        failure_count: if rng.percent_chance(failure_percent) { rng.pick(&[1, 1, 2, 3]) } else { 0 },
        ..TaskPlan::default()
    }
}

pub(super) fn pick_manager_count(rng: &mut SeededRng, host_count: usize) -> usize {
    match host_count {
        5 => 5,
        3.. if rng.percent_chance(85) => 3,
        _ => 1,
    }
}

fn generate_schedule(rng: &mut SeededRng, host_count: usize, has_only_services: bool) -> Vec<(Duration, ScheduleStep)> {
    let managers = pick_manager_count(rng, host_count);
    let first_command = if rng.percent_chance(35) { UserCommand::RunDetached { managers } } else { UserCommand::Run };
    let mut candidate_commands =
        vec![UserCommand::Attach, UserCommand::Attach, UserCommand::Status, UserCommand::Resume];
    let mut schedule = vec![(Duration::ZERO, generate_user_step(rng, first_command))];
    if first_command == UserCommand::Run && rng.percent_chance(70) {
        schedule.push((rng.millis_between(1, 4_000), generate_user_step(rng, UserCommand::Detach { managers })));
        candidate_commands.push(UserCommand::Detach { managers });
    }
    if rng.percent_chance(25) {
        schedule.push((rng.millis_between(500, 8_000), generate_user_step(rng, UserCommand::Cancel)));
    }
    if rng.percent_chance(10) {
        schedule.push((rng.millis_between(1, 6_000), ScheduleStep::Interrupt));
    }
    if has_only_services {
        candidate_commands.extend([UserCommand::Update; 5]);
    }
    for _ in 0..rng.between(0, 5) {
        let command = rng.pick(&candidate_commands);
        schedule.push((rng.millis_between(1, 9_000), generate_user_step(rng, command)));
    }
    for _ in 0..rng.pick(&[0, 0, 1, 1, 2, 2, 3, 5]) {
        // Half of the faults follow another step closely, to hit handovers and recoveries.
        let offset = if rng.percent_chance(50) {
            rng.pick(&schedule).0 + rng.millis_between(1, 1_500)
        } else {
            rng.millis_between(1, 9_000)
        };
        schedule.push((offset, generate_fault(rng, host_count)));
    }
    schedule.sort_by_key(|(offset, _)| *offset);
    schedule
}

/// Generates a step that runs `command`, and that sometimes kills it after a random time.
pub(super) fn generate_user_step(rng: &mut SeededRng, command: UserCommand) -> ScheduleStep {
    let (kill_percent, lifetime_limit_choices_ms) = match command {
        UserCommand::Run | UserCommand::Resume => (15, [1_000, 3_000, 6_000]),
        UserCommand::Attach => (50, [300, 2_000, 5_000]),
        _ => (20, [60, 400, 2_000]),
    };
    let max_lifetime_ms = rng.pick(&lifetime_limit_choices_ms);
    ScheduleStep::User(command, rng.percent_chance(kill_percent).then(|| rng.millis_between(1, max_lifetime_ms)))
}

fn generate_fault(rng: &mut SeededRng, host_count: usize) -> ScheduleStep {
    let [machine, peer] = [(); 2].map(|()| MachineId(rng.between(0, host_count as u64) as usize));
    let fault = rng.pick(&[
        SimFault::KillManager,
        SimFault::KillManager,
        SimFault::KillAgent,
        SimFault::PowerLoss,
        SimFault::PowerLoss,
        SimFault::FullDisk,
        SimFault::ResetConnections,
        SimFault::Isolate,
        SimFault::DropIncoming,
        SimFault::DropOutgoing,
        SimFault::CutLink(peer),
    ]);
    let target = match rng.between(0, 99) {
        0..45 => FaultTarget::Manager,
        45..93 => FaultTarget::Machine(machine),
        _ => FaultTarget::AllHosts,
    };
    let max_duration_ms = rng.pick(&[500, 3_000, 3_000, 8_000]);
    ScheduleStep::Fault(fault, target, rng.millis_between(50, max_duration_ms))
}
