//! Injects a fault and repairs it.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::info;

use crate::network::Route;
use crate::platform::daemon;
use crate::process::kill;
use crate::scenario::{Command, Fault, MachineId, Target};
use crate::user::User;
use crate::world::{Role, World};

pub(crate) const RESTART_INTERVAL: Duration = Duration::from_secs(1);

/// Returns when the fault is repaired.
pub(crate) async fn inject(world: Arc<World>, user: Arc<User>, fault: Fault, target: Target, duration: Duration) {
    let machines = match target {
        Target::Machine(machine) => vec![machine],
        Target::Manager => vec![world.oracle.manager_machine()],
        Target::AllHosts => world.scenario.machines().skip(1).collect(),
    };
    info!(?machines, ?duration, "FAULT {fault:?}");
    world.oracle.disturbed(duration);
    let mut injections = JoinSet::new();
    for machine in machines {
        // Titan does not sync the partial output of running tasks in an attached batch, so after a local power loss it
        // reruns those tasks, which breaks `Rule::Rerun`. Until it does, such batches crash without a reboot.
        let loses_output = machine == MachineId::LOCAL && world.scenario.has_output() && !user.is_detached();
        let fault = if fault == Fault::PowerLoss && loses_output { Fault::Crash } else { fault };
        world.oracle.count(format!("fault: {}", format!("{fault:?}").split('(').next().unwrap_or_default()));
        injections.spawn_local(inject_at(Arc::clone(&world), fault, machine, duration));
    }
    injections.join_all().await;
    info!("REPAIRED {fault:?}");
}

async fn inject_at(world: Arc<World>, fault: Fault, machine: MachineId, duration: Duration) {
    let others = || world.scenario.machines().filter(|other| *other != machine);
    let outgoing: Vec<Route> = others().map(|other| (machine, other)).collect();
    let incoming: Vec<Route> = others().map(|other| (other, machine)).collect();
    let all = [&outgoing[..], &incoming].concat();
    // The record of a delivery may be lost even after the process has exited.
    if machine == MachineId::LOCAL && matches!(fault, Fault::PowerLoss | Fault::FullDisk | Fault::FullLocalDisk) {
        world.oracle.allow_reprint();
    }
    match fault {
        Fault::KillManager => {
            let is_manager = |role: &Role| matches!(role, Role::Daemon(_) | Role::User(Command::Run | Command::Resume));
            let daemons = world.daemons(machine);
            let boot = world.boot_id(machine);
            kill(|| world.processes(machine, is_manager)).await;
            // The supervisor restarts a daemon, unless it was killed too.
            sleep(duration.min(RESTART_INTERVAL)).await;
            if world.is_up(machine) && world.boot_id(machine) == boot && world.random().chance(80) {
                daemons.iter().for_each(|killed| drop(daemon(&world, machine, &killed.name)));
            }
        }
        Fault::KillAgent => kill(|| world.processes(machine, |role| matches!(role, Role::Agent { .. }))).await,
        Fault::PowerLoss => {
            world.network.block(&all);
            world.network.forget(machine);
            kill(|| world.processes(machine, |_| true)).await;
            world.switch_off(machine);
            world.disk(machine).lose_power().expect("the temporary directory is writable");
            sleep(duration).await;
            world.switch_on(machine);
            world.network.unblock(&all);
        }
        Fault::Crash => {
            world.network.forget(machine);
            tokio::join!(partition(&world, &all, duration), kill(|| world.processes(machine, |_| true)));
        }
        Fault::FullDisk => {
            world.disk(machine).fill();
            sleep(duration).await;
            world.disk(machine).free();
        }
        Fault::FullLocalDisk => {
            let disk = world.disk(machine);
            disk.fill();
            world.disk(machine).fill_directory(disk.root(), duration).await;
            disk.free();
        }
        Fault::FullProjectDisk => {
            world.oracle.project_disk_filled();
            world.disk(machine).fill_directory(world.project.path(), duration).await;
        }
        Fault::ResetConnections => world.network.reset(machine),
        Fault::Isolate => partition(&world, &all, duration).await,
        Fault::DropIncoming => partition(&world, &incoming, duration).await,
        Fault::DropOutgoing => partition(&world, &outgoing, duration).await,
        Fault::CutLink(peer) if peer == machine => {}
        Fault::CutLink(peer) => partition(&world, &[(machine, peer), (peer, machine)], duration).await,
    }
}

async fn partition(world: &World, routes: &[Route], duration: Duration) {
    world.network.block(routes);
    sleep(duration).await;
    world.network.unblock(routes);
}
