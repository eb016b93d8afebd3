//! The harness for the fault matrix: one test for each combination of fault and workload. Each test injects its fault
//! into a batch that is running over real SSH on simulated hosts (by default, alpha and beta), then checks titan's
//! guarantees. The batch's tasks block midway until the test unblocks them.
//!
//! A [`FaultCase`] describes the fault and the expected recovery. Every case prints its recovery time and asserts that:
//!
//! - some tasks were COMPLETED and others RUNNING when the fault was injected;
//! - the running tasks continued or were retried, as the case expects;
//! - the results are identical to those of a fault-free run;
//! - the exit code is correct, and no processes or files are left behind.
//!
//! [`batch`] defines the workloads, [`fault_run`] drives a case, and `assertions` contains the final checks.
//! [`version`] simulates a different titan version.

mod assertions;
pub mod batch;
pub mod fault_run;
pub mod version;

use crate::budget::BudgetPermit;
use crate::test_cluster::{ClusterFileBuilder, TestCluster};
use crate::testbed::{self, Testbed};
pub use batch::TestWorkload;
pub use fault_run::FaultRun;

/// Declares a test for each combination of fault case and workload.
///
/// `my_case: commands, kernels;` generates the tests `my_case::commands` and `my_case::kernels`, which run the
/// [`FaultCase`] returned by the function `my_case`.
#[macro_export]
macro_rules! matrix_tests {
    (@workload commands) => { $crate::fault_case::TestWorkload::Command };
    (@workload kernels) => { $crate::fault_case::TestWorkload::Kernel };
    ($($case:ident: $($workload:ident),+;)+) => {$(
        mod $case {$(
            #[test]
            fn $workload() {
                super::$case().run($crate::matrix_tests!(@workload $workload));
            }
        )+}
    )+};
}

/// A fault to inject into a running batch, and the expected recovery.
#[derive(Clone, Copy)]
pub struct FaultCase {
    /// Creates the simulated hosts and the machine on which titan runs.
    pub create_testbed: fn() -> Testbed,
    /// Creates the cluster file. The second argument is the agents' `TITAN_TEST_FAULTS` value, which makes kernel tasks
    /// block midway.
    pub create_cluster_file: fn(&TestCluster, &str) -> ClusterFileBuilder,
    /// The timeouts that apply to unresponsive hosts.
    pub timeouts: TimeoutProfile,
    /// Additional titan arguments for the batch.
    pub extra_args: &'static [&'static str],
    /// Shell script that each command task runs first, before it blocks.
    pub task_prologue: &'static str,
    /// Shell script that each command task runs after it is unblocked and before `task_script`.
    pub after_unblock_script: &'static str,
    /// Shell script whose output is the result of a command task.
    pub task_script: &'static str,
    /// Whether the test must not run concurrently with other heavy tests.
    pub is_exclusive: bool,
    /// The names of the hosts that must be running tasks when the fault is injected.
    pub affected_hosts: &'static [&'static str],
    /// Injects the fault, and reverts it if it is temporary.
    pub inject_fault: fn(&mut FaultRun),
    /// What should happen to the tasks that were running on the affected hosts.
    pub recovery: ExpectedRecovery,
    /// Runs once the batch has finished, to clean up after the fault or to make additional assertions.
    pub after_batch: fn(&FaultRun),
}

/// What should happen to the tasks that are running when the fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpectedRecovery {
    /// The tasks continue as the same attempts, in the same processes.
    SameAttempt,
    /// The tasks are retried.
    NewAttempt,
    /// The tasks are retried, except those whose results the agent has stored before it exited.
    NewAttemptOrStoredResult,
}

/// The timeouts that apply to unresponsive hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeoutProfile {
    /// No timeout expires during the test.
    Long,
    /// An unresponsive host quickly becomes UNHEALTHY, but its lease does not expire. The lease is how long an agent
    /// keeps running without contact with the manager.
    ShortHealthTimeout,
    /// An unresponsive host quickly becomes UNHEALTHY, and its lease expires soon after.
    ShortLease,
}

impl FaultCase {
    /// Creates a case with the defaults: the batch runs on two hosts, the fault affects beta, and beta's tasks are
    /// expected to continue.
    pub const fn new(inject_fault: fn(&mut FaultRun)) -> Self {
        Self {
            create_testbed: create_two_host_testbed,
            create_cluster_file: ssh_cluster_file,
            timeouts: TimeoutProfile::Long,
            extra_args: &[],
            task_prologue: ":",
            after_unblock_script: ":",
            task_script: "seq {} 500; echo {} >&2",
            is_exclusive: false,
            affected_hosts: &["beta"],
            inject_fault,
            recovery: ExpectedRecovery::SameAttempt,
            after_batch: |_| {},
        }
    }

    /// Creates a case in which beta becomes UNHEALTHY but its commands continue.
    pub const fn with_unresponsive_host(inject_fault: fn(&mut FaultRun)) -> Self {
        Self { timeouts: TimeoutProfile::ShortHealthTimeout, ..Self::new(inject_fault) }
    }

    /// Creates a case for the kernel workload in which beta becomes UNHEALTHY and alpha reruns beta's tasks (image
    /// tiles). `inject_fault` must make beta reachable again before it returns.
    pub const fn with_rerun_tiles(inject_fault: fn(&mut FaultRun)) -> Self {
        Self {
            recovery: ExpectedRecovery::NewAttempt,
            create_cluster_file: cluster_file_with_last_tile_blocked,
            ..Self::with_unresponsive_host(inject_fault)
        }
    }

    /// Runs the case with the given workload.
    pub fn run(&self, workload: TestWorkload) {
        if testbed::should_skip() {
            return;
        }
        let _permit = self.is_exclusive.then(BudgetPermit::acquire_exclusive);
        let mut run = FaultRun::start(self, workload);
        run.wait_until_midway();
        (self.inject_fault)(&mut run);
        run.restart_recovery_timer_if_needed();
        run.wait_for_recovery();
        println!("recovered after {:.1} s", run.finish_and_verify().as_secs_f64());
    }
}

impl TimeoutProfile {
    fn apply(self, cluster_file: ClusterFileBuilder) -> ClusterFileBuilder {
        let cluster_file = cluster_file.scheduler_setting("speculate = 'off'");
        match self {
            Self::Long => cluster_file.scheduler_setting("tick = '100ms'\nheartbeat = '300ms'\nunhealthy_after = '5m'"),
            Self::ShortHealthTimeout => cluster_file.short_health_timeout(),
            Self::ShortLease => cluster_file.short_lease(),
        }
    }
}

fn create_two_host_testbed() -> Testbed {
    Testbed::new(2)
}

/// Returns a cluster file that lists all of the testbed's hosts as SSH hosts, with `TITAN_TEST_FAULTS` set to
/// `agent_faults`.
pub fn ssh_cluster_file(cluster: &TestCluster, agent_faults: &str) -> ClusterFileBuilder {
    cluster
        .testbed
        .hosts()
        .iter()
        .fold(ClusterFileBuilder::new(), |cluster_file, host| cluster_file.host(host.name(), agent_faults))
}

/// Like [`ssh_cluster_file`], but also blocks the last tile until [`FaultRun::unblock_tasks`] is called, so that one
/// host cannot finish the batch before the other has recovered.
fn cluster_file_with_last_tile_blocked(cluster: &TestCluster, agent_faults: &str) -> ClusterFileBuilder {
    ssh_cluster_file(
        cluster,
        &format!("{agent_faults},block:{}:{}/end", TestWorkload::Kernel.task_count() - 1, batch::TEST_FILES_DIR),
    )
}
