//! State of a batch, rebuilt from its journal: the progress of each task, and what remains to be reported.

mod mark;
pub(crate) mod schedule;
mod values;
mod warnings;

use titan_collections::{SortedMap, SortedSet};
use titan_proto::files::BlobId;
use titan_proto::id::{AttemptId, Epoch, JobId, TaskId};
use titan_proto::message::ResultSummary;
use titan_proto::time::Timestamp;

use super::entry::{AddedHost, Aside, Boot, Entry, JobName, OutputNote, PlacedFile, Why};
use crate::control::{Control, Controls, Values};
use crate::effect::{End, Kept, Record, TaskEnd, Verdict};
use crate::event::HostId;
use crate::saved::Saved;
use crate::status::{Counts, Lifecycle};
pub use mark::ValuesMark;
use schedule::{PastHosts, PastSchedule};
use values::Taken;
pub use warnings::Warnings;

/// First of the exit codes that say which signal has ended titan.
const SIGNAL: u8 = 128;

/// State of a batch, according to its journal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Past {
    /// The epoch of its last manager; 0: none has begun.
    pub epoch: Epoch,
    /// The names of all hosts that it has ever had.
    pub hosts: Vec<String>,
    /// Names that people use for its jobs.
    pub names: Vec<JobName>,
    /// Time at which its first manager began, for people: ms since 1970.
    pub began_ms: u64,
    /// The boot during which its last manager ran.
    pub boot: Boot,
    /// True if starts of attempts may be missing, because that machine has stopped and starts aren't synced.
    pub may_lack: bool,
    /// End of its last manager, if that has come to an end.
    pub ended: Option<PastEnd>,
    /// True if the manager before the last one may have left agents that nobody has told goodbye.
    pub may_have_agents: bool,
    /// Positions up to which results and entries of the replicated log have been downloaded.
    pub downloaded: (u64, u64),
    /// Services that run otherwise than the batch said at first.
    pub changed: SortedMap<JobId, Vec<u8>>,
    /// True if the user has ever asked to cancel the batch.
    pub is_cancel_requested: bool,
    /// True if a host has reported that it keeps files.
    pub has_kept_files: bool,
    /// The latest digest of each service's input files.
    pub service_files: SortedMap<JobId, BlobId>,
    /// The user's changes.
    pub controls: Controls,
    /// The hosts that the user has added, in order.
    pub added_hosts: Vec<AddedHost>,
    /// Tasks that the user has retried. The result of their failure may still be in the spool.
    retried: SortedSet<TaskId>,
    /// The attempts with which those tasks had failed.
    pub retried_attempts: SortedSet<AttemptId>,
    /// Failures that the user retried before they were reported. The next manager delivers those that are left here.
    pub superseded: SortedMap<TaskId, TaskEnd>,
    /// When the user last started or resumed it, in Unix milliseconds.
    pub resumed_ms: u64,
    /// The warnings of its hosts.
    pub warnings: Warnings,
    /// The notes about the outputs of each task.
    pub output_notes: SortedMap<TaskId, Vec<OutputNote>>,
    /// The files that tasks had put in place before they were run again.
    pub withdrawn_files: Vec<PlacedFile>,
    host_counts: SortedMap<HostId, HostCounts>,
    /// Number of attempts that failed by themselves or were lost while they ran.
    wasted_attempts: u64,
    /// How the manager before the last one ended; `None` if it crashed or handed the batch over.
    pub(crate) previous_end: Option<End>,
    pub(crate) schedule: PastSchedule,
    plan: Option<BlobId>,
    jobs: SortedMap<JobId, PastJob>,
    pub(crate) tasks: SortedMap<TaskId, PastTask>,
    /// Attempts that may still run somewhere.
    pub(crate) given: SortedMap<AttemptId, (TaskId, HostId)>,
    /// Attempts that have failed, or whose end says nothing of their tasks. Their agents may tell of them again.
    pub(crate) noted: SortedSet<AttemptId>,
    /// Values of tasks whose end isn't told yet.
    values: SortedMap<TaskId, Values>,
    taken: SortedMap<JobId, Taken>,
    placed: SortedMap<TaskId, Vec<PlacedFile>>,
}

/// What has happened on one host, under all managers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HostCounts {
    /// Tasks that it has completed.
    pub completed: u64,
    /// Attempts that failed by themselves.
    pub failed_attempts: u64,
    /// Failures that were no task's fault.
    pub faults: u64,
}

/// End of a manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PastEnd {
    /// Reason of the end, and counts of the tasks.
    pub verdict: Verdict,
    /// Exit code of titan.
    pub exit_code: u8,
    /// True if nothing is left to resume.
    pub is_final: bool,
    /// Time of the end, for people: ms since 1970.
    pub at_ms: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct PastJob {
    tasks: u32,
    is_closed: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PastTask {
    pub(crate) state: PastState,
    /// Number of attempts that failed by themselves.
    pub(crate) failures: u32,
    /// Number of attempts that were started.
    pub(crate) tried: u32,
    /// True if its state is known to have been on the disk, and with it everything that had to be there first.
    is_sure: bool,
}

/// State of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum PastState {
    /// The task hasn't ended.
    #[default]
    Open,
    /// The task has run well, and the files of its result are still to be put in their places.
    Kept(Box<Kept>),
    /// The task has ended.
    Ended(Box<PastTaskEnd>),
    /// The task is COMPLETED, and everything about that has been told.
    Settled,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PastTaskEnd {
    pub(crate) end: TaskEnd,
    /// Its result, if it is COMPLETED.
    pub(crate) summary: Option<ResultSummary>,
    /// True if everything about the end has been told. The end stays here for summaries.
    pub(crate) is_told: bool,
    /// The attempt whose result was kept before the task ended.
    kept: Option<Kept>,
}

/// Number of a batch's tasks in each final state. None of them is SCHEDULED or RUNNING.
pub type PastCounts = Counts;

/// A result that has to be in the spool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PastResult {
    /// The task.
    pub task: TaskId,
    /// Length and checksum that the result must have.
    pub summary: ResultSummary,
    /// True if its entry is known to have been on the disk; otherwise nobody was told of it.
    pub is_sure: bool,
    /// True if a computation made it, and not a process. Then it needn't have been on the disk, because it can be made again.
    pub is_computed: bool,
}

impl Past {
    /// Rebuilds the state from entries, in order.
    pub fn of(entries: impl IntoIterator<Item = Entry>) -> Self {
        let mut past = Self::default();
        entries.into_iter().for_each(|entry| past.add(entry, true));
        past
    }

    /// Adds one more entry. `is_sure`: the entry is known to have been on the disk.
    pub fn add(&mut self, entry: Entry, is_sure: bool) {
        match entry {
            Entry::Began { epoch, boot, hosts, jobs, plan, retries_failed, at_ms } => {
                let is_first = self.epoch == Epoch::default();
                if is_first {
                    self.began_ms = at_ms;
                }
                if boot != Boot::Replicated {
                    self.resumed_ms = at_ms;
                    // The user may have fixed the hosts before resuming the batch.
                    self.schedule.hosts = PastHosts::default();
                }
                self.schedule.is_interrupted = false;
                self.previous_end = self.ended.map(|ended| ended.verdict.end);
                // A crash loses only the tail of a journal, so one that has the manager's end is complete.
                let is_safe = is_first || boot == Boot::Replicated || self.ended.is_some();
                self.may_lack |= !is_safe && (boot != self.boot || boot == Boot::Unknown);
                let has_parted = self.ended.is_some_and(|ended| ended.verdict.end != End::NoWorkers);
                // A manager on a host may have had a higher epoch than this machine's next one.
                self.epoch = self.epoch.max(epoch);
                self.boot = boot;
                self.hosts = hosts;
                self.names = jobs;
                self.ended = None;
                self.plan.get_or_insert(plan);
                self.reopen_stopped(retries_failed);
                // An agent that couldn't be reached at the end has heard no goodbye: what it runs isn't over.
                let is_open = |task| self.tasks.get(task).is_none_or(|past| past.state == PastState::Open);
                let may_run = self.given.values().any(|(task, _)| is_open(task));
                self.may_have_agents = !is_first && (!has_parted || may_run);
            }
            Entry::Manager { record, at_ms } => {
                self.schedule.add(&record, Timestamp::from_millis(at_ms));
                self.add_record(record, is_sure);
            }
            Entry::Taken { task, values } => self.add_taken(task, values),
            Entry::Downloaded { from, until } => self.downloaded = (from, until),
            Entry::Changed { job, service } => {
                self.changed.insert(job, service);
                self.schedule.change_service(job);
            }
            Entry::HostAdded(host) => {
                host.add_to(&mut self.hosts);
                self.added_hosts.push(host);
            }
            Entry::CancelRequested => self.is_cancel_requested = true,
            Entry::ServiceFiles { job, digest } => drop(self.service_files.insert(job, digest)),
            Entry::Aside { aside: Aside::KeptFiles { .. }, .. } => self.has_kept_files = true,
            Entry::Aside { aside: Aside::InVain { why: Why::Lost, .. }, .. } => self.wasted_attempts += 1,
            Entry::Aside { aside, .. } => drop(self.warnings.insert(&aside)),
            Entry::Output(note) => self.output_notes.entry(note.task).or_default().push(note),
            Entry::Identified { .. } | Entry::Jobs(_) => {}
            Entry::Reopened { task } => self.reopen(task),
            Entry::Placed { task, files } => self.placed.entry(task).or_default().extend(files),
            Entry::Told { task } => {
                self.superseded.remove(&task);
                let of_task = self.task(task);
                match &mut of_task.state {
                    PastState::Ended(end) if end.end.state == Lifecycle::Completed => {
                        of_task.state = PastState::Settled;
                        self.values.remove(&task);
                    }
                    // A FAILED task may be tried again, and stands in summaries.
                    PastState::Ended(end) if end.end.state == Lifecycle::Failed => end.is_told = true,
                    _ => {}
                }
            }
            Entry::Ended { verdict, exit_code, is_final, at_ms } => {
                self.ended = Some(PastEnd { verdict, exit_code, is_final, at_ms });
                if is_final {
                    self.schedule.restart();
                }
                if verdict.end == End::Done && !is_final && exit_code < SIGNAL {
                    // Not all values could be read. Older versions of titan have closed the job all the same.
                    let of_values = self.jobs.iter_mut().filter(|(job, _)| self.taken.contains_key(job));
                    of_values.for_each(|(_, job)| job.is_closed = false);
                }
            }
        }
    }

    fn add_record(&mut self, record: Record, is_sure: bool) {
        if let Some(attempt) = record.ended_attempt() {
            self.given.remove(&attempt);
        }
        match record {
            Record::Grown { job, tasks } => self.job(job).tasks = self.job(job).tasks.max(tasks),
            Record::Closed { job } => self.job(job).is_closed = true,
            Record::Given { task, attempt, host } => drop(self.given.insert(attempt, (task, host))),
            Record::Saved(Saved::Retries { task, state }) => {
                let task = self.task(task);
                task.tried = state.finished_attempts;
                task.failures = state.failures;
            }
            Record::Saved(_) => {}
            Record::HostFault { host } => self.host_counts.entry(host).or_default().faults += 1,
            Record::Control { request, control } => {
                self.controls.apply(request, &control);
                match control {
                    Control::Retry(tasks) => tasks.into_iter().for_each(|task| self.retry(task)),
                    Control::Down(hosts) => self.given.retain(|_, (_, host)| !hosts.contains(host)),
                    _ => {}
                }
            }
            Record::Appended { request, first, values } => self.add_appended(request, first, values),
            Record::Over { attempt } => drop(self.noted.insert(attempt)),
            Record::Kept(kept) => {
                self.withdraw_files(kept.task);
                self.superseded.remove(&kept.task);
                let task = self.task(kept.task);
                task.tried += 1;
                task.state = PastState::Kept(Box::new(kept));
                task.is_sure = is_sure;
            }
            Record::AttemptFailed { task, attempt, host, is_its_own, .. } => {
                self.host_counts.entry(host).or_default().failed_attempts += u64::from(is_its_own);
                self.wasted_attempts += u64::from(is_its_own);
                self.noted.insert(attempt);
                let task = self.task(task);
                task.failures += u32::from(is_its_own);
                task.tried += u32::from(is_its_own);
            }
            Record::Ended { end, summary } => {
                if let (Lifecycle::Completed, Some(host)) = (end.state, end.host) {
                    self.host_counts.entry(host).or_default().completed += 1;
                }
                if end.state != Lifecycle::Cancelled {
                    self.superseded.remove(&end.task);
                }
                let task = self.task(end.task);
                let kept = if let PastState::Kept(kept) = &task.state { Some(**kept) } else { None };
                task.tried = end.attempts;
                task.is_sure = is_sure;
                task.state = PastState::Ended(Box::new(PastTaskEnd { end, summary, is_told: false, kept }));
            }
        }
    }

    fn retry(&mut self, task: TaskId) {
        if let PastState::Ended(past) = &self.task(task).state
            && past.end.state == Lifecycle::Failed
        {
            let attempt = past.end.attempt;
            self.retried_attempts.extend(attempt);
            self.superseded.extend(self.tasks[&task].unreported_failure());
            self.reopen(task);
            self.task(task).failures = 0;
            self.retried.insert(task);
        }
    }

    /// Returns the hash of what its tasks are; None: no manager has begun.
    pub fn plan(&self) -> Option<BlobId> {
        self.plan
    }

    /// Prepares the state for another manager: CANCELLED tasks wait again, and FAILED ones too if that is asked for. Returns those that run
    /// again.
    pub fn reopen_stopped(&mut self, retries_failed: bool) -> Vec<TaskId> {
        if retries_failed {
            self.superseded.extend(self.tasks.values().filter_map(PastTask::unreported_failure));
            self.controls.cancelled.clear();
            self.schedule.restart();
        }
        let runs_again = |(task, past): (&TaskId, &mut PastTask)| {
            let is_retried = past.state == PastState::Open && self.retried.contains(task);
            (past.reopen(retries_failed) || is_retried).then_some(*task)
        };
        self.tasks.iter_mut().filter_map(runs_again).collect()
    }

    /// Returns true if nothing was noted.
    pub fn is_empty(&self) -> bool {
        self.epoch == Epoch::default() && self.jobs.is_empty() && self.values.is_empty()
    }

    /// Returns the number of tasks that a job has.
    pub fn tasks_of(&self, job: JobId) -> u32 {
        self.jobs.get(&job).map_or(0, |job| job.tasks)
    }

    /// Returns true if a job has all its tasks.
    pub fn is_closed(&self, job: JobId) -> bool {
        self.jobs.get(&job).is_some_and(|job| job.is_closed)
    }

    /// Returns the attempts that may still be running.
    pub fn open_attempts(&self) -> impl Iterator<Item = (AttemptId, TaskId)> {
        self.given.iter().map(|(attempt, (task, _))| (*attempt, *task)).filter(|(_, task)| !self.has_ended(*task))
    }

    /// Returns true if the last manager was killed while it had tasks on this host.
    pub fn has_orphans_on(&self, name: &str) -> bool {
        let is_there = |attempt| self.hosts.get(self.given[&attempt].1.0 as usize).is_some_and(|host| host == name);
        self.ended.is_none() && self.open_attempts().any(|(attempt, _)| is_there(attempt))
    }

    /// Returns true if a task has ended.
    pub fn has_ended(&self, task: TaskId) -> bool {
        self.tasks.get(&task).is_some_and(|past| matches!(past.state, PastState::Ended(_) | PastState::Settled))
    }

    /// Returns true if there is nothing more to tell of a task.
    pub fn is_told(&self, task: TaskId) -> bool {
        self.tasks.get(&task).is_some_and(PastTask::is_told)
    }

    /// Returns the tasks that have ended and of which something is still to be told.
    pub fn untold(&self) -> impl Iterator<Item = TaskId> {
        let is_untold = |task: &PastTask| matches!(&task.state, PastState::Ended(end) if !end.is_told);
        self.tasks.iter().filter(move |(_, past)| is_untold(past)).map(|(task, _)| *task)
    }

    /// Returns the ends of the COMPLETED and FAILED tasks that have not been reported.
    pub fn unreported(&self) -> impl Iterator<Item = &TaskEnd> {
        self.tasks.values().filter_map(|task| match &task.state {
            PastState::Ended(past) if !past.is_told && past.end.state != Lifecycle::Cancelled => Some(&past.end),
            _ => None,
        })
    }

    /// Returns the COMPLETED tasks whose results have not been delivered.
    pub fn completed(&self) -> impl Iterator<Item = TaskId> {
        let is_completed =
            |task: &PastTask| matches!(&task.state, PastState::Ended(past) if past.end.state == Lifecycle::Completed);
        self.tasks.iter().filter(move |(_, past)| is_completed(past)).map(|(task, _)| *task)
    }

    /// Returns the ends of FAILED tasks of which there is nothing more to tell.
    pub fn failed(&self) -> impl Iterator<Item = &TaskEnd> {
        self.tasks.values().filter_map(|task| match &task.state {
            PastState::Ended(end) if end.is_told => Some(&end.end),
            _ => None,
        })
    }

    /// Returns the tasks of a job of which there is nothing more to tell.
    pub fn told(&self, job: JobId) -> SortedSet<u32> {
        let of_job = self.tasks.range(TaskId { job, index: 0 }..=TaskId { job, index: u32::MAX });
        of_job.filter(|(_, task)| task.is_told()).map(|(task, _)| task.index).collect()
    }

    /// Returns the files that are in their places, for each task that has left some.
    pub fn placed(&self) -> impl Iterator<Item = (TaskId, &[PlacedFile])> {
        self.placed.iter().map(|(task, files)| (*task, &files[..]))
    }

    /// Returns the files that are in their places, for each task of one job that has left some.
    pub fn placed_of(&self, job: JobId) -> impl Iterator<Item = (TaskId, &[PlacedFile])> {
        let of_job = self.placed.range(TaskId { job, index: 0 }..=TaskId { job, index: u32::MAX });
        of_job.map(|(task, files)| (*task, &files[..]))
    }

    /// Counts the tasks in each final state, and all tasks.
    pub fn counts(&self) -> Counts {
        let mut counts = Counts {
            total: self.jobs.values().map(|job| u64::from(job.tasks)).sum(),
            is_growing: self.jobs.values().any(|job| !job.is_closed),
            ..Counts::default()
        };
        for task in self.tasks.values() {
            match &task.state {
                PastState::Open | PastState::Kept(_) => {}
                PastState::Settled => counts.completed += 1,
                PastState::Ended(end) => match end.end.state {
                    Lifecycle::Completed => counts.completed += 1,
                    Lifecycle::Failed => counts.failed += 1,
                    _ => counts.cancelled += 1,
                },
            }
        }
        if self.ended.is_some() {
            // Tasks that were never tried have no entry of their own.
            counts.cancelled = counts.total.saturating_sub(counts.completed + counts.failed);
        }
        counts
    }

    /// Returns the counts of one host.
    pub fn host_counts(&self, host: HostId) -> HostCounts {
        self.host_counts.get(&host).copied().unwrap_or_default()
    }

    /// Returns the results that have to be in the spool for the batch to be resumed.
    pub fn results(&self) -> Vec<PastResult> {
        let result = |(task, past): (&TaskId, &PastTask)| {
            let (summary, is_computed) = match &past.state {
                PastState::Kept(kept) => (Some(kept.summary), false),
                PastState::Ended(past) if !past.is_told => {
                    let process = past.end.process.or(past.kept.and_then(|kept| kept.process));
                    (past.summary.or(past.kept.map(|kept| kept.summary)), process.is_none())
                }
                PastState::Ended(_) | PastState::Open | PastState::Settled => (None, false),
            };
            let summary = summary.filter(|summary| summary.bytes > 0);
            summary.map(|summary| PastResult { task: *task, summary, is_sure: past.is_sure, is_computed })
        };
        self.tasks.iter().filter_map(result).collect()
    }

    /// Returns the tasks that may still need a result, each with the attempt that made it.
    pub fn holders(&self) -> impl Iterator<Item = (TaskId, AttemptId)> {
        self.tasks.iter().filter_map(|(task, past)| {
            let attempt = match &past.state {
                PastState::Kept(kept) => Some(kept.attempt),
                PastState::Ended(past) => past.kept.map(|kept| kept.attempt).or(past.end.attempt),
                PastState::Open | PastState::Settled => None,
            };
            Some((*task, attempt?))
        })
    }

    /// Returns the tasks that were to be kept from another batch, when titan ended before it had noted their files.
    pub fn half_reused(&self) -> Vec<TaskId> {
        let is_reused = |kept: &Kept| kept.process.is_none() && kept.summary.compute_us == 0;
        let half = |past: &PastTask| matches!(&past.state, PastState::Kept(kept) if is_reused(kept));
        self.tasks.iter().filter(|(_, past)| half(past)).map(|(task, _)| *task).collect()
    }

    /// Lets a task run again, because its result isn't there.
    pub fn reopen(&mut self, task: TaskId) {
        self.task(task).state = PastState::Open;
        self.withdraw_files(task);
        self.schedule.reopen_services();
    }

    fn withdraw_files(&mut self, task: TaskId) {
        self.withdrawn_files.extend(self.placed.remove(&task).unwrap_or_default());
        self.output_notes.remove(&task);
    }

    /// Returns the state in which a task has finished running. Its output files may not be in place yet.
    pub fn outcome(&self, task: TaskId) -> Option<Lifecycle> {
        match &self.tasks.get(&task)?.state {
            PastState::Open => None,
            PastState::Kept(_) | PastState::Settled => Some(Lifecycle::Completed),
            PastState::Ended(past) => Some(past.end.state),
        }
    }

    /// Returns true if the last manager has stopped its tasks, even if it could not log its end.
    pub fn was_stopped(&self) -> bool {
        self.ended.is_some() || self.schedule.is_interrupted
    }

    /// Returns true if a service was told to stop, and no task can need it again.
    pub fn is_shut_down(&self, service: JobId) -> bool {
        self.is_cancel_requested || self.schedule.services.get(&service).is_some_and(|past| past.is_retired.is_some())
    }

    /// Returns the number of attempts that were repeated after a failure of their task or their host.
    pub fn retries(&self) -> u64 {
        let has_failed = |past: &&PastTask| {
            past.failures > 0 && matches!(&past.state, PastState::Ended(past) if past.end.state == Lifecycle::Failed)
        };
        self.wasted_attempts.saturating_sub(self.tasks.values().filter(has_failed).count() as u64)
    }

    fn job(&mut self, job: JobId) -> &mut PastJob {
        self.jobs.entry(job).or_default()
    }

    fn task(&mut self, task: TaskId) -> &mut PastTask {
        self.tasks.entry(task).or_default()
    }
}

impl PastTaskEnd {
    /// Makes an end that nobody was told of.
    pub(crate) fn new(end: TaskEnd, summary: Option<ResultSummary>) -> Self {
        Self { end, summary, is_told: false, kept: None }
    }
}

impl PastTask {
    pub(crate) fn new(state: PastState, tried: u32) -> Self {
        Self { state, failures: 0, tried, is_sure: true }
    }

    /// Prepares a task for another manager: a CANCELLED one waits again, and a FAILED one too if that is asked for. True: it runs again.
    fn reopen(&mut self, retries_failed: bool) -> bool {
        let kept = match &self.state {
            PastState::Ended(end) if end.end.state == Lifecycle::Cancelled => end.kept,
            PastState::Ended(end) if end.end.state == Lifecycle::Failed && retries_failed => end.kept,
            _ => return false,
        };
        if retries_failed {
            self.failures = 0;
        }
        self.state = kept.map_or(PastState::Open, |kept| PastState::Kept(Box::new(kept)));
        kept.is_none()
    }

    fn unreported_failure(&self) -> Option<(TaskId, TaskEnd)> {
        let PastState::Ended(past) = &self.state else { return None };
        let is_unreported = past.end.state == Lifecycle::Failed && !past.is_told && past.kept.is_none();
        is_unreported.then(|| (past.end.task, past.end.clone()))
    }

    fn is_told(&self) -> bool {
        match &self.state {
            PastState::Settled => true,
            PastState::Ended(end) => end.is_told,
            PastState::Open | PastState::Kept(_) => false,
        }
    }
}

#[cfg(test)]
mod tests;
