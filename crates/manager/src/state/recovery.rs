//! The state that earlier managers have logged, and what is known about their attempts.

use std::ops::Range;

use titan_collections::{SortedMap, SortedSet};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_proto::time::Timestamp;

use crate::effect::{End, TaskEnd};
use crate::event::HostId;
use crate::journal::Past;
use crate::journal::past::PastTask;
use crate::journal::past::schedule::PastSchedule;

/// What the previous manager has left behind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Predecessor {
    /// The batch is new.
    #[default]
    None,
    LeftLog,
    /// It has left a log, and its agents may be running.
    LeftAgents,
}

/// The logged state that has not been restored yet, and the progress of adoption. Each piece is removed when it is
/// restored, so it applies once. A host is awaited only if the previous manager left its agents running.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    predecessor: Predecessor,
    tasks: SortedMap<TaskId, PastTask>,
    superseded: SortedMap<TaskId, TaskEnd>,
    schedule: PastSchedule,
    /// The attempts that may be running, oldest first, of tasks that their job does not have yet.
    logged: SortedMap<TaskId, Vec<(AttemptId, HostId)>>,
    /// Hosts that may be running any task, because the log may lack starts.
    uncertain: SortedSet<HostId>,
    /// Attempts whose outcomes are in the log, although they did not finish their tasks.
    counted: SortedSet<AttemptId>,
    /// Hosts whose agents are expected, and have not reported yet.
    unreported: SortedSet<HostId>,
    /// Set during the adoption phase: when the remaining hosts count as unresponsive.
    deadline: Option<Timestamp>,
}

impl Recovery {
    pub(crate) fn new(past: Past, follows: bool) -> Self {
        let Past { tasks, superseded, .. } = past;
        let mut recovery = Self { predecessor: Predecessor::LeftLog, tasks, superseded, ..Self::default() };
        // A follower schedules nothing.
        if follows {
            return recovery;
        }
        if past.may_have_agents && past.previous_end.is_none_or(|end| end == End::NoWorkers) {
            recovery.predecessor = Predecessor::LeftAgents;
        }
        for (attempt, (task, host)) in past.given {
            recovery.expect_attempt(task, attempt, host);
        }
        let hosts = (0..past.hosts.len() as u32).map(HostId);
        let uncertain = hosts.filter(|host| past.may_lack && !past.controls.down.contains(host)).collect();
        Self { schedule: past.schedule, uncertain, counted: past.noted, ..recovery }
    }

    pub(crate) fn is_resumed(&self) -> bool {
        self.predecessor != Predecessor::None
    }

    /// Returns the logged scheduling state, from which each part takes its own. Another machine's clock may be ahead, which
    /// must not lengthen a wait, so a part limits each logged time to the current one.
    pub(crate) fn schedule(&mut self) -> &mut PastSchedule {
        &mut self.schedule
    }

    /// Returns true if tasks that are still to be submitted may have a past, or may be running.
    pub(crate) fn expects_tasks(&self) -> bool {
        !self.tasks.is_empty() || !self.logged.is_empty() || !self.uncertain.is_empty()
    }

    pub(crate) fn take_tasks(&mut self, tasks: Range<TaskId>) -> Vec<(TaskId, PastTask)> {
        self.tasks.extract(tasks, |_, _| true)
    }

    pub(crate) fn take_superseded(&mut self, task: TaskId) -> Option<TaskEnd> {
        self.superseded.remove(&task)
    }

    pub(crate) fn take_attempts(&mut self, tasks: Range<TaskId>) -> Vec<(TaskId, Vec<(AttemptId, HostId)>)> {
        self.logged.extract(tasks, |_, _| true)
    }

    /// Notes an attempt that may still be running when its job gets the task.
    pub(crate) fn expect_attempt(&mut self, task: TaskId, attempt: AttemptId, host: HostId) {
        self.logged.entry(task).or_default().push((attempt, host));
    }

    /// Returns the replicas with a logged attempt from before the latest change of their service.
    pub(crate) fn outdated_replicas(&self, job: JobId) -> SortedSet<TaskId> {
        let last = self.schedule.services.get(&job).and_then(|service| service.update.last_before_change);
        let of_job = self.logged.range(TaskId { job, index: 0 }..=TaskId { job, index: u32::MAX });
        let started = of_job.filter(|(_, attempts)| attempts.iter().any(|(attempt, _)| Some(*attempt) <= last));
        started.map(|(task, _)| *task).collect()
    }

    pub(crate) fn uncertain_hosts(&self) -> &SortedSet<HostId> {
        &self.uncertain
    }

    pub(crate) fn has_counted(&self, attempt: AttemptId) -> bool {
        self.counted.contains(&attempt)
    }

    /// Expects a report from a host that is being connected.
    pub(crate) fn expect_host(&mut self, host: HostId) {
        self.unreported.extend((self.predecessor == Predecessor::LeftAgents).then_some(host));
    }

    pub(crate) fn stop_awaiting(&mut self, host: HostId) {
        self.unreported.remove(&host);
    }

    pub(crate) fn awaits(&self, host: HostId) -> bool {
        self.unreported.contains(&host)
    }

    /// Expects no more reports, so that the held tasks can be cancelled.
    pub(crate) fn give_up(&mut self) {
        self.unreported.clear();
    }

    /// Forgets what the log says about a host, because what runs there is known.
    pub(crate) fn forget_host(&mut self, host: HostId) {
        self.uncertain.remove(&host);
        self.logged.retain(|_, attempts| {
            attempts.retain(|(_, other)| *other != host);
            !attempts.is_empty()
        });
    }

    pub(crate) fn start_adoption(&mut self, deadline: Timestamp) {
        self.deadline = (self.predecessor == Predecessor::LeftAgents).then_some(deadline);
    }

    /// Returns true until all awaited tasks are adopted, and the outcomes that their agents had kept have counted.
    pub(crate) fn is_adopting(&self) -> bool {
        self.deadline.is_some()
    }

    /// Ends the adoption phase if it is complete or has timed out, and returns true if so.
    pub(crate) fn finish_adoption(&mut self, is_complete: bool, now: Timestamp) -> bool {
        self.deadline.take_if(|deadline| is_complete || now >= *deadline).is_some()
    }
}
