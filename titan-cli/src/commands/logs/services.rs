//! Logs of services. They may grow and be cut as long as the batch runs.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde_json::json;
use titan_config::text::printable;
use titan_proto::id::TaskId;
use titan_store::live::{Live, LiveLog};
use titan_store::logs::files;

use super::{READ_BYTES, cannot_read};
use crate::exit::Failure;
use crate::tell::print;

/// The logs of a service's replicas.
pub(super) struct Logs(Vec<Log>);

/// The log of a replica, as far as it was printed.
struct Log {
    task: TaskId,
    /// Text before each line, which tells several replicas apart.
    prefix: String,
    open: Option<File>,
    /// Length of the log when it was told last, if hosts tell of it.
    told: u64,
    /// Beginning of a line that isn't whole yet.
    rest: Vec<u8>,
}

impl Logs {
    /// Returns the logs of those of these tasks that are replicas and have written something. None: there are none.
    pub(super) fn of(batch: &Path, tasks: impl Iterator<Item = (TaskId, String)>) -> Option<Self> {
        let live = Live::read(batch);
        let has_log = |task: TaskId| {
            files(batch, task).iter().any(|file| file.exists()) || live.iter().any(|live| log_in(live, task).is_some())
        };
        let log = |(task, label): (TaskId, String)| Log { task, prefix: label, open: None, told: 0, rest: Vec::new() };
        let mut logs: Vec<Log> = tasks.filter(|(task, _)| has_log(*task)).map(log).collect();
        if let [only] = &mut logs[..] {
            only.prefix.clear();
        }
        (!logs.is_empty()).then_some(Self(logs))
    }

    /// Prints what was added since the last call. `is_last`: nothing more comes.
    pub(super) fn tell(&mut self, batch: &Path, json: bool, is_last: bool) -> Result<(), Failure> {
        let live = Live::read(batch).unwrap_or_default();
        self.0.iter_mut().try_for_each(|log| match log_in(&live, log.task) {
            Some(news) => log.tell_news(news, json, is_last),
            None => log.tell(batch, json, is_last),
        })
    }
}

/// Returns what hosts tell of a replica's log.
fn log_in(live: &Live, task: TaskId) -> Option<&LiveLog> {
    live.logs.iter().find(|log| (log.job, log.task) == (task.job.0, task.index))
}

impl Log {
    fn tell(&mut self, batch: &Path, json: bool, is_last: bool) -> Result<(), Failure> {
        let [older, newer] = files(batch, self.task);
        if self.open.is_none() {
            self.open = File::open(older).ok();
            self.read(json)?;
            self.open = File::open(&newer).ok();
        }
        self.read(json)?;
        // A file that is full gives way to another of the same name.
        let number = |file: &File| file.metadata().map(|data| data.ino()).ok();
        let next = File::open(&newer).ok().filter(|next| self.open.as_ref().and_then(number) != number(next));
        if next.is_some() {
            self.open = next;
            self.read(json)?;
        }
        self.tell_rest(json, is_last)
    }

    /// Prints what is new in the end of a log. The log may have begun again on another host.
    fn tell_news(&mut self, news: &LiveLog, json: bool, is_last: bool) -> Result<(), Failure> {
        let LiveLog { bytes, end, .. } = news;
        let added = if self.told > *bytes || self.told == 0 { end.len() as u64 } else { bytes - self.told };
        let known = end.len() - (added as usize).min(end.len());
        if added > end.len() as u64 {
            let missing = added - end.len() as u64;
            self.rest.extend_from_slice(format!("\n[{missing} bytes omitted]\n").as_bytes());
        }
        self.rest.extend_from_slice(&end.as_bytes()[known..]);
        self.told = *bytes;
        self.tell_lines(json)?;
        self.tell_rest(json, is_last)
    }

    /// Prints the beginning of a line if nothing more comes.
    fn tell_rest(&mut self, json: bool, is_last: bool) -> Result<(), Failure> {
        if is_last && !self.rest.is_empty() {
            let rest = std::mem::take(&mut self.rest);
            self.print(&rest, json)?;
        }
        Ok(())
    }

    /// Prints the lines that are whole.
    fn tell_lines(&mut self, json: bool) -> Result<(), Failure> {
        let whole = self.rest.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
        let rest = self.rest.split_off(whole);
        let lines = std::mem::replace(&mut self.rest, rest);
        self.print(&lines, json)
    }

    fn read(&mut self, json: bool) -> Result<(), Failure> {
        let mut buffer = vec![0; READ_BYTES];
        while let Some(file) = &mut self.open {
            let length = file.read(&mut buffer).map_err(|error| cannot_read(&error))?;
            if length == 0 {
                break;
            }
            self.rest.extend_from_slice(&buffer[..length]);
            self.tell_lines(json)?;
        }
        Ok(())
    }

    fn print(&self, lines: &[u8], json: bool) -> Result<(), Failure> {
        if json && !lines.is_empty() {
            let text = titan_lifecycle::logs::record::text(lines);
            let object = json!({ "job": self.task.job.0, "task": self.task.index, "stream": "log", "text": text });
            return crate::tell::print_json("output", object).map(drop);
        }
        if self.prefix.is_empty() {
            return print(lines).map(drop);
        }
        let prefix = format!("{} | ", printable(&self.prefix));
        let told: Vec<u8> =
            lines.split_inclusive(|byte| *byte == b'\n').flat_map(|line| [prefix.as_bytes(), line].concat()).collect();
        print(told).map(drop)
    }
}
