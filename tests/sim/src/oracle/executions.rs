//! Rules about what runs on the agents: no overlap, no needless rerun, and requests take effect.

use std::time::Duration;

use titan_manager::Lifecycle;
use titan_platform::sync::lock;
use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};
use titan_random::Random;
use tokio::time::Instant;
use tracing::info;

use super::{History, Oracle};
use crate::outcome::Rule;
use crate::project::{output_path, value_of};
use crate::scenario::{Barrier, JobKind, MachineId};

/// Time in which an acknowledged cancel must stop all tasks if nothing fails.
const CANCEL_GRACE: Duration = Duration::from_millis(1_500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AgentId(usize);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AgentEnd {
    /// A fault killed the agent or its host.
    Killed,
    LeaseExpired,
    /// A manager made the agent exit after its host had been unreachable for longer than `unhealthy_after`.
    CutOff,
    /// A manager made the agent exit.
    Dismissed,
}

/// How a command exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    Success,
    Failure,
    Stopped,
}

/// The start of a command on an agent.
#[derive(Debug, Clone)]
pub(crate) struct Start {
    pub(crate) agent: AgentId,
    pub(crate) attempt: AttemptId,
    pub(crate) task: TaskId,
    /// The arguments of the command.
    pub(crate) version: u32,
    pub(crate) value: String,
    /// When the manager that started the command first connected to this agent.
    pub(crate) session_opened: Instant,
}

/// What one execution of a command does. The bytes differ between executions, so a mixture is detected.
#[derive(Clone)]
pub(crate) struct Behavior {
    /// How it exits unless it is stopped.
    pub(crate) exit: Exit,
    pub(crate) output: Vec<u8>,
    /// The path and the content of the file that it leaves if it succeeds.
    pub(crate) file: Option<(String, Vec<u8>)>,
}

pub(super) struct AgentRecord {
    machine: MachineId,
    has_session: bool,
    end: Option<AgentEnd>,
}

pub(super) struct Execution {
    pub(super) start: Start,
    pub(super) behavior: Behavior,
    pub(super) started: Instant,
    pub(super) exited: Option<Instant>,
    pub(super) exit: Option<Exit>,
    /// Whether a manager has told the agent to drop the attempt.
    is_dropped: bool,
    /// When the agent was told that the outcome is recorded.
    pub(super) acknowledged: Option<Instant>,
}

impl Oracle {
    pub(crate) fn agent_started(&self, machine: MachineId) -> AgentId {
        let agents = &mut lock(&self.history).agents;
        agents.push(AgentRecord { machine, has_session: false, end: None });
        AgentId(agents.len() - 1)
    }

    pub(crate) fn manager_connected(&self, agent: AgentId, epoch: Epoch) {
        let mut history = lock(&self.history);
        history.agents[agent.0].has_session = true;
        history.epoch = history.epoch.max(epoch);
    }

    /// Returns the machine of a running agent that has had a session.
    pub(crate) fn agent_in_session(&self) -> Option<MachineId> {
        lock(&self.history)
            .agents
            .iter()
            .find(|agent| agent.has_session && agent.end.is_none())
            .map(|agent| agent.machine)
    }

    pub(crate) fn agent_exited(&self, agent: AgentId, end: AgentEnd) {
        let mut history = lock(&self.history);
        let machine = history.agents[agent.0].machine;
        info!(?machine, ?end, "agent exited");
        history.agents[agent.0].end = Some(end);
        let mut executions = history.executions.values_mut().filter(|it| it.start.agent == agent).peekable();
        let has_worked = executions.peek().is_some();
        executions.for_each(|execution| execution.exit = execution.exit.or(Some(Exit::Stopped)));
        if end == AgentEnd::LeaseExpired {
            self.count("agent: lease expired");
            if has_worked && history.disturbed_until.is_none() {
                self.fail(Rule::Leftover, format!("the agent on {machine:?} was abandoned although nothing failed"));
            }
        }
    }

    /// Checks and records a start.
    pub(crate) fn task_started(&self, start: &Start) -> Behavior {
        let Start { attempt, task, version, .. } = *start;
        info!(%task, %attempt, version, "task started");
        let mut history = lock(&self.history);
        if let Err((rule, problem)) = self.check_start(&history, start) {
            self.fail(rule, format!("task {task} started as attempt {attempt}, but {problem}"));
        }
        self.count(if history.executions_of(task).next().is_some() { "task: restarted" } else { "task: started" });
        self.check_waits(&history, task);
        self.progressed();
        let behavior = self.next_behavior(&history, task);
        let execution = Execution {
            start: start.clone(),
            behavior: behavior.clone(),
            started: Instant::now(),
            exited: None,
            exit: None,
            is_dropped: false,
            acknowledged: None,
        };
        history.executions.insert(attempt, execution);
        behavior
    }

    /// The behavior depends on the earlier executions and not on the attempt's ID, which differs between managers.
    fn next_behavior(&self, history: &History, task: TaskId) -> Behavior {
        let plan = self.scenario.task(task);
        let earlier = history.executions_of(task).count() as u64;
        let mut random = Random::new((u64::from(task.job.0) << 48) | (u64::from(task.index) << 32) | earlier);
        Behavior {
            exit: if history.failures(task) < plan.failures { Exit::Failure } else { Exit::Success },
            output: random.bytes(plan.output_bytes),
            file: self
                .scenario
                .job(task)
                .files
                .has_output()
                .then(|| (output_path(task), random.bytes(plan.file_bytes))),
        }
    }

    fn check_start(&self, history: &History, start: &Start) -> Result<(), (Rule, String)> {
        let job = self.scenario.job(start.task);
        if history.executions.contains_key(&start.attempt) {
            return Err((Rule::Rerun, "that attempt has run before".to_owned()));
        }
        if !job.source.is_split() && start.value != value_of(start.task.index) {
            return Err((Rule::Output, format!("it has the value '{}'", start.value)));
        }
        if let Some(cancelled) = history.cancel_acknowledged
            && (start.session_opened > cancelled || history.is_cancel_overdue())
        {
            return Err((Rule::Cancel, format!("a cancel was acknowledged {:?} ago", cancelled.elapsed())));
        }
        if let Some(hold) =
            history.violated_hold(start, history.machine_of(start)).filter(|_| job.kind != JobKind::Service)
        {
            return Err((Rule::Control, format!("{hold:?} was acknowledged")));
        }
        let has_succeeded = |task| history.executions_of(task).any(|it| it.exit == Some(Exit::Success));
        if let Some(after) = job.after.filter(|after| self.scenario.jobs[*after].kind != JobKind::Service)
            && let Some(missing) = self.tasks_of(after).find(|task| !has_succeeded(*task))
        {
            return Err((Rule::Dependency, format!("task {missing} has not succeeded")));
        }
        let may_overlap = job.kind == JobKind::Idempotent || (job.kind == JobKind::Service && job.tasks.len() > 1);
        if !may_overlap
            && let Some(running) =
                history.executions_of(start.task).find(|it| it.exit.is_none() && !history.is_disowned(it))
        {
            return Err((Rule::Overlap, format!("attempt {} is still running", running.start.attempt)));
        }
        let mut unexcused = history.executions_of(start.task).filter(|earlier| !history.is_excused(earlier));
        let needless = match job.kind {
            JobKind::SideEffects => {
                let mut retries = 0..job.retries + history.controls.retries * (job.retries + 1);
                unexcused.find(|earlier| earlier.exit != Some(Exit::Failure) || retries.next().is_none())
            }
            // Titan may replace these as soon as a host is silent, or speculatively.
            JobKind::Idempotent => None,
            JobKind::Service if may_overlap && history.disturbed_until.is_some() => None,
            JobKind::Service => {
                let last = history.executions_of(start.task).last();
                // A detach moves replicas off the hosts that it leaves out, and so does a drain, by stopping them gracefully.
                let is_moved = |last: &Execution| {
                    let is_drained = history.controls.may_be_drained(history.machine_of(&last.start));
                    (history.is_detach_requested || is_drained) && last.exit == Some(Exit::Success)
                };
                last.filter(|last| last.start.version == start.version && !history.is_excused(last) && !is_moved(last))
                    .filter(|last| !self.was_stopped_early(history, last))
            }
        };
        needless.map_or(Ok(()), |Execution { start, exit, .. }| {
            let machine = history.agents[start.agent.0].machine;
            Err((Rule::Rerun, format!("attempt {} on {machine:?} ({exit:?}) was not lost", start.attempt)))
        })
    }

    /// True if a full project disk has interrupted the batch, which stopped this replica before all tasks had run. Unlike other
    /// interruptions, that one lets the running tasks finish, so it excuses none of them.
    fn was_stopped_early(&self, history: &History, replica: &Execution) -> bool {
        let is_unfinished = |task: TaskId| {
            self.scenario.job(task).kind != JobKind::Service
                && history.delivered.get(&task).is_some_and(|report| report.state == Lifecycle::Cancelled)
                && history.executions_of(task).all(|it| it.exit != Some(Exit::Success) || history.is_excused(it))
        };
        replica.exit == Some(Exit::Success)
            && history.project_disk_filled.is_some_and(|at| Some(at) <= replica.exited)
            && history.interruptions.last().is_some_and(|it| Some(it.since) >= replica.exited)
            && self.tasks().any(is_unfinished)
    }

    pub(crate) fn task_exited(&self, attempt: AttemptId, exit: Exit) {
        let mut history = lock(&self.history);
        let is_overdue = history.is_cancel_overdue();
        let execution = history.executions.get_mut(&attempt).expect("only started commands exit");
        let task = execution.start.task;
        info!(%task, %attempt, ?exit, "task exited");
        execution.exit = Some(exit);
        execution.exited = Some(Instant::now());
        self.progressed();
        if is_overdue {
            self.fail(Rule::Cancel, format!("task {task} kept running after a cancel was acknowledged"));
        }
    }

    pub(crate) fn acknowledged(&self, attempt: AttemptId) {
        if let Some(execution) = lock(&self.history).executions.get_mut(&attempt) {
            execution.acknowledged.get_or_insert_with(Instant::now);
        }
    }

    pub(crate) fn dropped(&self, attempt: AttemptId) {
        if let Some(execution) = lock(&self.history).executions.get_mut(&attempt) {
            execution.is_dropped = true;
        }
    }

    pub(crate) fn is_open(&self, barrier: Barrier) -> bool {
        let history = lock(&self.history);
        match barrier {
            Barrier::Started(tasks) => history.executions.len() >= tasks,
            Barrier::Recorded(task) => history.executions_of(task).any(|execution| execution.is_dropped),
            Barrier::Forever => false,
        }
    }

    /// Returns a replica that does not run exactly once, in the last acknowledged version.
    pub(crate) fn unsettled_replica(&self) -> Option<TaskId> {
        let history = lock(&self.history);
        let is_current =
            |version| version == history.acknowledged_version || history.pending_versions.contains(&version);
        self.tasks().find(|task| {
            let running: Vec<_> = history.executions_of(*task).filter(|it| it.exit.is_none()).collect();
            !matches!(running[..], [only] if is_current(only.start.version))
        })
    }

    pub(super) fn tasks(&self) -> impl Iterator<Item = TaskId> {
        (0..self.scenario.jobs.len()).flat_map(|job| self.tasks_of(job))
    }

    pub(super) fn tasks_of(&self, job: usize) -> impl Iterator<Item = TaskId> + use<> {
        (0..self.scenario.jobs[job].tasks.len() as u32).map(move |index| TaskId { job: JobId(job as u32), index })
    }
}

impl History {
    pub(super) fn failures(&self, task: TaskId) -> u32 {
        self.executions_of(task).filter(|execution| execution.exit == Some(Exit::Failure)).count() as u32
    }

    /// True if the outcome of an execution was lost with its agent, or dropped because the batch was interrupted.
    pub(super) fn is_excused(&self, execution: &Execution) -> bool {
        let Execution { start, acknowledged, .. } = execution;
        let has_failed = match self.agents[start.agent.0].end {
            Some(AgentEnd::Killed | AgentEnd::LeaseExpired) => true,
            // A detach does not wait for the lease of an unreachable host that it leaves out.
            Some(AgentEnd::CutOff) => self.is_detach_requested,
            Some(AgentEnd::Dismissed) | None => false,
        };
        let is_interrupted = self.interruptions.iter().any(|interruption| {
            start.attempt.epoch <= interruption.epoch && acknowledged.is_none_or(|at| at >= interruption.since)
        });
        (has_failed && acknowledged.is_none()) || is_interrupted || self.is_disowned(execution)
    }

    fn is_disowned(&self, Execution { start, .. }: &Execution) -> bool {
        self.controls.is_wrongly_declared_dead(self.machine_of(start), start.agent.0)
    }

    fn machine_of(&self, start: &Start) -> MachineId {
        self.agents[start.agent.0].machine
    }

    fn is_cancel_overdue(&self) -> bool {
        self.cancel_acknowledged.is_some_and(|at| at.elapsed() > CANCEL_GRACE && self.is_calm_since(at))
    }
}
