//! Keeps a task from starting while an earlier attempt may still be running, or its previous result may still be in use.

use std::time::Duration;

use titan_collections::{SortedMap, SortedSet};
use titan_proto::id::{AttemptId, TaskId};
use titan_proto::time::Timestamp;

use crate::config::Config;
use crate::effect::{Effect, Report};
use crate::event::{HostId, WorkerId};

/// Time that an agent may need beyond its lease, which begins when it has sent what its manager has heard last. The manager may have heard of
/// that a little later, the agent looks at its clock only now and then, and it ends what it runs within 10 s.
pub(crate) const BEYOND_LEASE: Duration = Duration::from_secs(10);
/// Time after which a resumed batch reports what it waits for. Shorter waits aren't reported.
const TOLD_AFTER: Duration = Duration::from_secs(10);

/// Agent whose end is waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Holder {
    /// An agent that was lost.
    Worker(WorkerId),
    /// Any agent that an earlier manager had on that host.
    Past(HostId),
    /// The agent on that host, which probably still runs tasks of an earlier manager. They may run twice, so this is not a wait for
    /// a lease: it only gives the agent time to reconnect.
    Reconnect(HostId),
}

/// Tasks that wait for the end of a lost agent.
#[derive(Debug)]
pub(crate) struct Hold {
    /// Host of that agent.
    pub(crate) host: HostId,
    pub(crate) until: Timestamp,
    pub(crate) tasks: SortedSet<TaskId>,
    /// Time at which the wait is reported; None: it has been. A resumed batch reports it later, because most hosts are
    /// there a moment after its beginning.
    told_at: Option<Timestamp>,
}

/// The reasons why tasks must not start. A task may have several, and is fenced until the last is gone. No hold is empty.
#[derive(Debug, Default)]
pub(crate) struct Fencing {
    holds: SortedMap<Holder, Hold>,
    /// Attempts that are being stopped, at tasks that may not run twice.
    leftovers: SortedSet<(TaskId, AttemptId)>,
    /// Tasks that had ended, and whose sink may still be using their previous result.
    reopening: SortedSet<TaskId>,
    /// Tasks that FAILED while an attempt on a lost host may have been running, with the end of that host's lease.
    unfenced: SortedMap<TaskId, (HostId, Timestamp)>,
}

impl Fencing {
    /// Keeps tasks back until the lease of an agent is over. This includes SCHEDULED tasks, which may have started unreported.
    pub(crate) fn hold(
        &mut self,
        holder: Holder,
        host: HostId,
        tasks: SortedSet<TaskId>,
        lease_left: Duration,
        config: &Config,
        now: Timestamp,
    ) -> Option<Effect> {
        if tasks.is_empty() {
            return None;
        }
        let (span, told_at) = match holder {
            Holder::Worker(_) => (lease_left + BEYOND_LEASE, None),
            Holder::Past(_) => (lease_left + BEYOND_LEASE + config.late_span, Some(now + TOLD_AFTER)),
            Holder::Reconnect(_) => (config.unhealthy_after, None),
        };
        let report = Effect::Report(Report::Held { host, tasks: tasks.len() as u32, span });
        let hold =
            self.holds.entry(holder).or_insert_with(|| Hold { host, until: now, tasks: SortedSet::new(), told_at });
        hold.until = hold.until.max(now + span);
        hold.tasks.extend(tasks);
        matches!(holder, Holder::Worker(_)).then_some(report)
    }

    /// Reports the holds that have lasted long enough.
    pub(crate) fn report_holds(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        for hold in self.holds.values_mut().filter(|hold| hold.told_at.is_some_and(|at| at <= now)) {
            hold.told_at = None;
            let tasks = hold.tasks.len() as u32;
            effects.push(Effect::Report(Report::Held { host: hold.host, tasks, span: hold.until.since(now) }));
        }
    }

    pub(crate) fn holds(&self) -> impl Iterator<Item = &Hold> {
        self.holds.values()
    }

    pub(crate) fn has_holds(&self) -> bool {
        !self.holds.is_empty()
    }

    /// Returns the holds that wait for a lease and have been reported.
    pub(crate) fn reported_leases(&self) -> impl Iterator<Item = &Hold> {
        let leases = self.holds.iter().filter(|(holder, _)| !matches!(holder, Holder::Reconnect(_)));
        leases.map(|(_, hold)| hold).filter(|hold| hold.told_at.is_none())
    }

    pub(crate) fn holders(&self, is_wanted: impl Fn(&Hold) -> bool) -> Vec<Holder> {
        self.holds.iter().filter(|(_, hold)| is_wanted(hold)).map(|(holder, _)| *holder).collect()
    }

    /// Removes a hold and returns its tasks, which may still be fenced for other reasons.
    pub(crate) fn release(&mut self, holder: Holder) -> Option<SortedSet<TaskId>> {
        self.holds.remove(&holder).map(|hold| hold.tasks)
    }

    /// Removes all reasons why a task is fenced.
    pub(crate) fn release_task(&mut self, task: TaskId) {
        self.holds.retain(|_, hold| {
            hold.tasks.remove(&task);
            !hold.tasks.is_empty()
        });
        self.reopening.remove(&task);
        self.leftovers.retain(|(of, _)| *of != task);
    }

    pub(crate) fn add_leftover(&mut self, task: TaskId, attempt: AttemptId) {
        self.leftovers.insert((task, attempt));
    }

    /// Returns true if the task was waiting for this attempt.
    pub(crate) fn remove_leftover(&mut self, task: TaskId, attempt: AttemptId) -> bool {
        self.leftovers.remove(&(task, attempt))
    }

    /// Remembers that a FAILED task may still be running on a lost host, in case the user retries it.
    pub(crate) fn note_unfenced(&mut self, task: TaskId, host: HostId, lease_end: Timestamp) {
        self.unfenced.insert(task, (host, lease_end));
    }

    pub(crate) fn forget_unfenced(&mut self, host: HostId) {
        self.unfenced.retain(|_, (of, _)| *of != host);
    }

    /// Fences a task that runs again until its sink has dropped the previous result and any lease has expired.
    pub(crate) fn start_reopening(&mut self, task: TaskId, config: &Config, now: Timestamp) {
        self.reopening.insert(task);
        if let Some((host, lease_end)) = self.unfenced.remove(&task) {
            self.hold(Holder::Past(host), host, SortedSet::from([task]), lease_end.since(now), config, now);
        }
    }

    /// Returns true if the task was waiting for its sink.
    pub(crate) fn finish_reopening(&mut self, task: TaskId) -> bool {
        self.reopening.remove(&task)
    }

    pub(crate) fn is_reopening(&self) -> bool {
        !self.reopening.is_empty()
    }

    /// Returns the tasks that are fenced by something other than a hold.
    pub(crate) fn stopping_or_reopening(&self) -> impl Iterator<Item = TaskId> {
        self.leftovers.iter().map(|(task, _)| *task).chain(self.reopening.iter().copied())
    }

    /// Returns true if a task waits for the end of a lost agent.
    pub(crate) fn waits_for_agent(&self, task: TaskId) -> bool {
        self.holds().any(|hold| hold.tasks.contains(&task))
    }

    pub(crate) fn contains(&self, task: TaskId) -> bool {
        self.reopening.contains(&task) || self.waits_for_agent(task) || self.leftovers.iter().any(|(of, _)| *of == task)
    }
}
