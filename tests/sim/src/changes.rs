//! Carries out the manager changes of a differential scenario.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tracing::info;

use crate::faults::RESTART_INTERVAL;
use crate::platform::daemon;
use crate::process::kill;
use crate::scenario::{Change, ChangeKind, Command, MachineId};
use crate::user::User;
use crate::world::{Role, World};

/// Maximum wait for one change. If the batch never gets that far, the comparison shows why.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// `total_progress` is the progress that the baseline had made at its end.
pub(crate) async fn play(world: &Arc<World>, user: &Arc<User>, total_progress: u64) {
    for &Change { kind, progress_percent, delay } in &world.scenario.changes {
        let change = async {
            world.oracle.progress_reaches((total_progress * progress_percent).div_ceil(100)).await;
            sleep(delay).await;
            if !user.is_finished() {
                info!("CHANGE {kind:?}");
                world
                    .oracle
                    .count(format!("change: {}", format!("{kind:?}").split(['(', ' ']).next().unwrap_or_default()));
                apply(world, user, kind).await;
            }
        };
        if timeout(CHANGE_TIMEOUT, change).await.is_err() {
            return;
        }
    }
}

async fn apply(world: &Arc<World>, user: &Arc<User>, kind: ChangeKind) {
    match kind {
        ChangeKind::Resume(after) => {
            kill(|| world.processes(MachineId::LOCAL, Role::is_user)).await;
            sleep(after).await;
            user.keep_going();
        }
        ChangeKind::Detach { managers } => {
            user.start(Command::Detach { managers });
            while !world.processes(MachineId::LOCAL, Role::is_user).is_empty() {
                sleep(POLL_INTERVAL).await;
            }
        }
        ChangeKind::Failover => {
            while world.oracle.manager_machine() == MachineId::LOCAL && user.is_detached() {
                sleep(POLL_INTERVAL).await;
            }
            let leader = world.oracle.manager_machine();
            let daemons = world.daemons(leader);
            world.oracle.disturbed(RESTART_INTERVAL);
            kill(|| world.processes(leader, |role| matches!(role, Role::Daemon(_)))).await;
            sleep(RESTART_INTERVAL).await;
            daemons.iter().for_each(|killed| drop(daemon(world, leader, &killed.name)));
        }
        _ if !user.is_detached() => {}
        ChangeKind::Attach => user.keep_going(),
        ChangeKind::AttachBriefly(duration) => {
            user.keep_going();
            sleep(duration).await;
            user.interrupt();
        }
        ChangeKind::AttachWithFullDisk(duration) => {
            user.keep_going();
            world.disk(MachineId::LOCAL).fill_directory(world.project.path(), duration).await;
        }
    }
}
