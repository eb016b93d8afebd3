//! Applies a scenario's manager changes: resume, detach, failover and attach.
//!
//! A scenario with such changes first runs without them, which is called the baseline run. Both runs must produce the
//! same results.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tracing::info;

use crate::faults::RESTART_DELAY;
use crate::process::kill;
use crate::scenario::{MachineId, PlannedChange, PlannedChangeKind, UserCommand};
use crate::transport::ensure_daemon;
use crate::user::SimUser;
use crate::world::{ProcessRole, SimWorld};

/// Timeout for one change. If the batch never makes enough progress to trigger the change, the later comparison with
/// the baseline run reports the cause.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Applies the scenario's changes in order.
///
/// `total_progress` is the number of command starts, signals and exits in the baseline run. Each change waits for a
/// percentage of that number.
pub(crate) async fn apply_all(world: &Arc<SimWorld>, user: &Arc<SimUser>, total_progress: u64) {
    for &PlannedChange { kind, progress_percent, delay } in &world.scenario.manager_changes {
        let change = async {
            world.oracle.wait_for_progress((total_progress * progress_percent).div_ceil(100)).await;
            sleep(delay).await;
            if !user.is_finished() {
                info!("CHANGE {kind:?}");
                let kind_debug = format!("{kind:?}");
                let variant_name = kind_debug.split(['(', ' ']).next().unwrap_or_default();
                world.oracle.count_event(format!("change: {variant_name}"));
                apply(world, user, kind).await;
            }
        };
        if timeout(CHANGE_TIMEOUT, change).await.is_err() {
            return;
        }
    }
}

async fn apply(world: &Arc<SimWorld>, user: &Arc<SimUser>, kind: PlannedChangeKind) {
    match kind {
        PlannedChangeKind::Resume(downtime) => {
            kill(|| world.processes(MachineId::LOCAL, ProcessRole::is_user)).await;
            sleep(downtime).await;
            user.ensure_foreground();
        }
        PlannedChangeKind::Detach { managers } => {
            user.start(UserCommand::Detach { managers });
            while !world.processes(MachineId::LOCAL, ProcessRole::is_user).is_empty() {
                sleep(POLL_INTERVAL).await;
            }
        }
        PlannedChangeKind::Failover => {
            // Wait until a manager has started on one of the hosts.
            while world.oracle.manager_machine() == MachineId::LOCAL && user.is_detached() {
                sleep(POLL_INTERVAL).await;
            }
            let leader = world.oracle.manager_machine();
            let daemons = world.daemons(leader);
            world.oracle.record_disruption(RESTART_DELAY);
            kill(|| world.processes(leader, |role| matches!(role, ProcessRole::Daemon(_)))).await;
            sleep(RESTART_DELAY).await;
            for killed_daemon in &daemons {
                ensure_daemon(world, leader, &killed_daemon.name);
            }
        }
        // The remaining changes attach to the batch, which requires it to be detached.
        _ if !user.is_detached() => {}
        PlannedChangeKind::Attach => user.ensure_foreground(),
        PlannedChangeKind::AttachBriefly(duration) => {
            user.ensure_foreground();
            sleep(duration).await;
            user.interrupt();
        }
        PlannedChangeKind::AttachWithFullDisk(duration) => {
            user.ensure_foreground();
            world.disk(MachineId::LOCAL).fill_directory(world.project.path(), duration).await;
        }
    }
}
