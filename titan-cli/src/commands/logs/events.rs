//! Lists the events in the journal of a batch.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use serde_json::{Value, json};
use titan_collections::SortedMap;
use titan_config::text::printable;
use titan_config::units::human_duration;
use titan_engine::json::line;
use titan_manager::journal::{Boot, Entry, JobName};
use titan_manager::{Lifecycle, Record, TaskEnd};
use titan_proto::id::{AttemptId, TaskId};
use titan_store::view;
use titan_store::view::label;

use super::{LogsArgs, Source};
use crate::commands::status::time;
use crate::exit::{self, Failure};
use crate::progress::describe_control;
use crate::signals::Signals;

/// Prints the events so far; with `-f` also new ones, until the batch ends.
pub(super) async fn print(args: &LogsArgs, mut source: Source) -> Result<u8, Failure> {
    let mut signals = Signals::listen()?;
    // Events are recognised by content, not by position: `titan attach` replaces the hosts' journal with a local one that has other entries.
    let hasher = RandomState::new();
    let mut printed = HashSet::<u64>::new();
    let mut was_running = true;
    loop {
        let is_running = source.is_running();
        let batch = source.seen();
        let mut names = Names::default();
        let mut lines = String::new();
        let mut new = Vec::new();
        let mut has_end = false;
        view::read(&batch.path, |entry| {
            let event = names.event(&entry);
            names.take(&entry);
            if let Some(event) = event {
                has_end = matches!(entry, Entry::Ended { is_final: true, .. });
                let key = match &entry {
                    // The two journals may have different times for the end of a task with output files.
                    Entry::Manager { record: Record::Ended { end, .. }, .. } if end.has_result => {
                        hasher.hash_one((event.kind, end.task, end.attempt))
                    }
                    _ => hasher.hash_one((event.at_ms, event.kind, &event.label, &event.host, &event.what)),
                };
                if !printed.contains(&key) {
                    new.push(key);
                    lines.push_str(&if args.json { line("event", event.json()) } else { event.text() });
                    lines.push('\n');
                }
            }
        })?;
        printed.extend(new);
        crate::tell::print(lines)?;
        // The hosts' status and journal are fetched separately, so either may show the end one request before the other.
        let expects_more = if source.snapshot.is_some() { !has_end && (is_running || was_running) } else { is_running };
        was_running = is_running;
        if !args.follow || !expects_more {
            return Ok(exit::SUCCESS);
        }
        if !source.looks_again(&mut signals).await? {
            return Ok(exit::SUCCESS);
        }
    }
}

/// Names of jobs and hosts, as far as the journal was read.
#[derive(Default)]
pub(super) struct Names {
    jobs: Vec<JobName>,
    hosts: Vec<String>,
    /// Where the latest manager ran.
    boot: Option<Boot>,
    /// Tasks that hosts have, with the attempts and the hosts.
    given: SortedMap<AttemptId, (TaskId, u32)>,
}

#[derive(Default)]
struct Event {
    at_ms: u64,
    task: Option<TaskId>,
    label: Option<String>,
    kind: &'static str,
    host: Option<String>,
    reason: Option<String>,
    seconds: Option<f64>,
    what: String,
}

impl Names {
    pub(super) fn take(&mut self, entry: &Entry) {
        if let Entry::Began { hosts, jobs, boot, .. } = entry {
            self.hosts = hosts.clone();
            self.jobs = jobs.clone();
            self.boot = Some(boot.clone());
        }
        if let Entry::HostAdded(host) = entry {
            host.add_to(&mut self.hosts);
        }
        if let Entry::Manager { record: Record::Given { task, attempt, host }, .. } = entry {
            self.given.insert(*attempt, (*task, host.0));
        }
    }

    pub(super) fn host(&self, number: u32) -> Option<String> {
        self.hosts.get(number as usize).cloned()
    }

    fn event(&self, entry: &Entry) -> Option<Event> {
        let of_batch = |at_ms: u64, kind, what: String| Event { at_ms, kind, what, ..Event::default() };
        match entry {
            Entry::Began { hosts, boot, at_ms, .. } => {
                let what = match (&self.boot, boot) {
                    (None, _) => "STARTED",
                    (Some(Boot::Replicated), Boot::Replicated) => "STARTED (new leader)",
                    (Some(_), Boot::Replicated) => "STARTED (detached)",
                    (Some(_), _) => "STARTED (resumed)",
                };
                Some(of_batch(*at_ms, "BEGAN", format!("batch {what} on {}", printable(&hosts.join(", ")))))
            }
            Entry::Manager { record, at_ms } => self.of_record(record, *at_ms),
            Entry::Ended { verdict, is_final, at_ms, .. } => {
                let end = if *is_final { "FINISHED" } else { "STOPPED (resumable)" };
                let what = format!(
                    "batch {end}: {} completed, {} failed, {} cancelled",
                    verdict.completed, verdict.failed, verdict.cancelled
                );
                Some(of_batch(*at_ms, "ENDED", what))
            }
            Entry::HostAdded(host) => {
                let what = format!("added host {}", printable(&host.name));
                Some(Event { reason: Some(what.clone()), ..of_batch(host.at_ms, "CONTROL", what) })
            }
            Entry::Taken { .. }
            | Entry::Identified { .. }
            | Entry::Reopened { .. }
            | Entry::Placed { .. }
            | Entry::Told { .. }
            | Entry::Downloaded { .. }
            | Entry::Jobs(_)
            | Entry::Output(_)
            | Entry::Changed { .. }
            | Entry::CancelRequested
            | Entry::ServiceFiles { .. }
            | Entry::Aside { .. } => None,
        }
    }

    fn of_record(&self, record: &Record, at_ms: u64) -> Option<Event> {
        let event = |task: TaskId, kind, host: Option<u32>, reason: Option<&String>, what: String| Event {
            at_ms,
            task: Some(task),
            label: Some(label(&self.jobs, task)),
            kind,
            host: host.and_then(|host| self.host(host)),
            reason: reason.cloned(),
            seconds: None,
            what,
        };
        match record {
            Record::Given { task, attempt, host } => {
                let what = if self.given.contains_key(attempt) { "ADOPTED by the new manager" } else { "ASSIGNED" };
                Some(event(*task, "GIVEN", Some(host.0), None, what.to_owned()))
            }
            Record::Over { attempt } => {
                let (task, host) = *self.given.get(attempt)?;
                let what = "REVERTED to pending: the attempt was interrupted or never started; the task runs again \
                            when the batch continues or is resumed"
                    .to_owned();
                Some(event(task, "TAKEN_BACK", Some(host), None, what))
            }
            Record::AttemptFailed { task, host, reason, .. } => {
                let what = format!("attempt failed: {}", printable(reason));
                Some(event(*task, "ATTEMPT_FAILED", Some(host.0), Some(reason), what))
            }
            Record::Ended { end: TaskEnd { task, state, host, reason, process, .. }, summary } => {
                let wall = process.map(|process| process.wall_us).or(summary.map(|summary| summary.compute_us));
                let wall = wall.filter(|_| *state == Lifecycle::Completed).map(Duration::from_micros);
                let (kind, mut what) = match state {
                    Lifecycle::Completed => ("COMPLETED", "COMPLETED".to_owned()),
                    Lifecycle::Failed => ("FAILED", "FAILED".to_owned()),
                    _ => ("CANCELLED", "CANCELLED".to_owned()),
                };
                if let Some(reason) = reason {
                    what.push_str(&format!(": {}", printable(reason)));
                }
                if let Some(wall) = wall {
                    what.push_str(&format!(" in {}", human_duration(wall)));
                }
                let event = event(*task, kind, host.map(|host| host.0), reason.as_ref(), what);
                Some(Event { seconds: wall.map(|wall| wall.as_secs_f64()), ..event })
            }
            Record::Control { control, .. } => {
                let what = describe_control(control, |host| self.host(host.0).unwrap_or_default());
                Some(Event { at_ms, kind: "CONTROL", reason: Some(what.clone()), what, ..Event::default() })
            }
            Record::Grown { .. }
            | Record::Closed { .. }
            | Record::Appended { .. }
            | Record::Kept(_)
            | Record::Saved(_)
            | Record::HostFault { .. } => None,
        }
    }
}

impl Event {
    fn text(&self) -> String {
        let at = time(self.at_ms);
        let at = at.as_str().unwrap_or("?");
        let task = self.label.as_ref().map(|label| format!("task {}  ", printable(label))).unwrap_or_default();
        let host = self.host.as_ref().map(|host| format!("  (host {})", printable(host))).unwrap_or_default();
        format!("{at}  {task}{}{host}", self.what)
    }

    fn json(&self) -> Value {
        // `event` keeps its released values; `kind` has the standard names.
        let kind = match self.kind {
            "BEGAN" => "STARTED",
            "GIVEN" => "ASSIGNED",
            "ENDED" => "STOPPED",
            "TAKEN_BACK" => "REVERTED",
            same => same,
        };
        json!({
            "at": time(self.at_ms),
            "kind": kind,
            "event": self.kind,
            "job": self.task.map(|task| task.job.0),
            "task": self.task.map(|task| task.index),
            "label": self.label,
            "host": self.host,
            "reason": self.reason,
            "seconds": self.seconds,
        })
    }
}
