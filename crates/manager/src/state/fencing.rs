//! Prevents a task from starting while an earlier attempt may still be running, or while its previous result may still
//! be in use.
//!
//! Tasks that may be running on a disconnected agent are placed in a *hold* ([`TaskHold`]), which lasts until the
//! agent's state is known or the hold expires.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use titan_proto::id::{AttemptId, TaskId};
use titan_proto::time::Timestamp;

use crate::config::ManagerConfig;
use crate::effect::{ManagerEffect, ManagerReport};
use crate::event::{HostId, WorkerId};

/// Extra time to wait after an agent's lease has expired.
///
/// The margin covers the delivery delay of the agent's last message, from which the lease is measured. It also covers
/// the agent's periodic lease check, and the 10 s within which it stops its tasks.
pub const LEASE_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// Delay before a resumed batch reports a hold to the user. Shorter holds are not reported.
const HOLD_REPORT_DELAY: Duration = Duration::from_secs(10);

/// The agent that a hold is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AwaitedAgent {
    /// An agent whose session with this manager was lost.
    Lost(WorkerId),
    /// Any agent that a previous manager left on this host.
    Orphaned(HostId),
    /// The agent on this host, which is probably still running attempts of a previous manager. These attempts may
    /// overlap with new ones, so the hold does not wait for a lease. It only gives the agent time to reconnect.
    Reconnecting(HostId),
}

/// A set of tasks that must not start while a disconnected agent may be running them.
#[derive(Debug)]
pub(crate) struct TaskHold {
    /// The agent's host.
    pub(crate) host: HostId,
    pub(crate) expires_at: Timestamp,
    pub(crate) tasks: BTreeSet<TaskId>,
    /// When to report the hold, or `None` if no report is pending. A resumed batch delays the report, because most
    /// hosts reconnect within moments.
    report_at: Option<Timestamp>,
}

/// Tracks the reasons why tasks must not start. A task is fenced until all of its reasons are removed.
///
/// Invariant: every hold has at least one task.
#[derive(Debug, Default)]
pub(crate) struct Fencing {
    holds: BTreeMap<AwaitedAgent, TaskHold>,
    /// Attempts that are being stopped and must not overlap with a new attempt of their task.
    stopping_attempts: BTreeSet<(TaskId, AttemptId)>,
    /// Tasks that were reopened for a retry, and whose previous result has not been dropped yet.
    reopening_tasks: BTreeSet<TaskId>,
    /// Tasks that FAILED while an attempt may have been running on a lost host, with the expiry time of that host's
    /// lease.
    failed_under_lease: BTreeMap<TaskId, (HostId, Timestamp)>,
}

impl Fencing {
    /// Holds tasks until an agent's lease expires. SCHEDULED tasks must be held too, because they may have started
    /// without the manager's knowledge. Returns a report for the user if one is due immediately.
    pub(crate) fn hold(
        &mut self,
        agent: AwaitedAgent,
        host: HostId,
        tasks: BTreeSet<TaskId>,
        remaining_lease: Duration,
        config: &ManagerConfig,
        now: Timestamp,
    ) -> Option<ManagerEffect> {
        if tasks.is_empty() {
            return None;
        }
        let (duration, report_at) = match agent {
            AwaitedAgent::Lost(_) => (remaining_lease + LEASE_GRACE_PERIOD, None),
            AwaitedAgent::Orphaned(_) => {
                (remaining_lease + LEASE_GRACE_PERIOD + config.leader_overlap, Some(now + HOLD_REPORT_DELAY))
            }
            AwaitedAgent::Reconnecting(_) => (config.unhealthy_after.max(remaining_lease), None),
        };
        let report = ManagerEffect::Report(ManagerReport::TasksHeld {
            host,
            task_count: tasks.len() as u32,
            max_delay: duration,
        });
        let hold = self.holds.entry(agent).or_insert_with(|| TaskHold {
            host,
            expires_at: now,
            tasks: BTreeSet::new(),
            report_at,
        });
        hold.expires_at = hold.expires_at.max(now + duration);
        hold.tasks.extend(tasks);
        matches!(agent, AwaitedAgent::Lost(_)).then_some(report)
    }

    /// Reports the holds whose report delay has elapsed.
    pub(crate) fn report_holds(&mut self, now: Timestamp, effects: &mut Vec<ManagerEffect>) {
        for hold in self.holds.values_mut().filter(|hold| hold.report_at.is_some_and(|report_at| report_at <= now)) {
            hold.report_at = None;
            let task_count = hold.tasks.len() as u32;
            effects.push(ManagerEffect::Report(ManagerReport::TasksHeld {
                host: hold.host,
                task_count,
                max_delay: hold.expires_at.since(now),
            }));
        }
    }

    /// Extends all holds by a time in which this process could not reach their hosts.
    pub(crate) fn discount_suspension(&mut self, duration: Duration) {
        for hold in self.holds.values_mut() {
            hold.expires_at = hold.expires_at + duration;
        }
    }

    pub(crate) fn holds(&self) -> impl Iterator<Item = &TaskHold> {
        self.holds.values()
    }

    pub(crate) fn held_tasks(&self, agent: AwaitedAgent) -> impl Iterator<Item = TaskId> {
        self.holds.get(&agent).into_iter().flat_map(|hold| hold.tasks.iter().copied())
    }

    pub(crate) fn has_holds(&self) -> bool {
        !self.holds.is_empty()
    }

    /// Returns the holds that wait for a lease and have been reported.
    pub(crate) fn reported_lease_holds(&self) -> impl Iterator<Item = &TaskHold> {
        let lease_holds = self.holds.iter().filter(|(agent, _)| !matches!(agent, AwaitedAgent::Reconnecting(_)));
        lease_holds.map(|(_, hold)| hold).filter(|hold| hold.report_at.is_none())
    }

    pub(crate) fn awaited_agents_where(&self, predicate: impl Fn(&TaskHold) -> bool) -> Vec<AwaitedAgent> {
        self.holds.iter().filter(|(_, hold)| predicate(hold)).map(|(agent, _)| *agent).collect()
    }

    /// Removes a hold and returns its tasks, which may still be fenced for other reasons.
    pub(crate) fn release_hold(&mut self, agent: AwaitedAgent) -> Option<BTreeSet<TaskId>> {
        self.holds.remove(&agent).map(|hold| hold.tasks)
    }

    /// Removes all reasons why a task is fenced.
    pub(crate) fn release_task(&mut self, task: TaskId) {
        self.holds.retain(|_, hold| {
            hold.tasks.remove(&task);
            !hold.tasks.is_empty()
        });
        self.reopening_tasks.remove(&task);
        self.stopping_attempts.retain(|(other_task, _)| *other_task != task);
    }

    pub(crate) fn add_stopping_attempt(&mut self, task: TaskId, attempt: AttemptId) {
        self.stopping_attempts.insert((task, attempt));
    }

    /// Returns true if the task was waiting for this attempt.
    pub(crate) fn remove_stopping_attempt(&mut self, task: TaskId, attempt: AttemptId) -> bool {
        self.stopping_attempts.remove(&(task, attempt))
    }

    /// Records that a FAILED task may still be running on a lost host, in case the user retries it.
    pub(crate) fn record_failed_under_lease(&mut self, task: TaskId, host: HostId, lease_expires_at: Timestamp) {
        self.failed_under_lease.insert(task, (host, lease_expires_at));
    }

    pub(crate) fn clear_failed_under_lease(&mut self, host: HostId) {
        self.failed_under_lease.retain(|_, (other_host, _)| *other_host != host);
    }

    /// Fences a reopened task until its previous result has been dropped and any lease has expired.
    pub(crate) fn start_reopening(&mut self, task: TaskId, config: &ManagerConfig, now: Timestamp) {
        self.reopening_tasks.insert(task);
        if let Some((host, lease_expires_at)) = self.failed_under_lease.remove(&task) {
            self.hold(
                AwaitedAgent::Orphaned(host),
                host,
                BTreeSet::from([task]),
                lease_expires_at.since(now),
                config,
                now,
            );
        }
    }

    /// Records that a reopened task's previous result was dropped. Returns true if the task was waiting for that.
    pub(crate) fn finish_reopening(&mut self, task: TaskId) -> bool {
        self.reopening_tasks.remove(&task)
    }

    /// Returns true if any task is waiting for its previous result to be dropped.
    pub(crate) fn is_reopening(&self) -> bool {
        !self.reopening_tasks.is_empty()
    }

    /// Returns the tasks that are waiting for an attempt to stop, or for their previous result to be dropped.
    pub(crate) fn stopping_or_reopening(&self) -> impl Iterator<Item = TaskId> {
        self.stopping_attempts.iter().map(|(task, _)| *task).chain(self.reopening_tasks.iter().copied())
    }

    /// Returns true if a task is in a hold.
    pub(crate) fn waits_for_agent(&self, task: TaskId) -> bool {
        self.holds().any(|hold| hold.tasks.contains(&task))
    }

    pub(crate) fn is_fenced(&self, task: TaskId) -> bool {
        self.reopening_tasks.contains(&task)
            || self.waits_for_agent(task)
            || self.stopping_attempts.iter().any(|(other_task, _)| *other_task == task)
    }
}
