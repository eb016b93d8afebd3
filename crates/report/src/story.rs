//! Reads a batch's journal: which attempt ran where, from when to when, and how it ended.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::path::Path;

use titan_collections::{SortedMap, SortedSet};
use titan_config::{Error, pattern};
use titan_manager::journal::{Aside, Entry, JobName, Why};
use titan_manager::{Lifecycle, Record, TaskEnd};
use titan_proto::command::{ProcessEnd, Word};
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_spec::batch::job::words_of;
use titan_spec::batch::{Batch, Kind, Run, Values};
use titan_store::ended::BatchState;
use titan_store::live::{Live, LiveTask, LiveWorker};
use titan_store::traffic::Traffics;
use titan_store::view::{View, label};
use titan_store::{now_ms, view};

use super::chronicle::Chronicle;
use super::lives::Lives;

/// End of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Completed,
    Failed,
    /// It failed, and its task was tried again.
    Retried,
    /// It hasn't ended yet.
    Runs,
    /// It was lost with its host's agent.
    Lost,
    /// The batch, or its task, was stopped.
    Stopped,
    /// Another attempt at its task was faster.
    Slower,
}

/// An attempt. Times are in milliseconds since 1970.
#[derive(Debug, Clone, Copy)]
pub(super) struct Attempt {
    pub(super) task: TaskId,
    pub(super) host: u32,
    pub(super) start_ms: u64,
    pub(super) end_ms: u64,
    pub(super) outcome: Outcome,
    /// Most memory of its process. 0: nobody measured it.
    pub(super) memory_bytes: u64,
}

impl Attempt {
    pub(super) fn span_ms(&self) -> u64 {
        self.end_ms - self.start_ms
    }
}

/// A task that is FAILED or CANCELLED for a reason.
#[derive(Debug)]
pub(super) struct Bad {
    pub(super) end: TaskEnd,
    pub(super) reason: String,
}

/// Something that happened to a host and was no task's fault.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fault {
    pub(super) host: u32,
    pub(super) at_ms: u64,
}

/// A batch in the order of its events.
#[derive(Debug, Default)]
pub(super) struct Story {
    pub(super) hosts: Vec<String>,
    pub(super) jobs: Vec<JobName>,
    pub(super) attempts: Vec<Attempt>,
    pub(super) bad: SortedMap<TaskId, Bad>,
    pub(super) faults: Vec<Fault>,
    /// Times at which titans began to work on the batch.
    pub(super) began_ms: Vec<u64>,
    /// Time of the last event.
    pub(super) last_ms: u64,
    /// Time in which no titan worked on the batch.
    paused_ms: u64,
    lives: Lives,
    pub(super) traffics: Traffics,
    pub(super) chronicle: Chronicle,
    pub(super) batch: Option<Batch>,
    /// Jobs that are services. They take no slots.
    pub(super) services: SortedSet<JobId>,
    /// Attempts that were given to a host, since when.
    given: HashMap<AttemptId, u64>,
    /// Times for which attempts ran that failed, in milliseconds.
    ran_ms: HashMap<AttemptId, u64>,
    /// Positions in `attempts` of those that failed, and of which nobody noted how long they ran.
    undated: HashMap<AttemptId, usize>,
    /// Attempts that ran when titan was killed, and of whose end nothing is known.
    left: HashMap<AttemptId, Attempt>,
    /// Position in `attempts` of the last failed attempt of a task.
    failed: HashMap<TaskId, usize>,
    /// Values that were read for tasks that ended badly.
    values: HashMap<TaskId, Vec<Vec<u8>>>,
}

impl Story {
    /// Reads a batch's journal. The view tells what runs at the moment.
    pub(super) fn read(directory: &Path, batch: Option<Batch>, view: &View) -> Result<Self, Error> {
        let jobs = batch.iter().flat_map(|batch| &batch.jobs).zip(0..);
        let services = jobs.filter(|(job, _)| job.service.is_some()).map(|(_, number)| JobId(number)).collect();
        let mut story = Self { batch, services, ..Self::default() };
        view::read(directory, |entry| story.add(entry))?;
        match view.state {
            BatchState::Running => story.add_running(&view.live.workers),
            _ => Live::left_running(directory, &story.hosts).into_iter().for_each(|entry| story.add(entry)),
        }
        story.began_ms = story.lives.began_ms();
        story.paused_ms = story.lives.paused_ms();
        story.last_ms = story.last_ms.max(story.first_ms());
        let left = std::mem::take(&mut story.left);
        story.attempts.extend(left.into_values());
        story.date_failed();
        story.chronicle.close(story.last_ms);
        story.attempts.sort_unstable_by_key(|attempt| (attempt.start_ms, attempt.end_ms));
        // Only these are shown with their command.
        if !story.bad.is_empty() {
            view::read(directory, |entry| {
                let (first, values) = match entry {
                    Entry::Taken { task, values } => (task, vec![values]),
                    Entry::Manager { record: Record::Appended { first, values, .. }, .. } => (first, values),
                    _ => return,
                };
                story.values.extend(first.onwards().zip(values).filter(|(task, _)| story.bad.contains_key(task)));
            })?;
        }
        Ok(story)
    }

    fn add(&mut self, entry: Entry) {
        self.traffics.add(&entry);
        match entry {
            Entry::Began { hosts, jobs, boot, retries_failed, at_ms, .. } => {
                self.hosts = hosts;
                self.jobs = jobs;
                self.chronicle.close(self.last_ms);
                self.lives.begin(&boot, at_ms);
                if retries_failed {
                    self.bad.clear();
                }
            }
            Entry::HostAdded(host) => drop(host.add_to(&mut self.hosts)),
            Entry::Downloaded { until, .. } => self.lives.bring(until),
            Entry::Ended { at_ms, .. } if !self.lives.is_download() => self.pass(at_ms),
            Entry::Manager { record: Record::Saved(_), .. } => {}
            // A download records these too.
            Entry::Manager {
                record: Record::Grown { .. } | Record::Closed { .. } | Record::Appended { .. }, ..
            } => {}
            Entry::Manager { record, at_ms } => {
                self.pass(at_ms);
                self.add_record(record, at_ms);
            }
            Entry::Aside { aside: Aside::InVain { task, attempt, host, ran_ms, why }, at_ms } => {
                self.pass(at_ms);
                let outcome = match why {
                    Why::Failed => return self.date(attempt, ran_ms),
                    Why::Lost => Outcome::Lost,
                    Why::Stopped => Outcome::Stopped,
                    Why::Slower => Outcome::Slower,
                };
                // A titan that has adopted it doesn't know how long it had run before.
                let before_ms = self.left.remove(&attempt).map(|left| left.start_ms);
                let start_ms = before_ms.unwrap_or(at_ms.saturating_sub(ran_ms));
                self.add_attempt(task, host.0, start_ms..at_ms, outcome);
            }
            Entry::Aside { aside: Aside::LeftRunning { task, attempt, host, ran_ms }, at_ms } => {
                self.pass(at_ms);
                let host = host.0;
                let start_ms = at_ms.saturating_sub(ran_ms);
                let outcome = Outcome::Stopped;
                self.left.insert(attempt, Attempt { task, host, start_ms, end_ms: at_ms, outcome, memory_bytes: 0 });
            }
            Entry::Aside { aside, at_ms } => self.chronicle.add(aside, at_ms),
            _ => {}
        }
    }

    /// Notes that something has happened at that time.
    fn pass(&mut self, at_ms: u64) {
        self.lives.note(at_ms);
        self.last_ms = self.last_ms.max(at_ms);
    }

    fn add_attempt(&mut self, task: TaskId, host: u32, span_ms: Range<u64>, outcome: Outcome) {
        let Range { start: start_ms, end: end_ms } = span_ms;
        self.attempts.push(Attempt { task, host, start_ms, end_ms, outcome, memory_bytes: 0 });
    }

    /// Notes how long a failed attempt ran. Its failure may be noted before or after that.
    fn date(&mut self, attempt: AttemptId, ran_ms: u64) {
        match self.undated.remove(&attempt).and_then(|at| self.attempts.get_mut(at)) {
            Some(failed) => failed.start_ms = failed.end_ms.saturating_sub(ran_ms),
            None => drop(self.ran_ms.insert(attempt, ran_ms)),
        }
    }

    fn add_record(&mut self, record: Record, at_ms: u64) {
        match record {
            Record::Given { attempt, .. } => drop(self.given.insert(attempt, at_ms)),
            Record::AttemptFailed { task, attempt, host, is_its_own, .. } => {
                self.left.remove(&attempt);
                if is_its_own {
                    self.failed.insert(task, self.attempts.len());
                }
                let given_ms = self.given.remove(&attempt).unwrap_or(at_ms);
                let start_ms = match self.ran_ms.remove(&attempt) {
                    Some(ran_ms) => at_ms.saturating_sub(ran_ms),
                    None => {
                        self.undated.insert(attempt, self.attempts.len());
                        given_ms
                    }
                };
                self.add_attempt(task, host.0, start_ms..at_ms, Outcome::Retried);
            }
            Record::Control { .. } => {}
            Record::HostFault { host } => self.faults.push(Fault { host: host.0, at_ms }),
            Record::Ended { end, summary } => {
                self.end(end, summary.map(|summary| summary.compute_us), at_ms);
            }
            Record::Grown { .. }
            | Record::Over { .. }
            | Record::Closed { .. }
            | Record::Appended { .. }
            | Record::Saved(_)
            | Record::Kept(_) => {}
        }
    }

    fn end(&mut self, end: TaskEnd, compute_us: Option<u64>, at_ms: u64) {
        if let Some(attempt) = end.attempt {
            self.left.remove(&attempt);
            self.given.remove(&attempt);
        }
        let wall_us = end.process.map(|process| process.wall_us).or(compute_us);
        let start_ms = at_ms.saturating_sub(wall_us.unwrap_or(0) / 1_000);
        let memory_bytes = end.process.map_or(0, |ProcessEnd { max_rss_bytes, .. }| max_rss_bytes);
        match (end.state, end.host) {
            (Lifecycle::Completed, Some(host)) => {
                let task = end.task;
                let host = host.0;
                let outcome = Outcome::Completed;
                self.attempts.push(Attempt { task, host, start_ms, end_ms: at_ms, outcome, memory_bytes });
            }
            (Lifecycle::Failed, _) => {
                if let Some(last) = self.failed.remove(&end.task).and_then(|at| self.attempts.get_mut(at)) {
                    last.outcome = Outcome::Failed;
                    last.start_ms =
                        wall_us.map_or(last.start_ms, |wall_us| last.end_ms.saturating_sub(wall_us / 1_000));
                    last.memory_bytes = memory_bytes;
                }
            }
            _ => {}
        }
        // A task may have ended before, for the titan before.
        self.bad.remove(&end.task);
        if end.state != Lifecycle::Completed
            && let Some(reason) = end.reason.clone()
        {
            self.bad.insert(end.task, Bad { end, reason });
        }
    }

    /// Adds what runs at the moment. The journal may have more recent news of it.
    fn add_running(&mut self, workers: &[LiveWorker]) {
        self.last_ms = self.last_ms.max(now_ms());
        let mut running = SortedMap::new();
        for worker in workers {
            let Some(host) = self.hosts.iter().position(|host| *host == worker.host) else { continue };
            for LiveTask { job, task, attempt, seconds, .. } in &worker.running {
                if let Some(attempt) = AttemptId::parse(attempt) {
                    self.left.remove(&attempt);
                }
                let task = TaskId { job: JobId(*job), index: *task };
                let host = host as u32;
                let start_ms = self.last_ms.saturating_sub((seconds * 1e3) as u64);
                running.insert((task, host), start_ms);
            }
        }
        for ended in self.attempts.iter().filter(|attempt| attempt.outcome == Outcome::Completed) {
            running.remove(&(ended.task, ended.host));
        }
        for ((task, host), start_ms) in running {
            self.add_attempt(task, host, start_ms..self.last_ms, Outcome::Runs);
        }
    }

    /// Returns the time in which titans worked on the batch, in milliseconds.
    pub(super) fn worked_ms(&self) -> u64 {
        self.last_ms.saturating_sub(self.first_ms()).saturating_sub(self.paused_ms).max(1)
    }

    /// Guesses when attempts began of which nobody noted how long they ran. They may have waited on their host: so they began at the earliest
    /// when the attempt before them had ended there.
    fn date_failed(&mut self) {
        let undated: HashSet<usize> = self.undated.values().copied().collect();
        let mut last_ends = vec![0; self.hosts.len()];
        for (place, attempt) in self.attempts.iter_mut().enumerate() {
            let Some(last) = last_ends.get_mut(attempt.host as usize) else { continue };
            if undated.contains(&place) && attempt.outcome == Outcome::Retried {
                attempt.start_ms = attempt.start_ms.max(*last).min(attempt.end_ms);
            }
            *last = attempt.end_ms;
        }
    }

    pub(super) fn host(&self, host: u32) -> &str {
        self.hosts.get(host as usize).map_or("?", String::as_str)
    }

    pub(super) fn job(&self, job: JobId) -> &str {
        self.jobs.get(job.0 as usize).map_or("?", |job| job.name.as_str())
    }

    pub(super) fn is_service(&self, attempt: &Attempt) -> bool {
        self.services.contains(&attempt.task.job)
    }

    pub(super) fn label(&self, task: TaskId) -> String {
        label(&self.jobs, task)
    }

    pub(super) fn first_ms(&self) -> u64 {
        self.began_ms.first().copied().unwrap_or(self.last_ms)
    }

    /// Returns a command that runs a task again by itself, as it can be pasted into sh.
    pub(super) fn alone(&self, task: TaskId) -> Option<String> {
        let batch = self.batch.as_ref()?;
        let job = batch.jobs.get(task.job.0 as usize)?;
        if let Kind::File(file) = &batch.kind {
            let number = match &job.values {
                Values::Array(array) if !array.axes.is_empty() => format!(":{}", task.index / self.group(task.job) + 1),
                _ => String::new(),
            };
            let file = pattern::shell::for_paste(&[file.path.to_string_lossy().into_owned().into_bytes()]);
            return Some(format!("titan batch --only {}{number} {}", job.name, String::from_utf8_lossy(&file)));
        }
        let values = self.values.get(&task).cloned().unwrap_or_default();
        let is_command = matches!(job.run, Run::Command(_) | Run::Shell(_));
        let words = is_command.then(|| words_of(&job.run, &values, u64::from(task.index) + 1))?;
        let words: Vec<Vec<u8>> = words.iter().map(Word::shown).collect();
        // Values of variables may be passwords.
        let env = job.env.iter().map(|variable| format!("{}=… ", String::from_utf8_lossy(&variable.name)));
        let folder = pattern::shell::for_paste(&[batch.folder.to_string_lossy().into_owned().into_bytes()]);
        let folder = String::from_utf8_lossy(&folder).into_owned();
        let line = pattern::shell::for_paste(&words);
        Some(format!("cd {folder} && {}{}", env.collect::<String>(), String::from_utf8_lossy(&line)))
    }

    fn group(&self, job: JobId) -> u32 {
        self.jobs.get(job.0 as usize).map_or(1, |job| job.group.max(1))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use titan_manager::HostId;
    use titan_proto::id::Epoch;

    use super::*;

    pub(crate) const HOST: HostId = HostId(0);

    pub(crate) fn attempt(number: u32) -> AttemptId {
        AttemptId { epoch: Epoch(1), number }
    }

    pub(crate) fn aside(aside: Aside, at_ms: u64) -> Entry {
        Entry::Aside { aside, at_ms }
    }

    pub(crate) fn in_vain(number: u32, ran_ms: u64, why: Why, at_ms: u64) -> Entry {
        let task = TaskId { job: JobId(0), index: number };
        let attempt = attempt(number);
        aside(Aside::InVain { task, attempt, host: HOST, ran_ms, why }, at_ms)
    }

    pub(crate) fn failed(number: u32, at_ms: u64) -> Entry {
        let task = TaskId { job: JobId(0), index: number };
        let attempt = attempt(number);
        let reason = String::new();
        Entry::Manager { record: Record::AttemptFailed { task, attempt, host: HOST, reason, is_its_own: true }, at_ms }
    }

    /// Tells of a batch on one host that begins at 1 s.
    pub(crate) fn story(entries: impl IntoIterator<Item = Entry>) -> Story {
        let mut story = Story { hosts: vec!["a".to_owned()], began_ms: vec![1_000], ..Story::default() };
        entries.into_iter().for_each(|entry| story.add(entry));
        story.date_failed();
        story
    }

    #[test]
    fn tries_that_failed_begin_when_they_began_wherever_that_is_noted() {
        let early = in_vain(1, 300, Why::Failed, 2_000);
        let late = in_vain(2, 400, Why::Failed, 3_000);
        let story = story([early, failed(1, 2_000), failed(2, 3_000), late, failed(3, 5_000)]);
        let spans: Vec<(u64, u64)> = story.attempts.iter().map(|attempt| (attempt.start_ms, attempt.end_ms)).collect();
        assert_eq!(spans, [(1_700, 2_000), (2_600, 3_000), (5_000, 5_000)], "of the last one nothing is known");
    }
}
