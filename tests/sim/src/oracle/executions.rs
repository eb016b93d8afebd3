//! Checks the commands that agents run: attempts do not overlap, tasks are not rerun without cause, and requests take
//! effect.
//!
//! An *execution* is one run of a task's command. An *interruption* is a stop of the batch by Ctrl-C or a full local
//! disk.

use std::time::Duration;

use titan_manager::TaskLifecycle;
use titan_platform::sync::lock;
use titan_proto::command::AttemptLimits;
use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};
use titan_random::SeededRng;
use tokio::time::Instant;
use tracing::info;

use super::{Oracle, OracleHistory};
use crate::outcome::OracleRule;
use crate::pipeline;
use crate::project::output_path;
use crate::scenario::{JobKind, MachineId, StartBarrier};

/// Time within which an acknowledged cancellation must stop all tasks in the absence of faults.
const CANCEL_GRACE_PERIOD: Duration = Duration::from_millis(1_500);

/// The index of an agent process, in the order in which agents started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AgentId(usize);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AgentExitCause {
    /// A fault killed the agent or its host.
    Killed,
    LeaseExpired,
    /// The agent received a termination signal.
    Terminated,
    /// A manager shut the agent down after its host had been unreachable for longer than `unhealthy_after`.
    ShutDownAfterPartition,
    /// A manager shut the agent down for any other reason.
    ShutDown,
}

/// How a command exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CommandExit {
    Success,
    Failure,
    /// The command was killed for exceeding its memory limit.
    OutOfMemory,
    /// The command was cancelled, or its agent exited.
    Stopped,
}

/// The start of a command on an agent.
#[derive(Debug, Clone)]
pub(crate) struct CommandStart {
    pub(crate) agent: AgentId,
    pub(crate) attempt: AttemptId,
    pub(crate) task: TaskId,
    /// The command's first argument, which changes with each service update.
    pub(crate) version: u32,
    /// The command's second argument: the task's parameter value.
    pub(crate) value: String,
    /// Time at which the manager that started the command first connected to this agent.
    pub(crate) session_opened_at: Instant,
    pub(crate) limits: Option<AttemptLimits>,
}

impl CommandStart {
    pub(super) fn memory_bytes(&self) -> u64 {
        self.limits.map_or(0, |limits| limits.memory_bytes)
    }
}

/// The behavior of one execution of a command.
///
/// Each execution writes different bytes, so the oracle can detect output that mixes several attempts.
#[derive(Clone)]
pub(crate) struct CommandBehavior {
    /// How the command exits unless it is stopped.
    pub(crate) exit: CommandExit,
    /// The bytes that the command writes to stdout.
    pub(crate) output: Vec<u8>,
    /// The path and content of the file that the command writes if it succeeds.
    pub(crate) output_file: Option<(String, Vec<u8>)>,
}

pub(super) struct AgentRecord {
    machine: MachineId,
    has_had_session: bool,
    exit_cause: Option<AgentExitCause>,
    /// Whether the agent has received a termination signal.
    is_draining: bool,
}

pub(super) struct ExecutionRecord {
    pub(super) start: CommandStart,
    pub(super) behavior: CommandBehavior,
    pub(super) started_at: Instant,
    pub(super) exited_at: Option<Instant>,
    /// How the command exited. `None` while it is running.
    pub(super) exit: Option<CommandExit>,
    /// True if a manager has instructed the agent to discard the attempt, normally because it has recorded the outcome.
    is_discarded: bool,
    /// Time at which the agent received the manager's acknowledgment of the outcome.
    pub(super) acked_at: Option<Instant>,
    /// The epoch of the manager that first acknowledged the outcome.
    acked_by: Option<Epoch>,
}

impl Oracle {
    pub(crate) fn record_agent_start(&self, machine: MachineId) -> AgentId {
        let agents = &mut lock(&self.history).agents;
        agents.push(AgentRecord { machine, has_had_session: false, exit_cause: None, is_draining: false });
        AgentId(agents.len() - 1)
    }

    pub(crate) fn record_session_start(&self, agent: AgentId, epoch: Epoch) {
        let mut history = lock(&self.history);
        history.agents[agent.0].has_had_session = true;
        history.max_epoch = history.max_epoch.max(epoch);
    }

    pub(crate) fn record_drain(&self, agent: AgentId) {
        lock(&self.history).agents[agent.0].is_draining = true;
    }

    /// Returns the machine of a running agent that has had a session.
    pub(crate) fn find_agent_with_session(&self) -> Option<MachineId> {
        lock(&self.history)
            .agents
            .iter()
            .find(|agent| agent.has_had_session && agent.exit_cause.is_none())
            .map(|agent| agent.machine)
    }

    /// Returns true if faults have ended three agents on one host, after which Titan may give up on that host.
    pub(crate) fn has_flapping_host(&self) -> bool {
        let history = lock(&self.history);
        let is_fault = |cause| matches!(cause, Some(AgentExitCause::Killed | AgentExitCause::Terminated));
        let machines = || history.agents.iter().filter(|agent| is_fault(agent.exit_cause)).map(|agent| agent.machine);
        machines().any(|machine| machines().filter(|other| *other == machine).count() >= 3)
    }

    /// Records an agent's exit, which stops its running commands. Checks that no lease expires without a fault.
    pub(crate) fn record_agent_exit(&self, agent: AgentId, exit_cause: AgentExitCause) {
        let mut history = lock(&self.history);
        let machine = history.agents[agent.0].machine;
        info!(?machine, ?exit_cause, "agent exited");
        history.agents[agent.0].exit_cause = Some(exit_cause);
        let mut executions =
            history.executions.values_mut().filter(|execution| execution.start.agent == agent).peekable();
        let has_run_tasks = executions.peek().is_some();
        for execution in executions {
            execution.exit = execution.exit.or(Some(CommandExit::Stopped));
        }
        if exit_cause == AgentExitCause::LeaseExpired {
            self.count_event("agent: lease expired");
            if has_run_tasks && history.disrupted_until.is_none() {
                self.fail(
                    OracleRule::Leftover,
                    format!("the agent on {machine:?} was abandoned although nothing failed"),
                );
            }
        }
    }

    /// Checks and records the start of a command, and returns how the command must behave.
    pub(crate) fn on_command_start(&self, start: &CommandStart) -> CommandBehavior {
        let CommandStart { attempt, task, version, .. } = *start;
        info!(%task, %attempt, version, "task started");
        let mut history = lock(&self.history);
        if let Err((rule, reason)) = self.check_start(&history, start) {
            self.fail(rule, format!("task {task} started as attempt {attempt}, but {reason}"));
        }
        self.count_event(if history.executions_of(task).next().is_some() {
            "task: restarted"
        } else {
            "task: started"
        });
        self.count_fan_out_events(&mut history, task);
        self.check_delays(&history, task);
        self.check_limits(&history, start);
        self.record_progress();
        let mut behavior = self.next_behavior(&history, task);
        if self.scenario.task_plan(task).memory_bytes > start.memory_bytes() {
            behavior.exit = CommandExit::OutOfMemory;
        }
        if self.scenario.bad_host == Some(history.machine_of(start))
            && self.scenario.job_plan(task).kind != JobKind::Service
        {
            self.count_event("task: failed on a bad host");
            behavior.exit = CommandExit::Failure;
        }
        let execution = ExecutionRecord {
            start: start.clone(),
            behavior: behavior.clone(),
            started_at: Instant::now(),
            exited_at: None,
            exit: None,
            is_discarded: false,
            acked_at: None,
            acked_by: None,
        };
        history.executions.insert(attempt, execution);
        behavior
    }

    /// Generates the behavior of a task's next execution.
    ///
    /// It depends on the earlier executions rather than on the attempt ID, which differs between managers.
    fn next_behavior(&self, history: &OracleHistory, task: TaskId) -> CommandBehavior {
        let plan = self.scenario.task_plan(task);
        let execution_count = history.executions_of(task).count() as u64;
        let mut rng = SeededRng::new((u64::from(task.job.0) << 48) | (u64::from(task.index) << 32) | execution_count);
        CommandBehavior {
            exit: if history.failure_count(task) < plan.failure_count {
                CommandExit::Failure
            } else {
                CommandExit::Success
            },
            output: rng.bytes(plan.output_bytes),
            output_file: self.scenario.job_plan(task).files.has_output_file().then(|| {
                let listing = pipeline::listing(&self.scenario, task, execution_count);
                (output_path(task), listing.unwrap_or_else(|| rng.bytes(plan.file_bytes)))
            }),
        }
    }

    /// Returns the violated rule and the reason if the command was not allowed to start.
    fn check_start(&self, history: &OracleHistory, start: &CommandStart) -> Result<(), (OracleRule, String)> {
        let job = self.scenario.job_plan(start.task);
        if history.executions.contains_key(&start.attempt) {
            return Err((OracleRule::Rerun, "that attempt has run before".to_owned()));
        }
        if !job.source.is_chunked() && !self.has_valid_value(history, start) {
            return Err((OracleRule::Output, format!("it has the value '{}'", start.value)));
        }
        if let Some(acked_at) = history.cancel_acked_at
            && (start.session_opened_at > acked_at || history.is_cancel_overdue())
        {
            return Err((OracleRule::Cancel, format!("a cancel was acknowledged {:?} ago", acked_at.elapsed())));
        }
        if job.kind != JobKind::Service
            && let Some(hold) = history.violated_hold(start, history.machine_of(start))
        {
            return Err((OracleRule::Control, format!("{hold:?} was acknowledged")));
        }
        if let Some(unfinished_task) = self.predecessors(start.task).find(|task| !history.has_succeeded(*task)) {
            return Err((OracleRule::Dependency, format!("task {unfinished_task} has not succeeded")));
        }
        let may_overlap = job.kind == JobKind::Idempotent || (job.kind == JobKind::Service && job.tasks.len() > 1);
        if !may_overlap
            && let Some(running_execution) = history
                .executions_of(start.task)
                .find(|execution| execution.exit.is_none() && !history.is_on_host_wrongly_declared_dead(execution))
        {
            return Err((OracleRule::Overlap, format!("attempt {} is still running", running_execution.start.attempt)));
        }
        // Look for an earlier execution that makes this rerun illegal. An execution whose outcome was lost never makes
        // a rerun illegal.
        let executions_not_lost = history.executions_of(start.task).filter(|execution| {
            !history.is_outcome_lost(execution) && !history.was_outcome_found_too_late(execution, start)
        });
        let conflicting_execution = match job.kind {
            JobKind::SideEffects => {
                // Each failure consumes one retry. Each retry request grants another `retries + 1` attempts.
                let retry_budget = job.retries + history.controls.retry_request_count * (job.retries + 1);
                let needed_more_memory = |execution: &ExecutionRecord| {
                    execution.exit == Some(CommandExit::OutOfMemory)
                        && execution.start.memory_bytes() < start.memory_bytes()
                };
                executions_not_lost
                    .filter(|execution| !needed_more_memory(execution))
                    .enumerate()
                    .find(|(index, execution)| {
                        execution.exit != Some(CommandExit::Failure) || *index >= retry_budget as usize
                    })
                    .map(|(_, execution)| execution)
            }
            // Titan may rerun these tasks speculatively, or as soon as their host stops responding.
            JobKind::Idempotent => None,
            JobKind::Service if may_overlap && history.disrupted_until.is_some() => None,
            // A replica may restart only if it was updated, lost, moved or stopped early.
            JobKind::Service => {
                let previous = history.executions_of(start.task).last();
                // A drain, or a detach that excludes the host, moves a replica by stopping it gracefully and starting
                // it elsewhere.
                let was_moved = |previous: &ExecutionRecord| {
                    let is_drained = history.controls.may_be_drained(history.machine_of(&previous.start));
                    (history.is_detach_requested || is_drained) && previous.exit == Some(CommandExit::Success)
                };
                previous
                    .filter(|previous| {
                        previous.start.version == start.version
                            && !history.is_outcome_lost(previous)
                            && !history.has_agent_exited_on_its_own(previous)
                            && !was_moved(previous)
                    })
                    .filter(|previous| !self.was_stopped_early(history, previous))
            }
        };
        conflicting_execution.map_or(Ok(()), |ExecutionRecord { start, exit, .. }| {
            let machine = history.agents[start.agent.0].machine;
            Err((OracleRule::Rerun, format!("attempt {} on {machine:?} ({exit:?}) was not lost", start.attempt)))
        })
    }

    /// Returns true if `replica` was stopped before all tasks had run, because the disk of the project directory was
    /// full.
    ///
    /// This case is separate from `is_outcome_lost`: unlike other interruptions, it lets running tasks finish, so it
    /// does not justify rerunning them.
    fn was_stopped_early(&self, history: &OracleHistory, replica: &ExecutionRecord) -> bool {
        let is_unfinished = |task: TaskId| {
            let is_service = self.scenario.job_plan(task).kind == JobKind::Service;
            let is_cancelled =
                history.deliveries.get(&task).is_some_and(|delivery| delivery.state == TaskLifecycle::Cancelled);
            let has_no_result = history
                .executions_of(task)
                .all(|execution| execution.exit != Some(CommandExit::Success) || history.is_outcome_lost(execution));
            !is_service && is_cancelled && has_no_result
        };
        let was_disk_full =
            history.project_disk_filled_at.is_some_and(|filled_at| Some(filled_at) <= replica.exited_at);
        let was_interrupted_later =
            history.interruptions.last().is_some_and(|interruption| Some(interruption.started_at) >= replica.exited_at);
        replica.exit == Some(CommandExit::Success)
            && was_disk_full
            && was_interrupted_later
            && self.tasks().any(is_unfinished)
    }

    /// Records the exit of a command, and checks that it did not keep running for too long after a cancellation.
    pub(crate) fn on_command_exit(&self, attempt: AttemptId, exit: CommandExit) {
        let mut history = lock(&self.history);
        let is_cancel_overdue = history.is_cancel_overdue();
        let execution = history.executions.get_mut(&attempt).expect("only started commands exit");
        let task = execution.start.task;
        info!(%task, %attempt, ?exit, "task exited");
        execution.exit = Some(exit);
        execution.exited_at = Some(Instant::now());
        self.record_progress();
        if is_cancel_overdue {
            self.fail(OracleRule::Cancel, format!("task {task} kept running after a cancel was acknowledged"));
        }
    }

    pub(crate) fn record_outcome_ack(&self, attempt: AttemptId, manager_epoch: Epoch) {
        if let Some(execution) = lock(&self.history).executions.get_mut(&attempt) {
            execution.acked_at.get_or_insert_with(Instant::now);
            execution.acked_by.get_or_insert(manager_epoch);
        }
    }

    pub(crate) fn record_discard(&self, attempt: AttemptId) {
        if let Some(execution) = lock(&self.history).executions.get_mut(&attempt) {
            execution.is_discarded = true;
        }
    }

    pub(crate) fn is_barrier_open(&self, barrier: StartBarrier) -> bool {
        let history = lock(&self.history);
        match barrier {
            StartBarrier::AttemptsStarted(count) => history.executions.len() >= count,
            StartBarrier::OutcomeRecorded(task) => history.executions_of(task).any(|execution| execution.is_discarded),
            StartBarrier::NeverOpens => false,
        }
    }

    /// Returns a service replica that is missing, runs more than once, or runs an outdated version.
    pub(crate) fn find_incorrect_replica(&self) -> Option<TaskId> {
        let history = lock(&self.history);
        let is_current_version =
            |version| version == history.acknowledged_version || history.pending_versions.contains(&version);
        self.tasks().find(|task| {
            let running_executions: Vec<_> =
                history.executions_of(*task).filter(|execution| execution.exit.is_none()).collect();
            !matches!(running_executions[..], [execution] if is_current_version(execution.start.version))
        })
    }

    pub(super) fn tasks(&self) -> impl Iterator<Item = TaskId> {
        (0..self.scenario.jobs.len()).flat_map(|job_index| self.tasks_of(job_index))
    }

    /// Returns the tasks that must succeed before `task` starts. An empty job stands for the job that it depends on.
    pub(super) fn predecessors(&self, task: TaskId) -> impl Iterator<Item = TaskId> {
        let jobs = &self.scenario.jobs;
        std::iter::successors(self.scenario.job_plan(task).dependency, |job_index| jobs[*job_index].dependency)
            .find(|job_index| !jobs[*job_index].tasks.is_empty())
            .filter(|job_index| jobs[*job_index].kind != JobKind::Service)
            .into_iter()
            .flat_map(|job_index| self.tasks_of(job_index))
            .filter(move |upstream| self.scenario.waits_for(task, *upstream))
    }

    pub(super) fn tasks_of(&self, job_index: usize) -> impl Iterator<Item = TaskId> + use<> {
        (0..self.scenario.jobs[job_index].tasks.len() as u32)
            .map(move |index| TaskId { job: JobId(job_index as u32), index })
    }
}

impl OracleHistory {
    pub(super) fn failure_count(&self, task: TaskId) -> u32 {
        self.executions_of(task).filter(|execution| execution.exit == Some(CommandExit::Failure)).count() as u32
    }

    /// Returns true if the outcome of `execution` was lost with its agent or discarded by an interruption, which
    /// justifies a rerun.
    pub(super) fn is_outcome_lost(&self, execution: &ExecutionRecord) -> bool {
        let ExecutionRecord { start, acked_at, exit, .. } = execution;
        let was_stopped = *exit == Some(CommandExit::Stopped);
        let agent = &self.agents[start.agent.0];
        if was_stopped && (agent.is_draining || agent.exit_cause == Some(AgentExitCause::LeaseExpired)) {
            return true;
        }
        let is_interrupted = self.interruptions.iter().any(|interruption| {
            start.attempt.epoch <= interruption.epoch
                && acked_at.is_none_or(|acked_at| acked_at >= interruption.started_at)
        });
        (self.has_agent_failed(execution) && acked_at.is_none())
            || is_interrupted
            || self.is_on_host_wrongly_declared_dead(execution)
    }

    /// Returns true if the outcome of `execution` was lost to the manager that assigned `rerun`, and only a later one
    /// has found it. That manager cannot recall a rerun that is queued on a host which it has not reached yet.
    fn was_outcome_found_too_late(&self, execution: &ExecutionRecord, rerun: &CommandStart) -> bool {
        self.has_agent_failed(execution) && execution.acked_by.is_some_and(|epoch| epoch > rerun.attempt.epoch)
    }

    /// Returns true if a manager may have given up on the agent of an execution.
    fn has_agent_failed(&self, ExecutionRecord { start, .. }: &ExecutionRecord) -> bool {
        // An agent stores the results of finished commands. A manager waits a lease for them, and then reruns the
        // commands only if it can reach another host.
        let may_be_out_of_reach = self.partition_time >= self.lease;
        match self.agents[start.agent.0].exit_cause {
            Some(AgentExitCause::Killed) => true,
            Some(AgentExitCause::LeaseExpired | AgentExitCause::Terminated) => {
                may_be_out_of_reach || self.is_detach_requested && !self.partition_time.is_zero()
            }
            // A detach excludes an unreachable host without waiting for its lease to expire.
            Some(AgentExitCause::ShutDownAfterPartition) => self.is_detach_requested,
            Some(AgentExitCause::ShutDown) | None => false,
        }
    }

    /// Returns true if the agent of an execution has exited without a manager's request.
    fn has_agent_exited_on_its_own(&self, ExecutionRecord { start, .. }: &ExecutionRecord) -> bool {
        matches!(self.agents[start.agent.0].exit_cause, Some(AgentExitCause::LeaseExpired | AgentExitCause::Terminated))
    }

    fn is_on_host_wrongly_declared_dead(&self, ExecutionRecord { start, .. }: &ExecutionRecord) -> bool {
        self.controls.is_wrongly_declared_dead(self.machine_of(start), start.agent.0)
    }

    fn machine_of(&self, start: &CommandStart) -> MachineId {
        self.agents[start.agent.0].machine
    }

    /// Returns true if a cancellation of the batch was acknowledged, and its grace period has passed without faults.
    fn is_cancel_overdue(&self) -> bool {
        self.cancel_acked_at
            .is_some_and(|acked_at| acked_at.elapsed() > CANCEL_GRACE_PERIOD && self.is_stable_since(acked_at))
    }
}
