//! The state of a running fault case, and the operations that a case uses to inject its fault and wait for recovery.

use super::{ExpectedRecovery, FaultCase, TestWorkload};
use crate::fault_case::batch::{TEST_FILES_DIR, TestBatch, UNBLOCKED_TASK_COUNT};
use crate::test_cluster::{BatchProcess, BatchProcessOutput, StderrEventLog, TestCluster};
use crate::test_env::{ProcessOutput, WAIT_TIMEOUT};
use crate::testbed::{ProcessInfo, Signal, TestHost, wait_until};
use serde_json::Value;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

/// Number of slots per host in the generated cluster files.
const SLOTS_PER_HOST: usize = 2;
/// The suffix that identifies an agent's command line. The agent's parent, the watcher, appends it.
pub const AGENT_COMMAND_SUFFIX: &str = " watched";

/// One execution of a [`FaultCase`]: the cluster and the batch that runs on it.
pub struct FaultRun {
    /// The simulated hosts, and the client machine on which titan runs.
    pub cluster: TestCluster,
    /// The type of the batch's tasks.
    pub workload: TestWorkload,
    pub(super) case: FaultCase,
    pub(super) results_path: PathBuf,
    pub(super) expected_results: BTreeMap<String, Vec<u8>>,
    titan: Option<BatchProcess>,
    /// Empty until [`wait_until_midway`](Self::wait_until_midway) has been called.
    batch_id: String,
    pub(super) fault: InjectedFault,
    /// The events of the titan processes that ran this batch and have exited, formatted as text.
    pub event_history: String,
    /// Number of titan processes that have run this batch, including the current one.
    pub(super) titan_process_count: u64,
}

/// The tasks and agents that were running when the fault was injected, and the recovery timer.
pub(super) struct InjectedFault {
    /// The time from which `recovery_time` is measured.
    timer_start: Instant,
    was_timer_restarted_after_fault: bool,
    /// The tasks that were running on each affected host.
    pub(super) running_tasks: BTreeMap<&'static str, Vec<u64>>,
    /// The agent processes on each affected host.
    agents: BTreeMap<&'static str, Vec<ProcessInfo>>,
    /// How long recovery took. `None` until the batch has recovered.
    pub(super) recovery_time: Option<Duration>,
}

impl InjectedFault {
    fn new() -> Self {
        Self {
            timer_start: Instant::now(),
            was_timer_restarted_after_fault: false,
            running_tasks: BTreeMap::new(),
            agents: BTreeMap::new(),
            recovery_time: None,
        }
    }
}

impl FaultRun {
    /// Creates the cluster for `case` and starts its batch.
    pub(super) fn start(case: &FaultCase, workload: TestWorkload) -> Self {
        let cluster = TestCluster::with_testbed((case.create_testbed)());
        let TestBatch { args, results_path, expected_results, .. } = TestBatch::new(&cluster, case, workload);
        let mut run = Self {
            cluster,
            workload,
            case: *case,
            results_path,
            expected_results,
            titan: None,
            batch_id: String::new(),
            fault: InjectedFault::new(),
            event_history: String::new(),
            titan_process_count: 0,
        };
        for host in run.running_hosts() {
            create_test_files_dir(host);
        }
        run.spawn_titan(&args);
        run
    }

    fn spawn_titan<A: AsRef<OsStr>>(&mut self, args: &[A]) {
        self.replace_titan(BatchProcess::spawn(self.cluster.titan_command(args), self.results_path.clone()));
    }

    /// Resumes the batch with `--retry-failed`.
    #[track_caller]
    pub fn resume_with_retry_failed(&mut self) {
        let batch_id = self.batch_id();
        self.spawn_titan(&["resume", "--retry-failed", &batch_id]);
    }

    /// Asserts that no exited titan process reported the host `beta` as UNHEALTHY.
    #[track_caller]
    pub fn assert_beta_stayed_healthy(&self) {
        assert!(!self.event_history.contains("host beta unhealthy"), "{}", self.event_history);
    }

    /// Returns the tasks that were running on the affected hosts when the fault was injected.
    pub fn affected_tasks(&self) -> Vec<u64> {
        self.fault.running_tasks.values().flatten().copied().collect()
    }

    /// Makes `titan` the process that runs the batch, killing the previous process if it is still running.
    pub fn replace_titan(&mut self, titan: BatchProcess) {
        // Dropping the previous process kills it.
        self.titan = None;
        self.restart_recovery_timer();
        self.titan = Some(titan);
        self.titan_process_count += 1;
    }

    /// Prepares another batch for the same hosts, without starting it.
    pub fn prepare_batch(&self, workload: TestWorkload) -> TestBatch {
        TestBatch::new(&self.cluster, &self.case, workload)
    }

    /// Returns the path to which titan writes the batch's results.
    pub fn results_path(&self) -> PathBuf {
        self.results_path.clone()
    }

    /// Returns the host named `name`.
    #[track_caller]
    pub fn host(&self, name: &str) -> &TestHost {
        self.cluster.testbed.host(name)
    }

    /// Returns the current titan process.
    #[track_caller]
    pub fn titan(&mut self) -> &mut BatchProcess {
        self.titan.as_mut().expect("titan is not running")
    }

    /// Waits until at least one task has completed, and all slots of the affected hosts are occupied by tasks that are
    /// blocked on the gate file in [`TEST_FILES_DIR`].
    #[track_caller]
    pub fn wait_until_midway(&mut self) {
        let affected_hosts = self.case.affected_hosts;
        let has_earlier_process = !self.event_history.is_empty();
        let description = "some tasks are COMPLETED and some RUNNING on each affected host";
        let events = self.titan().wait_and_capture_events(description, |events| {
            let has_completed_task = has_earlier_process || !events.completed_tasks().is_empty();
            has_completed_task
                && affected_hosts.iter().all(|host| blocked_tasks_on(events, host).len() == SLOTS_PER_HOST)
        });
        if self.batch_id.is_empty() {
            self.batch_id = self.latest_batch_id();
        }
        self.record_pre_fault_state(&events);
    }

    /// Records the tasks and agents that are running on the affected hosts, and starts the recovery timer.
    #[track_caller]
    fn record_pre_fault_state(&mut self, events: &StderrEventLog) {
        assert!(
            !events.completed_tasks().is_empty() || !self.event_history.is_empty(),
            "no task is COMPLETED yet:\n{events}"
        );
        let affected_hosts = self.case.affected_hosts;
        let host_with_tasks = |host: &&'static str| (*host, blocked_tasks_on(events, host));
        self.fault.running_tasks = affected_hosts.iter().map(host_with_tasks).collect();
        assert!(
            self.fault.running_tasks.values().all(|tasks| !tasks.is_empty()),
            "an affected host has no running tasks:\n{events}"
        );
        if self.workload == TestWorkload::Command {
            let have_started = || self.affected_tasks().iter().all(|task| self.start_counts().contains_key(task));
            wait_until(WAIT_TIMEOUT, "the running tasks have written their marker files", have_started);
        }
        self.fault.agents = affected_hosts.iter().map(|host| (*host, self.agent_processes(host))).collect();
        self.restart_recovery_timer();
        // The fault has not been injected yet, so this start of the timer does not count as a restart.
        self.fault.was_timer_restarted_after_fault = false;
    }

    /// Restarts the recovery timer. Call this right after injecting or reverting the fault.
    pub fn restart_recovery_timer(&mut self) {
        self.fault.timer_start = Instant::now();
        self.fault.recovery_time = None;
        self.fault.was_timer_restarted_after_fault = true;
    }

    /// Restarts the recovery timer, unless it was already restarted after the fault or the batch has already recovered.
    pub fn restart_recovery_timer_if_needed(&mut self) {
        if !self.fault.was_timer_restarted_after_fault && self.fault.recovery_time.is_none() {
            self.restart_recovery_timer();
        }
    }

    /// Sleeps to keep the fault in place for at least `duration`. Tasks stay blocked in the meantime.
    ///
    /// Use this only in cases that test the duration of a fault.
    pub fn hold_fault_for(&self, duration: Duration) {
        thread::sleep(duration);
    }

    /// Returns the agent processes on a host.
    pub fn agent_processes(&self, host_name: &str) -> Vec<ProcessInfo> {
        let mut processes = self.host(host_name).processes();
        processes.retain(|process| process.has_called_exec && process.command_line().ends_with(AGENT_COMMAND_SUFFIX));
        processes
    }

    /// Unblocks all tasks on all running hosts, by creating both gate files in [`TEST_FILES_DIR`].
    pub fn unblock_tasks(&self) {
        for host in self.running_hosts() {
            host.exec(&format!("mkdir -p -m 777 {TEST_FILES_DIR}; touch {TEST_FILES_DIR}/go {TEST_FILES_DIR}/end"));
        }
    }

    /// Waits for the current titan process to exit, and asserts its exit code.
    #[track_caller]
    pub fn wait_for_titan_exit(&mut self, expected_code: i32) -> BatchProcessOutput {
        let output = self.titan.take().expect("titan is not running").finish();
        assert_eq!(crate::program::exit_code(output.status), expected_code, "{}", output.events);
        let _ = writeln!(self.event_history, "{}", output.events);
        output
    }

    /// Kills the current titan process with SIGKILL.
    #[track_caller]
    pub fn kill_titan(&mut self) {
        self.titan().send_signal(Signal::KILL);
        self.wait_for_titan_exit(128 + Signal::KILL.as_raw());
    }

    /// Resumes the batch.
    #[track_caller]
    pub fn resume(&mut self) {
        let batch_id = self.batch_id();
        self.spawn_titan(&["resume", &batch_id]);
    }

    /// Returns the ID of the batch.
    pub fn batch_id(&self) -> String {
        self.batch_id.clone()
    }

    #[track_caller]
    fn latest_batch_id(&self) -> String {
        let batches = self.query_json(&["batches", "--json"]);
        let batch_id = batches.first().and_then(|object| object["batches"][0]["batch"].as_str());
        batch_id.unwrap_or_else(|| panic!("there is no batch: {batches:?}")).to_owned()
    }

    /// Runs titan with `args`, asserts that it succeeds, and parses its stdout as JSON Lines.
    #[track_caller]
    pub fn query_json(&self, args: &[&str]) -> Vec<Value> {
        ProcessOutput::from(self.cluster.run_titan(args)).assert_exit_code(0).json_lines()
    }

    /// Waits for the recovery that the case expects, then unblocks all tasks.
    #[track_caller]
    pub(super) fn wait_for_recovery(&mut self) {
        match self.case.recovery {
            _ if self.fault.recovery_time.is_some() => {}
            ExpectedRecovery::SameAttempt => {
                // Keep the other hosts blocked, so that they cannot take over the affected hosts' tasks.
                for host in self.case.affected_hosts {
                    unblock_tasks_on(self.host(host));
                }
                self.wait_for_original_attempts();
            }
            ExpectedRecovery::NewAttempt => self.wait_for_retries(),
            ExpectedRecovery::NewAttemptOrStoredResult => self.record_recovery_time(),
        }
        self.unblock_tasks();
    }

    /// Waits until titan reports the host as healthy.
    #[track_caller]
    pub fn wait_until_healthy(&mut self, host_name: &str) {
        self.titan().wait_for_events(&format!("{host_name} is healthy"), |events| events.is_healthy(host_name));
    }

    /// Treats all unfinished tasks as affected. Use this for faults on the client, which affect whichever result
    /// arrives next.
    #[track_caller]
    pub fn mark_unfinished_tasks_affected(&mut self) {
        let unfinished = self.export_tasks().into_iter().filter(|task| task["state"] != "COMPLETED");
        let tasks: Vec<u64> = unfinished.filter_map(|task| task["task"].as_u64()).collect();
        assert!(!tasks.is_empty(), "the fault has not affected any task");
        // `laptop` is the client's host name.
        self.fault.running_tasks = BTreeMap::from([("laptop", tasks)]);
    }

    /// Waits until each affected host has completed the tasks that it was running when the fault was injected, and
    /// checks that its agent was not restarted.
    #[track_caller]
    pub fn wait_for_original_attempts(&mut self) {
        let running_tasks = self.fault.running_tasks.clone();
        self.titan().wait_for_events(&format!("{running_tasks:?} are completed"), |events| {
            running_tasks
                .iter()
                .all(|(host, tasks)| tasks.iter().all(|task| events.tasks_completed_on(host).contains(task)))
        });
        self.record_recovery_time();
        // A host may have no agent left if the batch has finished. Poll, because an agent's child has the agent's
        // command line between fork and exec.
        let has_original_agents = |(host, agents): (&&str, &Vec<ProcessInfo>)| {
            self.agent_processes(host).iter().all(|agent| agents.contains(agent))
        };
        let are_agents_unchanged = || self.fault.agents.iter().all(has_original_agents);
        wait_until(WAIT_TIMEOUT, "no affected host has a new agent", are_agents_unchanged);
    }

    /// Waits until every affected task has started a new attempt.
    #[track_caller]
    pub fn wait_for_retries(&mut self) {
        // New attempts need free slots. Keep the affected hosts blocked while their original attempts could still
        // complete the tasks.
        let is_resumed = self.titan_process_count > 1;
        if is_resumed {
            self.unblock_tasks();
        } else {
            for host in self.unaffected_hosts() {
                unblock_tasks_on(host);
            }
        }
        let tasks = self.affected_tasks();
        // A resumed titan process does not report the start of the original attempt.
        let expected_starts = if is_resumed { 1 } else { 2 };
        self.titan().wait_for_events(&format!("{tasks:?} are retried"), |events| {
            tasks.iter().all(|task| events.start_count(*task) >= expected_starts)
        });
        self.record_recovery_time();
    }

    /// Records the recovery time, unless it has already been recorded.
    fn record_recovery_time(&mut self) {
        self.fault.recovery_time.get_or_insert(self.fault.timer_start.elapsed());
    }

    fn unaffected_hosts(&self) -> impl Iterator<Item = &TestHost> {
        self.running_hosts().into_iter().filter(|host| !self.case.affected_hosts.contains(&host.name()))
    }

    pub(super) fn running_hosts(&self) -> Vec<&TestHost> {
        self.cluster.testbed.hosts().iter().filter(|host| host.is_up()).collect()
    }
}

/// Returns the tasks that are running on the host and waiting for the gate file.
fn blocked_tasks_on(events: &StderrEventLog, host_name: &str) -> Vec<u64> {
    events.tasks_running_on(host_name).into_iter().filter(|task| *task >= UNBLOCKED_TASK_COUNT).collect()
}

/// Creates [`TEST_FILES_DIR`] on `host`.
pub fn create_test_files_dir(host: &TestHost) {
    host.exec(&format!("mkdir -p -m 777 {TEST_FILES_DIR}"));
}

/// Unblocks the tasks on `host`, except a tile that waits for the second gate file, `end`.
pub fn unblock_tasks_on(host: &TestHost) {
    host.exec(&format!("mkdir -p -m 777 {TEST_FILES_DIR}; touch {TEST_FILES_DIR}/go"));
}
