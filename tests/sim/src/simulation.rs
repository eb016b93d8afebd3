//! Runs one scenario in three phases: execute the schedule, drive the batch to completion, and run the final checks.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::{Builder, LocalOptions};
use tokio::task::{JoinSet, spawn_local};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::info;

use crate::oracle::BatchObservation;
use crate::outcome::{OracleRule, SimulationOutcome};
use crate::process::kill;
use crate::scenario::{ControlRequest, MachineId, ScheduleStep, SimScenario, UserCommand};
use crate::trace::TracePrinter;
use crate::user::SimUser;
use crate::world::{ProcessRole, SimWorld};
use crate::{clock, faults, idle, manager_changes};

/// Time after the last fault within which the batch must finish. It covers a lease with its margins, and all tasks with
/// their retries.
const FINISH_TIMEOUT: Duration = Duration::from_secs(150);
/// Time after the last fault within which all service replicas must be up to date.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after lease expiry within which all agents must exit.
const AGENT_EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time within which a daemon must notice that its client is gone, even in the middle of an upload.
const DAEMON_EXIT_TIMEOUT: Duration = Duration::from_secs(130);
/// Interval at which the user lifts pauses and drains while finishing the batch.
const RELEASE_INTERVAL: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Whether a simulation prints its events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TraceMode {
    /// Events are dropped.
    Off,
    /// Events are printed to stdout.
    Print,
}

/// Runs a scenario, storing the machines' disks in `directory`.
///
/// The run is reproducible only if it is the first in its process and `getrandom` is seeded. The `simulate` binary
/// ensures both.
pub fn simulate(scenario: SimScenario, directory: &Path, trace: TraceMode) -> io::Result<SimulationOutcome> {
    let mut expected = None;
    if let Some(baseline) = scenario.baseline() {
        match simulate_once(baseline, None, &directory.join("baseline"), trace)? {
            (SimulationOutcome { violation: None, .. }, observation) => expected = Some(observation),
            (failed_outcome, _) => return Ok(failed_outcome),
        }
    }
    Ok(simulate_once(scenario, expected, directory, trace)?.0)
}

fn simulate_once(
    scenario: SimScenario,
    expected: Option<BatchObservation>,
    directory: &Path,
    trace: TraceMode,
) -> io::Result<(SimulationOutcome, BatchObservation)> {
    let mut builder = Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).on_thread_park(idle::on_park);
    let runtime = runtime.build_local(LocalOptions::default())?;
    let outcome = runtime.block_on(async {
        let _subscriber_guard =
            (trace == TraceMode::Print).then(|| tracing::subscriber::set_default(TracePrinter::new(directory)));
        clock::start();
        let world = SimWorld::new(scenario, directory)?;
        let started = Instant::now();
        tokio::select! {
            _ = spawn_local(run_scenario(Arc::clone(&world), expected)) => {}
            () = world.oracle.wait_for_violation() => {}
        }
        let mut outcome = world.oracle.outcome();
        outcome.counts.insert("virtual seconds".to_owned(), started.elapsed().as_secs());
        Ok((outcome, world.oracle.observation()))
    });
    // Leak the runtime. After a violation, processes are still running, and their destructors must not mask the
    // violation.
    std::mem::forget(runtime);
    outcome
}

async fn run_scenario(world: Arc<SimWorld>, expected: Option<BatchObservation>) {
    let user = SimUser::new(Arc::clone(&world));
    run_schedule(&world, &user).await;
    if let Some(expected) = &expected {
        manager_changes::apply_all(&world, &user, expected.progress).await;
    }
    info!("the schedule is over");
    if world.scenario.has_only_services() {
        wait_for_service_updates(&world, &user).await;
    }
    if timeout(FINISH_TIMEOUT, finish_batch(&world, &user)).await.is_err() {
        return world
            .oracle
            .fail(OracleRule::Liveness, format!("the batch is not over {FINISH_TIMEOUT:?} after the last fault"));
    }
    world.oracle.check_finished_batch(user.is_cancelled());
    expected.inspect(|expected| world.oracle.compare_with_baseline(expected));
    check_cleanup(&world, &user).await;
    world.oracle.check_project();
}

/// Executes the scheduled steps. Returns once all faults are repaired and all scheduled kills have happened.
async fn run_schedule(world: &Arc<SimWorld>, user: &Arc<SimUser>) {
    let started = Instant::now();
    let mut pending_steps = JoinSet::new();
    for (offset, step) in &world.scenario.schedule {
        sleep_until(started + *offset).await;
        match *step {
            ScheduleStep::User(command, lifetime) => {
                if let (Some(process), Some(lifetime)) = (user.start(command), lifetime) {
                    pending_steps.spawn_local(async move {
                        sleep(lifetime).await;
                        kill(|| vec![process]).await;
                    });
                }
            }
            ScheduleStep::Interrupt => user.interrupt(),
            ScheduleStep::Fault(fault, target, duration) => {
                pending_steps.spawn_local(faults::inject(Arc::clone(world), Arc::clone(user), fault, target, duration));
            }
        }
    }
    pending_steps.join_all().await;
}

/// Waits until every replica runs the last acknowledged version, or a cancellation has been requested.
async fn wait_for_service_updates(world: &SimWorld, user: &Arc<SimUser>) {
    let deadline = Instant::now() + UPDATE_TIMEOUT;
    while !world.oracle.is_cancel_requested()
        && let Some(replica) = world.oracle.find_outdated_replica()
    {
        if Instant::now() > deadline {
            return world
                .oracle
                .fail(OracleRule::Update, format!("replica {replica} is missing, duplicated or out of date"));
        }
        user.ensure_foreground();
        sleep(POLL_INTERVAL).await;
    }
}

/// Acts as a user who resumes, unpauses or cancels the batch as needed, until it has finished.
async fn finish_batch(world: &SimWorld, user: &Arc<SimUser>) {
    // The release is repeated, because a killed client's request may still pause the batch later. The initial delay
    // gives the oracle time to check that holds are respected.
    let mut next_release = Instant::now() + RELEASE_INTERVAL;
    while !user.is_finished() || !world.processes(MachineId::LOCAL, ProcessRole::is_user).is_empty() {
        if !user.is_finished() {
            user.ensure_foreground();
            if Instant::now() >= next_release && world.oracle.record_release_request().is_some() {
                next_release = Instant::now() + RELEASE_INTERVAL;
                user.start(UserCommand::Control(ControlRequest::Release));
            }
            if world.scenario.has_only_services() && !world.oracle.is_cancel_acknowledged() {
                user.start(UserCommand::Cancel);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn check_cleanup(world: &SimWorld, user: &SimUser) {
    if user.needs_clean() {
        user.clean().await;
    }
    // Agents that never received a handshake are ignored here. They have no lease or tasks, and exit on the handshake
    // timeout.
    let running_agent = || world.oracle.find_agent_with_session().map(|machine| format!("the agent on {machine:?}"));
    wait_for_exit(world, world.scenario.lease + AGENT_EXIT_TIMEOUT, running_agent).await;
    let running_process = || {
        let process = world.scenario.machines().find_map(|machine| world.processes(machine, |_| true).pop());
        process.map(|process| process.name().to_string())
    };
    wait_for_exit(world, DAEMON_EXIT_TIMEOUT, running_process).await;
    // If the client or daemon was killed during a handover, only `titan clean` removes the handover's files.
    user.clean().await;
    wait_for_exit(world, DAEMON_EXIT_TIMEOUT, running_process).await;
    if let Some(file) = world.scenario.machines().skip(1).find_map(|host| world.disk(host).files().pop()) {
        world.oracle.fail(OracleRule::Leftover, format!("{} was not removed", file.display()));
    }
}

async fn wait_for_exit(world: &SimWorld, max_wait: Duration, find_running: impl Fn() -> Option<String>) {
    let deadline = Instant::now() + max_wait;
    while let Some(process) = find_running() {
        if Instant::now() > deadline {
            return world.oracle.fail(OracleRule::Leftover, format!("{process} is still running"));
        }
        sleep(POLL_INTERVAL).await;
    }
}
