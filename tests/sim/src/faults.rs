//! Injects faults into the simulated machines and repairs them.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::info;

use crate::network::Route;
use crate::process::kill;
use crate::scenario::{FaultTarget, MachineId, SimFault, UserCommand};
use crate::transport::ensure_daemon;
use crate::user::SimUser;
use crate::world::{ProcessRole, SimWorld};

/// Time after which a killed host daemon is restarted, as its supervisor process would do.
pub(crate) const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Injects `fault` on the target machines, and returns once it has been repaired.
pub(crate) async fn inject(
    world: Arc<SimWorld>,
    user: Arc<SimUser>,
    fault: SimFault,
    target: FaultTarget,
    duration: Duration,
) {
    let machines = match target {
        FaultTarget::Machine(machine) => vec![machine],
        FaultTarget::Manager => vec![world.oracle.manager_machine()],
        // The first machine is the local one.
        FaultTarget::AllHosts => world.scenario.machines().skip(1).collect(),
    };
    info!(?machines, ?duration, "FAULT {fault:?}");
    world.oracle.record_disruption(duration);
    let mut injections = JoinSet::new();
    for machine in machines {
        // Titan does not sync the partial output of running tasks in an attached batch. After a local power loss, it
        // therefore reruns those tasks, which violates `OracleRule::Rerun`. Until that output is synced, inject a crash
        // instead, which loses no data.
        let loses_output = machine == MachineId::LOCAL && world.scenario.has_any_output() && !user.is_detached();
        let fault = if fault == SimFault::PowerLoss && loses_output { SimFault::Crash } else { fault };
        let fault_debug = format!("{fault:?}");
        let variant_name = fault_debug.split('(').next().unwrap_or_default();
        world.oracle.count_event(format!("fault: {variant_name}"));
        injections.spawn_local(inject_on_machine(Arc::clone(&world), fault, machine, duration));
    }
    injections.join_all().await;
    info!("REPAIRED {fault:?}");
}

async fn inject_on_machine(world: Arc<SimWorld>, fault: SimFault, machine: MachineId, duration: Duration) {
    let peers = || world.scenario.machines().filter(|peer| *peer != machine);
    let outgoing: Vec<Route> = peers().map(|peer| (machine, peer)).collect();
    let incoming: Vec<Route> = peers().map(|peer| (peer, machine)).collect();
    let all_routes = [&outgoing[..], &incoming].concat();
    // Titan records on the local disk which results it has printed. These faults can lose that record, even after the
    // printing process has exited.
    if machine == MachineId::LOCAL
        && matches!(fault, SimFault::PowerLoss | SimFault::FullDisk | SimFault::FullLocalDisk)
    {
        world.oracle.allow_reprint();
    }
    // A laptop without slots that loses its network has lost all hosts at once.
    let is_isolated_without_slots = fault == SimFault::Isolate && world.scenario.slots[0] == 0;
    let is_laptop_away = machine == MachineId::LOCAL && (fault == SimFault::Sleep || is_isolated_without_slots);
    if !is_laptop_away && !matches!(fault, SimFault::KillManager | SimFault::KillAgent | SimFault::ResetConnections) {
        world.oracle.record_partition(duration);
    }
    match fault {
        SimFault::Sleep => {
            world.network.block(&all_routes);
            world.oracle.laptop.sleep_for(duration).await;
            // Either TCP has given up by now, or the connections continue.
            if world.fork_rng().percent_chance(60) {
                world.network.reset(machine);
            }
            world.network.unblock(&all_routes);
        }
        SimFault::TerminateAgent => world.terminate_agents(machine),
        SimFault::Shutdown => {
            world.terminate_agents(machine);
            partition(&world, &all_routes, duration).await;
        }
        SimFault::KillManager => {
            let is_manager = |role: &ProcessRole| {
                matches!(role, ProcessRole::Daemon(_) | ProcessRole::User(UserCommand::Run | UserCommand::Resume))
            };
            let daemons = world.daemons(machine);
            let boot_id = world.boot_id(machine);
            kill(|| world.processes(machine, is_manager)).await;
            // The supervisor restarts the daemon, except in the 20% of cases that model a killed supervisor.
            sleep(duration.min(RESTART_DELAY)).await;
            if world.is_up(machine) && world.boot_id(machine) == boot_id && world.fork_rng().percent_chance(80) {
                for killed_daemon in &daemons {
                    ensure_daemon(&world, machine, &killed_daemon.name);
                }
            }
        }
        SimFault::KillAgent => {
            kill(|| world.processes(machine, |role| matches!(role, ProcessRole::Agent { .. }))).await;
        }
        SimFault::PowerLoss => {
            world.network.block(&all_routes);
            world.network.make_half_open(machine);
            kill(|| world.processes(machine, |_| true)).await;
            world.power_off(machine);
            world.disk(machine).lose_power().expect("the temporary directory is writable");
            sleep(duration).await;
            world.power_on(machine);
            world.network.unblock(&all_routes);
        }
        SimFault::Crash => {
            world.network.make_half_open(machine);
            tokio::join!(partition(&world, &all_routes, duration), kill(|| world.processes(machine, |_| true)));
        }
        SimFault::FullDisk => {
            world.disk(machine).fail_log_appends();
            sleep(duration).await;
            world.disk(machine).restore_log_appends();
        }
        SimFault::FullLocalDisk => {
            let disk = world.disk(machine);
            disk.fail_log_appends();
            world.disk(machine).fill_directory(disk.root(), duration).await;
            disk.restore_log_appends();
        }
        SimFault::FullProjectDisk => {
            world.oracle.record_project_disk_full();
            world.disk(machine).fill_directory(world.project.path(), duration).await;
        }
        SimFault::ResetConnections => world.network.reset(machine),
        SimFault::Isolate => partition(&world, &all_routes, duration).await,
        SimFault::DropIncoming => partition(&world, &incoming, duration).await,
        SimFault::DropOutgoing => partition(&world, &outgoing, duration).await,
        SimFault::CutLink(peer) if peer == machine => {}
        SimFault::CutLink(peer) => partition(&world, &[(machine, peer), (peer, machine)], duration).await,
    }
}

async fn partition(world: &SimWorld, routes: &[Route], duration: Duration) {
    world.network.block(routes);
    sleep(duration).await;
    world.network.unblock(routes);
}
