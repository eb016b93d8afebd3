//! The fault matrix: one thing goes wrong while a batch over real sshd is in the middle of its tasks, and titan's promises must
//! hold.
//!
//! A [`Row`] says what goes wrong and how titan recovers. All rows assert the same: when the fault happened, some tasks were
//! COMPLETED and others RUNNING; the running ones went on, or were tried again; the results are byte for byte those of a run
//! without faults; the exit code is right; nothing is left anywhere. Each row prints what it has seen, with the time that recovery
//! took.
//!
//! # Layout
//! - this file: rows, and the macro that makes tests of them.
//! - [`batch`]: the two batches that they are played with.
//! - [`stage`]: one row while it is played. `proof`: what is asserted of it.
//! - [`version`]: a titan of another version.

pub mod batch;
mod proof;
pub mod stage;
pub mod version;

use crate::budget::Permit;
use crate::scene::{ClusterText, Scene};
use crate::testbed::{self, Rig};
pub use batch::Kind;
pub use stage::Stage;

/// Declares the tests of rows. `row: commands, kernels;` makes the tests `row::commands` and `row::kernels` of the function `row`.
#[macro_export]
macro_rules! matrix_tests {
    (@kind commands) => { $crate::fault_case::Kind::Command };
    (@kind kernels) => { $crate::fault_case::Kind::Kernel };
    ($($row:ident: $($kind:ident),+;)+) => {$(
        mod $row {$(
            #[test]
            fn $kind() {
                super::$row().run($crate::matrix_tests!(@kind $kind));
            }
        )+}
    )+};
}

/// One fault, and the recovery that is expected.
#[derive(Clone, Copy)]
pub struct Row {
    /// Makes the hosts.
    pub rig: fn() -> Rig,
    /// Makes the cluster file. The second argument names the faults of the agents.
    pub cluster: fn(&Scene, &str) -> ClusterText,
    /// Timeouts for silent hosts.
    pub pace: Pace,
    /// Further options of the batch.
    pub options: &'static [&'static str],
    /// Shell code that each command runs first.
    pub begins: &'static str,
    /// Shell code that each command runs when it may end, before `script`.
    pub ends: &'static str,
    /// Shell code whose output is the command's result.
    pub script: &'static str,
    /// True if no other heavy test may run at the same time.
    pub is_exclusive: bool,
    /// Hosts that are in the middle of tasks when the fault happens.
    pub struck: &'static [&'static str],
    /// Causes the fault, and ends it if it is to end.
    pub strike: fn(&mut Stage),
    /// Expected fate of the tasks that ran on the struck hosts.
    pub recovery: Recovery,
    /// Cleans up after the fault, when the batch has ended.
    pub mend: fn(&Stage),
}

/// Expected fate of tasks that run when the fault happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recovery {
    /// The tasks go on as the same attempts, in the same processes.
    GoesOn,
    /// The tasks are tried again.
    NewAttempt,
}

/// Timeouts for silent hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// No timeout expires during the test.
    Steady,
    /// A silent host is soon UNHEALTHY. Its lease does not expire.
    Watchful,
    /// A silent host is soon UNHEALTHY, and its lease is short.
    Hasty,
}

impl Row {
    /// A row with the usual values: a fault in the middle of a batch of either kind on two hosts. It strikes beta, whose tasks go
    /// on.
    pub const fn new(strike: fn(&mut Stage)) -> Self {
        Self {
            rig: two_hosts,
            cluster: by_ssh,
            pace: Pace::Steady,
            options: &[],
            begins: ":",
            ends: ":",
            script: "seq {} 500; echo {} >&2",
            is_exclusive: false,
            struck: &["beta"],
            strike,
            recovery: Recovery::GoesOn,
            mend: |_| {},
        }
    }

    /// A row in which beta becomes UNHEALTHY, and its commands continue.
    pub const fn with_silent_host(strike: fn(&mut Stage)) -> Self {
        Self { pace: Pace::Watchful, ..Self::new(strike) }
    }

    /// A row in which beta becomes UNHEALTHY, and alpha reruns its tiles. `strike` must leave beta reachable.
    pub const fn with_rerun_tiles(strike: fn(&mut Stage)) -> Self {
        Self { recovery: Recovery::NewAttempt, cluster: with_last_tile_blocked, ..Self::with_silent_host(strike) }
    }

    /// Runs the row with one kind of batch.
    pub fn run(&self, kind: Kind) {
        if testbed::skipped() {
            return;
        }
        let _permit = self.is_exclusive.then(Permit::exclusive);
        let mut stage = Stage::set(self, kind);
        stage.wait_until_midway();
        (self.strike)(&mut stage);
        stage.restart_clock_once();
        stage.wait_for_recovery();
        println!("recovered after {:.1} s", stage.prove().as_secs_f64());
    }
}

impl Pace {
    fn set(self, cluster: ClusterText) -> ClusterText {
        let cluster = cluster.scheduler("speculate = 'off'");
        match self {
            Self::Steady => cluster.scheduler("tick = '100ms'\nheartbeat = '300ms'\nunhealthy_after = '5m'"),
            Self::Watchful => cluster.short_health_timeout(),
            Self::Hasty => cluster.short_lease(),
        }
    }
}

fn two_hosts() -> Rig {
    Rig::new(2)
}

/// A cluster file with all hosts of the scene, by ssh.
pub fn by_ssh(scene: &Scene, faults: &str) -> ClusterText {
    scene.rig.hosts().iter().fold(ClusterText::new(), |cluster, host| cluster.host(host.name(), faults))
}

/// Blocks the last tile until [`Stage::open_gate`], so that one host cannot finish the batch before the other is back.
fn with_last_tile_blocked(scene: &Scene, faults: &str) -> ClusterText {
    by_ssh(scene, &format!("{faults},block:{}:{}/end", Kind::Kernel.tasks() - 1, batch::NOTES))
}
