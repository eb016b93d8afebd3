//! A read-only view of a batch's status for other processes: from the live snapshot if the batch is running, otherwise
//! from the journal.

use std::fs;
use std::path::Path;

use titan_collections::SortedMap;
use titan_config::Error;
use titan_config::paths::named;
use titan_config::text::{counted, printable};
use titan_manager::journal::past::PastEnd;
use titan_manager::journal::{self, Entry, JobName, Past, Traffic};
use titan_manager::{Control, HostId, Lifecycle, Record, TaskEnd};
use titan_proto::id::{JobId, TaskId};

use super::Stored;
use super::detached::Detached;
use super::ended::{BatchState, EndMark};
use super::live::{Live, LiveFailure, LiveWorker};
use super::lock::Holder;
use super::owner::Owner;
use super::traffic::Traffics;

/// Most tasks that are named for one kind of failure.
const MAX_FAILED: usize = 10;

/// State and progress of a batch.
#[derive(Debug)]
pub struct View {
    pub state: BatchState,
    /// The titan that works on the batch.
    pub holder: Option<Holder>,
    /// Hosts that run the batch and keep its results.
    pub managers: Vec<String>,
    /// End of the work of the batch's last titan.
    pub end: Option<PastEnd>,
    pub live: Live,
}

/// Numbers of a batch's state and progress, without details.
#[derive(Debug)]
pub struct Brief {
    pub state: BatchState,
    pub completed: u64,
    pub failed: u64,
    pub total: u64,
    pub is_growing: bool,
    pub exit_code: Option<u8>,
}

impl View {
    /// Describes a batch from local files alone. For a detached batch, that is the status its hosts last reported.
    pub fn of(batch: &Stored) -> Result<Self, Error> {
        let owner = Owner::of(&batch.path);
        if let Owner::Hosts(detached) = &owner {
            let status = match Detached::cached_status(&batch.path) {
                Some(status) => status,
                None => Live { workers: Vec::new(), ..Self::noted(batch, None)?.live },
            };
            return Ok(Self::detached(detached, status));
        }
        match (owner.process().cloned(), Live::read(&batch.path)) {
            (holder @ Some(_), Some(live)) => {
                Ok(Self { state: BatchState::Running, holder, managers: Vec::new(), end: None, live })
            }
            (holder, _) => Self::noted(batch, holder),
        }
    }

    /// Describes a batch from the status that its hosts have reported.
    pub fn detached(detached: &Detached, live: Live) -> Self {
        let state = live.end.as_ref().map_or(BatchState::Running, |end| end.state);
        let end = live.end.as_ref();
        let end =
            end.map(|&EndMark { verdict, exit_code, at_ms, .. }| PastEnd { verdict, exit_code, is_final: true, at_ms });
        Self { state, holder: None, managers: detached.replica_names(), end, live }
    }

    /// Looks at a batch on which this titan has just ended its work.
    pub fn at_end(batch: &Stored) -> Result<Self, Error> {
        Self::noted(batch, None)
    }

    /// Looks at what the journal says.
    fn noted(batch: &Stored, holder: Option<Holder>) -> Result<Self, Error> {
        let mut history = History::default();
        // A titan that has only just begun has no journal yet.
        if holder.is_none() || batch.path.join(super::journal::FILE).exists() {
            read(&batch.path, |entry| history.add(entry))?;
        }
        let state = match (&holder, history.past.ended) {
            (Some(_), _) => BatchState::Running,
            (None, ended) => state_of(ended, EndMark::read(&batch.path).as_ref()),
        };
        let end = history.past.ended.filter(|_| holder.is_none());
        let mut live = history.live();
        if holder.is_some() && history.past.ended.is_none() {
            // The process has not written its first status yet.
            live.workers.iter_mut().for_each(|worker| worker.state = "starting".to_owned());
        }
        Ok(Self { state, holder, managers: Vec::new(), end, live })
    }
}

impl Brief {
    /// Looks at a batch; None: it can't be read.
    pub fn of(batch: &Stored) -> Option<Self> {
        let owner = Owner::of(&batch.path);
        if let (Owner::Nobody, Some(EndMark { state, verdict, exit_code, .. })) = (&owner, EndMark::read(&batch.path)) {
            let total = verdict.completed + verdict.failed + verdict.cancelled;
            let completed = verdict.completed;
            let failed = verdict.failed;
            return Some(Self { state, completed, failed, total, is_growing: false, exit_code: Some(exit_code) });
        }
        let live = match owner {
            Owner::Process(_) | Owner::Handover(_) => Live::read(&batch.path),
            Owner::Hosts(_) => Detached::cached_status(&batch.path),
            Owner::Nobody => None,
        };
        if let Some(Live { completed, failed, total, is_growing, end, .. }) = live {
            let (state, exit_code) = end.map(|end| (end.state, end.exit_code)).unzip();
            let state = state.unwrap_or(BatchState::Running);
            return Some(Self { state, completed, failed, total, is_growing, exit_code });
        }
        let past = past(&batch.path).ok()?;
        let counts = past.counts();
        let state = if matches!(owner, Owner::Nobody) { state_of(past.ended, None) } else { BatchState::Running };
        Some(Self {
            state,
            completed: counts.completed,
            failed: counts.failed,
            total: counts.total,
            is_growing: counts.is_growing,
            exit_code: past.ended.map(|ended| ended.exit_code),
        })
    }
}

fn state_of(ended: Option<PastEnd>, mark: Option<&EndMark>) -> BatchState {
    match (ended, mark) {
        (_, Some(mark)) => mark.state,
        (Some(PastEnd { is_final: true, exit_code: 0, .. }), None) => BatchState::Completed,
        (Some(PastEnd { is_final: true, verdict, .. }), None) if verdict.end == titan_manager::End::Cancelled => {
            BatchState::Cancelled
        }
        (Some(PastEnd { is_final: true, .. }), None) => BatchState::Failed,
        _ => BatchState::Interrupted,
    }
}

/// Passes all entries of a batch's journal to `take`. A titan may still be writing the journal.
pub fn read(batch: &Path, mut take: impl FnMut(Entry)) -> Result<(), Error> {
    let path = batch.join(super::journal::FILE);
    let bytes = fs::read(&path).map_err(|error| cannot(&named(&path, &error)))?;
    let read = journal::read(&bytes, |entry, _| take(entry));
    read.map(drop).map_err(|damage| cannot(&format!("{}: {damage}", path.display())))
}

/// Returns the state in a batch's journal.
pub fn past(batch: &Path) -> Result<Past, Error> {
    let mut past = Past::default();
    read(batch, |entry| past.add(entry, true)).map(|()| past)
}

fn cannot(problem: &dyn std::fmt::Display) -> Error {
    Error::local(format!("cannot read the batch state: {problem}"))
}

/// Returns the name of a task, for people.
pub fn label(names: &[JobName], task: TaskId) -> String {
    let none = JobName::default();
    let JobName { name, group } = names.get(task.job.0 as usize).unwrap_or(&none);
    let group = (*group).max(1);
    let number = u64::from(task.index / group) + 1;
    let part = task.index % group + 1;
    let part = if group > 1 { format!(" ({part} of {group})") } else { String::new() };
    if names.len() <= 1 { format!("{number}{part}") } else { format!("{name} {number}{part}") }
}

/// Finds the task that is meant by `17`, `JOB` or `JOB:17`. Of a group of tasks, that is the first.
pub fn find_task(jobs: &[JobName], tasks_of: impl Fn(JobId) -> u32, word: &str) -> Result<TaskId, Error> {
    let is_number = word.bytes().all(|byte| byte.is_ascii_digit());
    let (job, number) = match word.rsplit_once(':') {
        Some((job, number)) => (Some(job), number),
        None if is_number => (None, word),
        None => (Some(word), "1"),
    };
    let refuse = |problem: String, hint: String| Err(Error::usage(problem).with_hint(hint));
    let names: Vec<&str> = jobs.iter().map(|job| job.name.as_str()).collect();
    let place = match job {
        Some(name) => names.iter().position(|known| *known == name),
        None if names.len() == 1 => Some(0),
        None => {
            let hint = format!("use JOB:{word}, where JOB is one of: {}", names.join(", "));
            return refuse(format!("task '{}' is ambiguous: the batch has several jobs", printable(word)), hint);
        }
    };
    let Some(place) = place else {
        return refuse(
            format!("job '{}' not found", printable(word)),
            format!("use one of these jobs: {}", names.join(", ")),
        );
    };
    let job = JobId(place as u32);
    let group = jobs[place].group.max(1);
    let index = number.parse::<u32>().ok().and_then(|number| number.checked_sub(1)?.checked_mul(group));
    match index.filter(|index| *index < tasks_of(job)) {
        Some(index) => Ok(TaskId { job, index }),
        None => {
            let tasks = counted(u64::from(tasks_of(job) / group), "task");
            refuse(format!("task '{}' not found", printable(word)), format!("the job has {tasks}, numbered from 1"))
        }
    }
}

/// Summary of a batch, taken from its journal.
#[derive(Default)]
pub struct History {
    past: Past,
    traffics: Traffics,
    /// Number of tries of each task that failed by themselves.
    failures: SortedMap<TaskId, u64>,
    failed: SortedMap<TaskId, TaskEnd>,
    times: [Option<u64>; 2],
}

impl History {
    pub fn add(&mut self, entry: Entry) {
        let at = match &entry {
            Entry::Began { at_ms, .. } | Entry::Manager { at_ms, .. } | Entry::Ended { at_ms, .. } => Some(*at_ms),
            _ => None,
        };
        self.times[0] = self.times[0].or(at);
        self.times[1] = at.or(self.times[1]);
        self.traffics.add(&entry);
        match &entry {
            Entry::Began { retries_failed: true, .. } => self.failed.clear(),
            Entry::Manager { record: Record::Ended { end, .. }, .. } => match end.state {
                Lifecycle::Completed => drop(self.failed.remove(&end.task)),
                Lifecycle::Failed => drop(self.failed.insert(end.task, end.clone())),
                _ => {}
            },
            Entry::Manager { record: Record::AttemptFailed { task, is_its_own: true, .. }, .. } => {
                *self.failures.entry(*task).or_default() += 1;
            }
            Entry::Manager { record: Record::Control { control: Control::Retry(tasks), .. }, .. } => {
                tasks.iter().for_each(|task| drop(self.failed.remove(task)));
            }
            _ => {}
        }
        self.past.add(entry, true);
    }

    /// Returns the progress, and the outcome if the batch has finished permanently.
    pub fn status(&self) -> Live {
        let end = self.past.ended.filter(|ended| ended.is_final).map(|ended| {
            let PastEnd { verdict, exit_code, at_ms, .. } = ended;
            EndMark { state: state_of(Some(ended), None), verdict, exit_code, at_ms }
        });
        Live { end, ..self.live() }
    }

    fn live(&self) -> Live {
        let mut counts = self.past.counts();
        // A detached batch that was cancelled without results is never downloaded, so only its end has the number of its tasks.
        if let Some(PastEnd { verdict, is_final: true, .. }) = self.past.ended.filter(|_| counts.total == 0) {
            counts.total = verdict.cancelled;
            counts.cancelled = verdict.cancelled;
        }
        let mut kinds: SortedMap<&str, Vec<TaskId>> = SortedMap::new();
        for end in self.failed.values() {
            kinds.entry(end.reason.as_deref().unwrap_or_default()).or_default().push(end.task);
        }
        let failures = kinds.into_iter().map(|(reason, tasks)| LiveFailure {
            reason: reason.to_owned(),
            state: "FAILED".to_owned(),
            count: tasks.len() as u64,
            tasks: tasks.iter().take(MAX_FAILED).map(|task| label(&self.past.names, *task)).collect(),
        });
        let workers = self.past.hosts.iter().zip(0_u32..).map(|(host, number)| LiveWorker {
            host: host.clone(),
            state: "ended".to_owned(),
            completed: self.past.host_counts(HostId(number)).completed,
            faults: self.past.host_counts(HostId(number)).faults,
            traffic: Traffic {
                sent_bytes: self.traffics.sent_bytes(number).unwrap_or(0),
                received_bytes: self.traffics.received_bytes(number),
            },
            reason: None,
            running: Vec::new(),
        });
        // The last try of a FAILED task wasn't followed by another one.
        let retried = |(task, failures): (&TaskId, &u64)| failures - u64::from(self.failed.contains_key(task));
        let is_paused = self.past.controls.is_paused && self.past.ended.is_none_or(|ended| !ended.is_final);
        let span_ms = self.times[1].zip(self.times[0]).map_or(0, |(last, first)| last.saturating_sub(first));
        Live {
            total: counts.total,
            is_growing: counts.is_growing,
            completed: counts.completed,
            failed: counts.failed,
            cancelled: counts.cancelled,
            retries: self.failures.iter().map(retried).sum(),
            seconds: span_ms as f64 / 1e3,
            workers: workers.collect(),
            waits: is_paused
                .then(|| "the batch is paused, and stays paused when it is resumed".to_owned())
                .into_iter()
                .collect(),
            failures: failures.collect(),
            ..Live::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use titan_manager::HostId;
    use titan_proto::id::{AttemptId, Epoch};

    use super::*;

    #[test]
    fn tasks_that_failed_without_a_try_hide_no_retries() {
        let [tried, untried] = [0, 1].map(|job| TaskId { job: JobId(job), index: 0 });
        let host = HostId(0);
        let failed = |number| {
            let attempt = AttemptId { epoch: Epoch(1), number };
            Record::AttemptFailed { task: tried, attempt, host, reason: String::new(), is_its_own: true }
        };
        let ended = |task| {
            let end = TaskEnd {
                task,
                state: Lifecycle::Failed,
                attempt: None,
                attempts: 0,
                host: None,
                has_result: false,
                process: None,
                reason: None,
            };
            Record::Ended { end, summary: None }
        };
        let mut history = History::default();
        for record in [failed(1), failed(2), failed(3), ended(tried), ended(untried)] {
            history.add(Entry::Manager { record, at_ms: 0 });
        }
        assert_eq!(history.live().retries, 2);
    }

    #[test]
    fn tasks_are_called_as_progress_calls_them() {
        let name = |name: &str, group| JobName { name: name.to_owned(), group };
        let task = |job, index| TaskId { job: JobId(job), index };
        assert_eq!(label(&[name("map", 1)], task(0, 6)), "7");
        let jobs = [name("frame", 4), name("join", 1)];
        assert_eq!([label(&jobs, task(0, 5)), label(&jobs, task(1, 0))], ["frame 2 (2 of 4)", "join 1"]);
    }
}
