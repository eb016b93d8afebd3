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

/// Time after the last fault within which the batch must finish. It is long enough for a lease to expire and for all
/// tasks to run with their retries.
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
    let mut baseline_observation = None;
    // A scenario with manager changes first runs without them. This baseline run provides the expected results.
    if let Some(baseline_scenario) = scenario.baseline() {
        match simulate_once(baseline_scenario, None, &directory.join("baseline"), trace)? {
            (SimulationOutcome { violation: None, .. }, observation) => baseline_observation = Some(observation),
            (failed_outcome, _) => return Ok(failed_outcome),
        }
    }
    Ok(simulate_once(scenario, baseline_observation, directory, trace)?.0)
}

/// Runs a scenario on a new runtime. If `baseline_observation` is given, the batch's results must match it.
fn simulate_once(
    scenario: SimScenario,
    baseline_observation: Option<BatchObservation>,
    directory: &Path,
    trace: TraceMode,
) -> io::Result<(SimulationOutcome, BatchObservation)> {
    let runtime = Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .on_thread_park(idle::on_park)
        .build_local(LocalOptions::default())?;
    let outcome = runtime.block_on(async {
        let _subscriber_guard =
            (trace == TraceMode::Print).then(|| tracing::subscriber::set_default(TracePrinter::new(directory)));
        clock::start();
        let world = SimWorld::new(scenario, directory)?;
        let started_at = Instant::now();
        tokio::select! {
            _ = spawn_local(run_scenario(Arc::clone(&world), baseline_observation)) => {}
            () = world.oracle.wait_for_violation() => {}
        }
        let mut outcome = world.oracle.outcome();
        outcome.counts.insert("virtual seconds".to_owned(), started_at.elapsed().as_secs());
        Ok((outcome, world.oracle.observation()))
    });
    // Leak the runtime. After a violation, processes are still running, and their destructors must not mask the
    // violation.
    std::mem::forget(runtime);
    outcome
}

async fn run_scenario(world: Arc<SimWorld>, baseline_observation: Option<BatchObservation>) {
    let user = SimUser::new(Arc::clone(&world));
    run_schedule(&world, &user).await;
    if let Some(baseline_observation) = &baseline_observation {
        manager_changes::apply_all(&world, &user, baseline_observation.progress_count).await;
    }
    info!("the schedule is over");
    if world.scenario.has_only_services() {
        wait_for_service_updates(&world, &user).await;
    }
    let finish_timeout = FINISH_TIMEOUT + world.scenario.time_for_long_tasks();
    if timeout(finish_timeout, finish_batch(&world, &user)).await.is_err() {
        return world
            .oracle
            .fail(OracleRule::Liveness, format!("the batch is not over {finish_timeout:?} after the last fault"));
    }
    world.oracle.check_finished_batch(user.is_cancelled());
    if let Some(baseline_observation) = &baseline_observation {
        world.oracle.compare_with_baseline(baseline_observation);
    }
    check_cleanup(&world, &user).await;
    world.oracle.check_project();
}

/// Executes the scheduled steps. Returns once all faults are repaired and all scheduled kills have happened.
async fn run_schedule(world: &Arc<SimWorld>, user: &Arc<SimUser>) {
    let started_at = Instant::now();
    let mut pending_steps = JoinSet::new();
    for (offset, step) in &world.scenario.schedule {
        sleep_until(started_at + *offset).await;
        match *step {
            ScheduleStep::User(command, kill_after) => {
                if let (Some(process), Some(kill_after)) = (user.start(command), kill_after) {
                    pending_steps.spawn_local(async move {
                        sleep(kill_after).await;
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

/// Waits until every service replica runs the last acknowledged update, or a cancellation has been requested.
async fn wait_for_service_updates(world: &SimWorld, user: &Arc<SimUser>) {
    let deadline = Instant::now() + UPDATE_TIMEOUT;
    while !world.oracle.is_cancel_requested()
        && let Some(replica) = world.oracle.find_incorrect_replica()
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
    // A `Release` request lifts all pauses and drains, and is needed only if a pause or drain was requested. It is
    // repeated, because a killed client's request may still pause the batch later. The first one is delayed, so that
    // the oracle can check that pauses and drains are respected.
    let mut next_release = Instant::now() + RELEASE_INTERVAL;
    while !user.is_finished() || !world.processes(MachineId::LOCAL, ProcessRole::is_user).is_empty() {
        if !user.is_finished() {
            user.ensure_foreground();
            if Instant::now() >= next_release && world.oracle.record_release_request_if_needed().is_some() {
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

/// Checks that all processes exit after the batch, and that no files remain on the hosts.
async fn check_cleanup(world: &SimWorld, user: &SimUser) {
    if user.needs_clean() {
        user.clean().await;
    }
    // Agents that never received a handshake are ignored here. They have no lease or tasks, and exit on the handshake
    // timeout.
    let find_running_agent =
        || world.oracle.find_agent_with_session().map(|machine| format!("the agent on {machine:?}"));
    wait_for_exit(
        world,
        world.scenario.max_lease.unwrap_or(world.scenario.lease) + AGENT_EXIT_TIMEOUT,
        find_running_agent,
    )
    .await;
    let find_running_process = || {
        let process = world.scenario.machines().find_map(|machine| world.processes(machine, |_| true).pop());
        process.map(|process| process.name().to_string())
    };
    wait_for_exit(world, DAEMON_EXIT_TIMEOUT, find_running_process).await;
    // If the client or a daemon was killed while the batch was being handed over to its hosts, only `titan clean`
    // removes the files that were already uploaded.
    user.clean().await;
    wait_for_exit(world, DAEMON_EXIT_TIMEOUT, find_running_process).await;
    let mut hosts = world.scenario.machines().filter(|machine| *machine != MachineId::LOCAL);
    if let Some(file) = hosts.find_map(|host| world.disk(host).files().pop()) {
        world.oracle.fail(OracleRule::Leftover, format!("{} was not removed", file.display()));
    }
}

/// Polls `find_running` until it finds no process. Reports a violation if that takes longer than `exit_timeout`.
async fn wait_for_exit(world: &SimWorld, exit_timeout: Duration, find_running: impl Fn() -> Option<String>) {
    let deadline = Instant::now() + exit_timeout;
    while let Some(process_name) = find_running() {
        if Instant::now() > deadline {
            return world.oracle.fail(OracleRule::Leftover, format!("{process_name} is still running"));
        }
        sleep(POLL_INTERVAL).await;
    }
}
