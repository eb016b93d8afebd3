//! Executes one chaos schedule on its own simulated hosts, and passes the resulting history to [`oracle`], which checks
//! it against Titan's guarantees.
//!
//! A task blocks just before its end if its number is above the *finish limit*. The runner raises that limit step by
//! step, so that the batch cannot outrun the schedule. Titan commands refer to the batch by its name, `map`.

use std::collections::BTreeSet;
use std::fs::File;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use titan_tests::budget::BudgetPermit;
use titan_tests::test_cluster::{ClusterFileBuilder, SIGKILL_CLEANUP_TIMEOUT, TestCluster};
use titan_tests::test_env::{ProcessOutput, WAIT_TIMEOUT};
use titan_tests::testbed::{HostSpec, TestHost, Testbed, poll_until, wait_until};

use super::agent_cache::AgentCache;
use super::faults::FaultInjector;
use super::oracle::{self, AcknowledgedBatchCancel, LEASE, Outage, PausePeriod, RunHistory};
use super::schedule::{
    ChaosAction, ChaosSchedule, HostFault, InputMode, MANAGER_HOSTS, OutputFileMode, StateDiskKind, TargetRole,
    WORKER_HOST,
};
use super::user::SimulatedUser;
use super::{data, tasks};

/// A run's share of the concurrency budget for heavy tests. One unit normally stands for one host, but the four hosts
/// of a run are mostly idle.
const BUDGET_UNITS: usize = 2;
/// Number of tasks that may finish in addition to those that the next step waits for.
const LOOKAHEAD_TASKS: usize = 6;
/// How long to wait for `titan detach` once a fault has been injected. The detach may be waiting for tasks that only
/// later steps unblock.
const DETACH_TIMEOUT_AFTER_FAULT: Duration = Duration::from_secs(10);

/// Executes `schedule`. On failure, returns a report with the schedule, the transcript and the logs.
pub(super) fn run_schedule(schedule: &ChaosSchedule, agent_cache: &AgentCache) -> Result<(), String> {
    let _permit = BudgetPermit::acquire(BUDGET_UNITS);
    let cluster = create_cluster(schedule.state_disk_kind, agent_cache);
    let mut user = SimulatedUser::new(&cluster);
    let mut manager_logs = String::new();
    let result = catch_unwind(AssertUnwindSafe(|| {
        thread::scope(|scope| {
            let mut runner = ScheduleRunner::new(&cluster, schedule, &mut user, FaultInjector::new(scope));
            runner.run_steps();
            // Fetch the logs now, because downloading the batch's results in `finish` deletes the logs from the hosts.
            manager_logs = fetch_manager_logs(&cluster).stdout_text();
            oracle::find_violations(&runner.finish())
        })
    }));
    let failure_summary = match result {
        Ok(violations) if violations.is_empty() => {
            for host in cluster.testbed.hosts() {
                agent_cache.save(host);
            }
            return Ok(());
        }
        Ok(violations) => format!("violations: {violations:?}"),
        Err(payload) => payload.downcast::<String>().map_or_else(|_| "the run panicked".to_owned(), |message| *message),
    };
    let latest_logs = fetch_manager_logs(&cluster);
    if latest_logs.exit_code == 0 && !latest_logs.stdout.is_empty() {
        manager_logs = latest_logs.stdout_text();
    }
    let event_log: String = tasks::read_events(&cluster.testbed).iter().map(|event| format!("{event}\n")).collect();
    Err(format!(
        "{failure_summary}\n--- schedule\n{schedule}--- transcript\n{}\n--- task records\n{event_log}\
         --- titan logs --managers\n{manager_logs}{}",
        user.transcript.join("\n"),
        latest_logs.stderr
    ))
}

fn create_cluster(state_disk_kind: StateDiskKind, agent_cache: &AgentCache) -> TestCluster {
    let testbed = Testbed::with_hosts(MANAGER_HOSTS.into_iter().chain([WORKER_HOST]).map(HostSpec::new));
    for host in testbed.hosts() {
        agent_cache.install(host);
    }
    if state_disk_kind == StateDiskKind::SmallTmpfs {
        for host in MANAGER_HOSTS {
            testbed.host(host).mount_state_disk();
        }
    }
    tasks::create_event_files(&testbed);
    TestCluster::with_testbed(testbed)
}

fn fetch_manager_logs(cluster: &TestCluster) -> ProcessOutput {
    let mut command = cluster.testbed.command("timeout");
    command.args(["-sKILL", "20"]).arg(titan_tests::program::titan_path()).args(["logs", "map", "--managers"]);
    command.output().expect("failed to run `timeout`").into()
}

/// The state of a schedule that is being executed.
struct ScheduleRunner<'scope, 'env, 'user, 'cluster> {
    cluster: &'env TestCluster,
    schedule: &'env ChaosSchedule,
    user: &'user mut SimulatedUser<'cluster>,
    faults: FaultInjector<'scope, 'env>,
    /// The name of the last host known to be the leader, which is the manager replica that runs the manager.
    leader: &'static str,
    /// Whether a rebooted host is waiting for `titan attach` to restart its daemon.
    needs_reattach: bool,
    /// The request that cancelled the entire batch, if any.
    batch_cancel: Option<AcknowledgedBatchCancel>,
    pauses: Vec<PausePeriod>,
    /// The number of the task that was cancelled individually, if any.
    cancelled_task: Option<usize>,
}

impl<'scope, 'env, 'user, 'cluster> ScheduleRunner<'scope, 'env, 'user, 'cluster> {
    fn new(
        cluster: &'env TestCluster,
        schedule: &'env ChaosSchedule,
        user: &'user mut SimulatedUser<'cluster>,
        faults: FaultInjector<'scope, 'env>,
    ) -> Self {
        Self {
            cluster,
            schedule,
            user,
            faults,
            leader: MANAGER_HOSTS[0],
            needs_reattach: false,
            batch_cancel: None,
            pauses: Vec::new(),
            cancelled_task: None,
        }
    }

    /// Starts the batch, performs all steps, and waits until all faults are healed.
    fn run_steps(&mut self) {
        tasks::set_finish_limit(&self.cluster.testbed, LOOKAHEAD_TASKS);
        self.start_batch();
        for step in &self.schedule.steps {
            self.wait_for_finished_tasks(step.finished_task_threshold);
            self.user.log(&format!("step: {:?}", step.action));
            self.perform(step.action);
        }
        // Keep the last task blocked, so that the batch is still running during the last faults.
        tasks::set_finish_limit(&self.cluster.testbed, self.schedule.task_count() - 1);
        self.faults.wait_until_healed();
        self.user.log("all faults are healed");
    }

    fn start_batch(&mut self) {
        let agent_faults = "";
        let cluster_file = ClusterFileBuilder::with_hosts(&[&MANAGER_HOSTS[..], &[WORKER_HOST]].concat(), agent_faults)
            .scheduler_setting(&format!("lease = '{}s'", LEASE.as_secs()))
            .short_health_timeout();
        data::write_inputs(self.cluster, self.schedule.task_count());
        let cluster_path = self.cluster.write_cluster_file(&cluster_file);
        let script = tasks::task_script(self.schedule);
        let manager_hosts_arg = MANAGER_HOSTS.join(",");
        if !self.schedule.has_action(ChaosAction::RetryFirstTask) {
            tasks::allow_first_task_to_succeed(&self.cluster.testbed);
        }
        let initial_task_count =
            self.schedule.task_count() - usize::from(self.schedule.has_action(ChaosAction::AddLastTask));
        let values: Vec<String> = (1..=initial_task_count).map(|value| value.to_string()).collect();
        let mut args = vec!["map", "--cluster", cluster_path.to_str().unwrap(), "-j1"];
        if self.schedule.has_action(ChaosAction::AddWorker) {
            // Start without the worker host, so that a later step can add it.
            args.extend(["--hosts", &manager_hosts_arg]);
        }
        if self.schedule.starts_detached {
            args.extend(["--detach", "--managers", &manager_hosts_arg]);
        }
        args.extend(data::map_args(self.schedule).into_iter().chain(["-s", &script]));
        let mut stdin = Stdio::null();
        match self.schedule.input_mode {
            InputMode::Values => args.extend([":::"].into_iter().chain(values.iter().map(String::as_str))),
            InputMode::FileChunks => {}
            InputMode::PipeChunks => {
                stdin = File::open(self.cluster.testbed.client().work_dir().join(data::ALL_LINES_FILE)).unwrap().into();
            }
        }
        self.user.start_batch(&args, stdin);
    }

    /// Waits until `finished_count` tasks have finished, and allows at most [`LOOKAHEAD_TASKS`] more to finish.
    fn wait_for_finished_tasks(&mut self, finished_count: usize) {
        let finish_limit = finished_count + LOOKAHEAD_TASKS;
        tasks::set_finish_limit(&self.cluster.testbed, finish_limit);
        wait_until(WAIT_TIMEOUT, &format!("{finished_count} tasks have finished"), || {
            self.poll();
            let events = tasks::read_events(&self.cluster.testbed);
            // Also stop waiting once a task beyond the limit has started. That task blocks its slot, so the retries of
            // a failed host's tasks may have nowhere to run.
            events.iter().filter(|event| !event.is_start).count() >= finished_count
                || events.iter().any(|event| event.task > finish_limit)
        });
    }

    /// Polls the user's commands, and runs `titan attach` for a rebooted host once all faults are healed.
    fn poll(&mut self) {
        self.user.poll();
        if self.needs_reattach && self.user.is_detached() && self.faults.all_healed() {
            self.needs_reattach = false;
            self.user.reattach();
        }
    }

    fn perform(&mut self, action: ChaosAction) {
        match action {
            ChaosAction::InjectFault(fault, target, duration) => {
                let host = self.resolve_target(target);
                self.faults.inject(host, fault, duration);
                self.user.log(&format!("injected {fault:?} on {}", host.name()));
                self.needs_reattach |= fault == HostFault::PowerOff;
            }
            // The next poll resumes the batch.
            ChaosAction::KillAndResume => self.user.kill_foreground(),
            ChaosAction::KillAndDetach => {
                self.user.kill_foreground();
                self.detach();
            }
            ChaosAction::Detach => self.detach(),
            ChaosAction::StartDetach => self.user.start_detach(),
            ChaosAction::KillDetach(delay) => {
                self.user.start_detach();
                self.user.wait_for_detach(delay);
                self.user.kill_detach();
            }
            ChaosAction::Attach(duration) => self.user.attach_for(duration),
            ChaosAction::Query(args) => self.user.start_query(args),
            ChaosAction::CancelBatch => self.cancel_batch(),
            ChaosAction::Pause(host, duration) => self.pause(host, duration),
            ChaosAction::SetSlots(host, slots) => {
                self.run_control_command(&["host", "slots", "map", host, &slots.to_string()], None);
            }
            ChaosAction::CancelTask => {
                let task = self.schedule.task_count() - 1;
                self.run_control_command(&["cancel", "map", &task.to_string()], Some("has already finished"));
                self.cancelled_task = Some(task);
            }
            ChaosAction::AddWorker => {
                self.run_control_command(&["host", "add", "map", WORKER_HOST], Some("is already a host"));
            }
            ChaosAction::AddLastTask => self.add_last_task(),
            ChaosAction::RetryFirstTask => {
                wait_until(WAIT_TIMEOUT, "the first task has failed", || {
                    self.poll();
                    self.cluster.batch_status()["tasks"]["failed"] == 1
                });
                tasks::allow_first_task_to_succeed(&self.cluster.testbed);
                self.run_control_command(&["retry", "map"], Some("no task has failed"));
            }
            ChaosAction::DeclareWorkerDead => self.declare_worker_dead(),
        }
    }

    fn detach(&mut self) {
        self.user.start_detach();
        if self.faults.any_injected() {
            self.user.wait_for_detach(DETACH_TIMEOUT_AFTER_FAULT);
        } else {
            assert_eq!(
                self.user.wait_for_detach(WAIT_TIMEOUT),
                Some(0),
                "detach must succeed when there are no faults"
            );
        }
    }

    /// Cancels the batch. A fault may make the request fail, but it must succeed once all faults are healed.
    fn cancel_batch(&mut self) {
        let mut output = self.user.run_titan(&["cancel", "map", "--json"]);
        if output.exit_code != 0 && self.faults.any_injected() {
            self.faults.wait_until_healed();
            if self.user.is_detached() {
                self.user.reattach();
            }
            output = self.user.run_titan(&["cancel", "map", "--json"]);
        }
        let time = tasks::now();
        let report = output.assert_exit_code(0).single_json_object();
        let completed_count =
            report["tasks"]["completed"].as_u64().expect("`titan cancel` must report the task counts") as usize;
        self.batch_cancel = Some(AcknowledgedBatchCancel { time, completed_count });
    }

    /// Runs a command that modifies the batch. If the command fails, it is retried once the cluster is stable.
    ///
    /// The retry must succeed, or fail with `already_applied_error` because the first request took effect after all.
    fn run_control_command(&mut self, args: &[&str], already_applied_error: Option<&str>) {
        if self.user.run_titan(args).exit_code == 0 {
            return;
        }
        self.wait_until_stable();
        let output = self.user.run_titan(args);
        if !already_applied_error.is_some_and(|message| output.stderr.contains(message)) {
            output.assert_exit_code(0);
        }
    }

    /// Adds the last task. A failed `titan add` may still have taken effect, so check the task count before retrying.
    fn add_last_task(&mut self) {
        let last_task = self.schedule.task_count();
        let args = ["add", "map", &last_task.to_string()];
        if self.user.run_titan(&args).exit_code != 0 {
            self.wait_until_stable();
            if self.cluster.batch_status()["tasks"]["total"] != last_task {
                self.user.run_titan(&args).assert_exit_code(0);
            }
        }
    }

    /// Powers off [`WORKER_HOST`] and declares it dead with `titan host down`, then powers it on and undrains it.
    fn declare_worker_dead(&mut self) {
        self.wait_until_stable();
        let host = self.cluster.testbed.host(WORKER_HOST);
        let start = tasks::now();
        host.power_off();
        wait_until(WAIT_TIMEOUT, "the worker is declared dead", || {
            self.poll();
            self.user.run_titan(&["host", "down", "map", WORKER_HOST]).exit_code == 0
        });
        host.power_on();
        self.faults.record_outage(Outage {
            host: WORKER_HOST.to_owned(),
            fault: HostFault::PowerOff,
            start,
            end: tasks::now(),
        });
        self.needs_reattach = true;
        self.run_control_command(&["host", "undrain", "map", WORKER_HOST], None);
    }

    /// Waits until all faults are healed, no detach is running and the batch has a manager, so that requests must
    /// succeed.
    fn wait_until_stable(&mut self) {
        self.faults.wait_until_healed();
        wait_until(WAIT_TIMEOUT, "no detach is running", || {
            if self.user.is_detach_waiting_for_tasks() {
                self.unblock_started_tasks();
            }
            self.poll();
            !self.user.is_detaching()
        });
        if self.user.is_detached() {
            self.user.reattach();
        }
        wait_until(WAIT_TIMEOUT, "the batch has a manager", || {
            self.poll();
            let status = self.cluster.batch_status();
            // A detached batch has a leader, and a foreground batch has the PID of its titan process.
            status["leader"].is_string() || status["pid"].is_number()
        });
    }

    /// Drains `host`, or pauses the entire batch if `host` is `None`, for 1.5 times `duration`. This sleeps on purpose:
    /// the oracle checks that no task starts during that time.
    fn pause(&mut self, host: Option<&'static str>, duration: Duration) {
        let [pause_args, unpause_args] = match host {
            Some(host) => ["drain", "undrain"].map(|verb| vec!["host", verb, "map", host]),
            None => ["pause", "unpause"].map(|verb| vec![verb, "map"]),
        };
        self.run_control_command(&pause_args, None);
        let start = tasks::now();
        // Let the running tasks finish late in the pause, so that there are free slots that the manager must not use.
        thread::sleep(duration);
        self.unblock_started_tasks();
        thread::sleep(duration / 2);
        self.pauses.push(PausePeriod { host, start, end: tasks::now() });
        self.run_control_command(&unpause_args, None);
    }

    /// Allows all started tasks to finish, except the batch's last two tasks, which later steps may cancel or add.
    fn unblock_started_tasks(&self) {
        let last_started_task =
            tasks::read_events(&self.cluster.testbed).iter().map(|event| event.task).max().unwrap_or(0);
        tasks::set_finish_limit(&self.cluster.testbed, last_started_task.min(self.schedule.task_count() - 2));
    }

    /// Returns the host that currently has the role `target`.
    fn resolve_target(&mut self, target: TargetRole) -> &'env TestHost {
        // Look up the leader only while no fault is active. Otherwise, `titan status` could block until the fault
        // heals, and faults would never overlap.
        if target != TargetRole::Worker && self.user.is_detached() && self.faults.all_healed() {
            wait_until(WAIT_TIMEOUT, "there is a leader", || {
                self.poll();
                let status = self.cluster.batch_status();
                let leader = MANAGER_HOSTS.into_iter().find(|host| status["leader"] == *host);
                self.leader = leader.unwrap_or(self.leader);
                leader.is_some()
            });
        }
        self.cluster.testbed.host(match target {
            TargetRole::Leader => self.leader,
            TargetRole::Follower(index) => {
                MANAGER_HOSTS.into_iter().filter(|host| *host != self.leader).nth(index).unwrap()
            }
            TargetRole::Worker => WORKER_HOST,
        })
    }

    /// Lets the batch finish, and collects its history.
    fn finish(mut self) -> RunHistory {
        tasks::set_finish_limit(&self.cluster.testbed, self.schedule.task_count());
        let exit_code = self.user.finish(self.batch_cancel.is_some());
        // Titan exits with 1 if a task was cancelled, and with 0 otherwise.
        let expected_exit_code = i32::from(self.cancelled_task.is_some());
        assert!(
            self.batch_cancel.is_some() || exit_code == Some(expected_exit_code),
            "the batch finished with exit code {exit_code:?}"
        );
        let leftover_processes = self.collect_leftover_processes();
        let rows = self.user.run_titan(&["export", "--json", "map"]).assert_exit_code(0).json_lines();
        let completed_rows = rows.iter().filter(|row| row["state"] == "COMPLETED");
        // The export numbers tasks from 0.
        let completed_tasks: BTreeSet<usize> =
            completed_rows.map(|row| row["task"].as_u64().unwrap() as usize + 1).collect();
        RunHistory {
            task_count: self.schedule.task_count(),
            events: tasks::read_events(&self.cluster.testbed),
            outages: self.faults.wait_until_healed().to_vec(),
            batch_cancel: self.batch_cancel,
            pauses: self.pauses,
            cancelled_task: self.cancelled_task,
            final_state: self.cluster.batch_status()["state"].as_str().unwrap_or_default().to_owned(),
            completed_tasks,
            tasks_with_stdout: self.user.tasks_with_stdout(),
            output_files: (self.schedule.output_file_mode != OutputFileMode::None)
                .then(|| data::read_output_files(self.cluster)),
            leftover_processes,
        }
    }

    /// Waits for all processes on the hosts and on the client (`laptop`) to exit, and describes those that remain. The
    /// wait outlasts the lease, because a host that titan could not reach may keep its processes until the lease
    /// expires.
    fn collect_leftover_processes(&self) -> Vec<String> {
        let testbed = &self.cluster.testbed;
        let mut leftovers = Vec::new();
        poll_until(LEASE + SIGKILL_CLEANUP_TIMEOUT, || {
            let host_processes = testbed.hosts().iter().map(|host| (host.name(), host.processes()));
            leftovers.clear();
            for (machine, processes) in host_processes.chain([("laptop", testbed.client().processes())]) {
                leftovers.extend(processes.iter().map(|process| format!("{machine}: {}", process.command_line())));
            }
            leftovers.is_empty()
        });
        leftovers
    }
}
