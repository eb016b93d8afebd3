//! Runs one scenario: the schedule, then the user's efforts to finish the batch, then the final checks.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::{Builder, LocalOptions};
use tokio::task::{JoinSet, spawn_local};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::info;

use crate::oracle::Observation;
use crate::outcome::{Outcome, Rule};
use crate::process::kill;
use crate::scenario::{Command, Control, MachineId, Scenario, Step};
use crate::trace::Printer;
use crate::user::User;
use crate::world::{Role, World};
use crate::{changes, clock, faults, idle};

/// Time after the last fault in which the batch must end: a lease, its margins, and all tasks with their retries.
const FINISH_TIMEOUT: Duration = Duration::from_secs(150);
/// Time after the last fault in which all replicas must be up to date.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time beyond the lease in which all agents must exit.
const AGENT_EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time in which a daemon must notice that its client has vanished, even in the middle of an upload.
const DAEMON_EXIT_TIMEOUT: Duration = Duration::from_secs(130);
const RELEASE_INTERVAL: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Whether a simulation prints its events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trace {
    /// Events are dropped.
    Off,
    /// Events are printed to stdout.
    Print,
}

/// Runs a scenario, with the machines' disks in `directory`. The run is reproducible only if it is the first in its
/// process and `getrandom` is seeded, which the `simulate` binary ensures.
pub fn simulate(scenario: Scenario, directory: &Path, trace: Trace) -> io::Result<Outcome> {
    let mut expected = None;
    if let Some(baseline) = scenario.baseline() {
        match simulate_once(baseline, None, &directory.join("baseline"), trace)? {
            (Outcome { violation: None, .. }, observation) => expected = Some(observation),
            (failed, _) => return Ok(failed),
        }
    }
    Ok(simulate_once(scenario, expected, directory, trace)?.0)
}

fn simulate_once(
    scenario: Scenario,
    expected: Option<Observation>,
    directory: &Path,
    trace: Trace,
) -> io::Result<(Outcome, Observation)> {
    let mut builder = Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).on_thread_park(idle::on_park);
    let runtime = runtime.build_local(LocalOptions::default())?;
    let outcome = runtime.block_on(async {
        let _printing = (trace == Trace::Print).then(|| tracing::subscriber::set_default(Printer::new(directory)));
        clock::start();
        let world = World::new(scenario, directory)?;
        let started = Instant::now();
        tokio::select! {
            _ = spawn_local(run(Arc::clone(&world), expected)) => {}
            () = world.oracle.violated() => {}
        }
        let mut outcome = world.oracle.outcome();
        outcome.counts.insert("virtual seconds".to_owned(), started.elapsed().as_secs());
        Ok((outcome, world.oracle.observation()))
    });
    // After a violation, processes are still running, and their destructors must not hide it.
    std::mem::forget(runtime);
    outcome
}

async fn run(world: Arc<World>, expected: Option<Observation>) {
    let user = User::new(Arc::clone(&world));
    play_schedule(&world, &user).await;
    if let Some(expected) = &expected {
        changes::play(&world, &user, expected.progress).await;
    }
    info!("the schedule is over");
    if world.scenario.has_only_services() {
        settle_services(&world, &user).await;
    }
    if timeout(FINISH_TIMEOUT, finish(&world, &user)).await.is_err() {
        return world
            .oracle
            .fail(Rule::Liveness, format!("the batch is not over {FINISH_TIMEOUT:?} after the last fault"));
    }
    world.oracle.batch_finished(user.is_cancelled());
    expected.inspect(|expected| world.oracle.compare(expected));
    check_cleanup(&world, &user).await;
    world.oracle.check_project();
}

/// Returns when all faults are repaired and all scheduled kills have happened.
async fn play_schedule(world: &Arc<World>, user: &Arc<User>) {
    let started = Instant::now();
    let mut pending = JoinSet::new();
    for (at, step) in &world.scenario.schedule {
        sleep_until(started + *at).await;
        match *step {
            Step::User(command, lifetime) => {
                if let (Some(process), Some(lifetime)) = (user.start(command), lifetime) {
                    pending.spawn_local(async move {
                        sleep(lifetime).await;
                        kill(|| vec![process]).await;
                    });
                }
            }
            Step::Interrupt => user.interrupt(),
            Step::Fault(fault, target, duration) => {
                pending.spawn_local(faults::inject(Arc::clone(world), Arc::clone(user), fault, target, duration));
            }
        }
    }
    pending.join_all().await;
}

/// Waits until every replica runs the last acknowledged version, and then cancels the batch.
async fn settle_services(world: &World, user: &Arc<User>) {
    let deadline = Instant::now() + UPDATE_TIMEOUT;
    while !world.oracle.is_cancel_requested()
        && let Some(replica) = world.oracle.unsettled_replica()
    {
        if Instant::now() > deadline {
            return world.oracle.fail(Rule::Update, format!("replica {replica} is missing, duplicated or out of date"));
        }
        user.keep_going();
        sleep(POLL_INTERVAL).await;
    }
}

async fn finish(world: &World, user: &Arc<User>) {
    // Repeated, because the request of a killed client may pause the batch later. The delay lets holds be checked.
    let mut next_release = Instant::now() + RELEASE_INTERVAL;
    while !user.is_finished() || !world.processes(MachineId::LOCAL, Role::is_user).is_empty() {
        if !user.is_finished() {
            user.keep_going();
            if Instant::now() >= next_release && world.oracle.release_requested().is_some() {
                next_release = Instant::now() + RELEASE_INTERVAL;
                user.start(Command::Control(Control::Release));
            }
            if world.scenario.has_only_services() && !world.oracle.is_cancel_acknowledged() {
                user.start(Command::Cancel);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn check_cleanup(world: &World, user: &User) {
    if user.is_clean_advised() {
        user.clean().await;
    }
    // An agent whose handshake never arrived has no lease and no tasks. It exits when the handshake times out.
    let agent = || world.oracle.agent_in_session().map(|machine| format!("the agent on {machine:?}"));
    wait_for_exit(world, world.scenario.lease + AGENT_EXIT_TIMEOUT, agent).await;
    let process = || {
        let process = world.scenario.machines().find_map(|machine| world.processes(machine, |_| true).pop());
        process.map(|process| process.name().to_string())
    };
    wait_for_exit(world, DAEMON_EXIT_TIMEOUT, process).await;
    // Only this removes the files of a handover whose client or daemon was killed.
    user.clean().await;
    wait_for_exit(world, DAEMON_EXIT_TIMEOUT, process).await;
    if let Some(file) = world.scenario.machines().skip(1).find_map(|host| world.disk(host).files().pop()) {
        world.oracle.fail(Rule::Leftover, format!("{} was not removed", file.display()));
    }
}

async fn wait_for_exit(world: &World, limit: Duration, running: impl Fn() -> Option<String>) {
    let deadline = Instant::now() + limit;
    while let Some(process) = running() {
        if Instant::now() > deadline {
            return world.oracle.fail(Rule::Leftover, format!("{process} is still running"));
        }
        sleep(POLL_INTERVAL).await;
    }
}
