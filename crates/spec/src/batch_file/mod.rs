//! The batch file of `titan batch`: it is read from TOML, and checked as far as possible without running it. All problems are reported at
//! once, each with its place.
//!
//! # Layout
//! - this file: the content of a batch file.
//! - [`axis`]: arrays and their values; [`split`]: an axis over the chunks of a file.
//! - [`names`]: the names of all jobs.
//! - [`only`]: selects one job or task.
//! - [`template`]: `{axis}` in texts.
//! - [`service`]: one `[[service]]`; [`job`]: one `[[job]]`; [`run`]: what it runs; [`settings`]: the keys that it has in common with `[defaults]`.
//! - [`check`]: problems between jobs; [`waits`]: which job waits for which; [`requests`]: requests that no host can meet.

mod axis;
mod check;
mod job;
mod names;
pub mod only;
mod requests;
mod run;
mod service;
mod settings;
mod split;
mod template;
mod waits;

use std::collections::VecDeque;
use std::ops::Range;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use titan_collections::SortedMap;
use titan_config::cluster::Cluster;
use titan_config::text::printable;
use titan_config::toml_file::anchor::Anchor;
use titan_config::toml_file::{ConfigError, Problems, Rules, Section, parse_long_document, read_long_text};
use titan_proto::files::BlobId;
use toml::Spanned;
use toml::de::DeValue;

use crate::batch::{Array, FileMark, Job, Values};
use crate::hosts::KnownHost;
use axis::Sets;

/// Most tasks of a job without `--yes`.
pub(crate) const MAX_UNASKED_TASKS: u64 = 10_000_000;

/// Longest batch file, in bytes: half a million jobs fit.
const MOST_FILE_BYTES: u64 = 64 << 20;

#[derive(Debug)]
pub struct BatchFile {
    pub name: String,
    /// The folder that all local paths are relative to.
    pub base: PathBuf,
    /// Jobs in the order in which they can be submitted: each after those that it waits for.
    pub entries: Vec<Entry>,
    /// Name and text of the file, for problems that are found later.
    file: String,
    text: String,
}

impl BatchFile {
    /// Returns the mark by which the file is known again, when it has been edited too.
    /// It is at `path`, which was typed as `shown`.
    pub fn mark(&self, path: &Path, shown: &Path) -> FileMark {
        let text = BlobId(Sha256::digest(&self.text).into());
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        FileMark { path, shown: shown.to_owned(), text }
    }

    /// Returns the file itself if there are no problems, and all problems otherwise.
    pub fn unless_any(self, problems: Problems) -> Result<Self, ConfigError> {
        let file = self.file.clone();
        let text = self.text.clone();
        problems.unless_any(&file, &text, self)
    }
}

/// A job of a batch file, and where its parts stand.
#[derive(Debug)]
pub struct Entry {
    pub job: Job,
    pub places: Places,
    /// True if nothing is wrong with the job by itself.
    is_sound: bool,
}

/// Positions of a job's parts in the text of the file, for problems that are found later.
#[derive(Debug)]
pub struct Places {
    job: Range<usize>,
    /// Values of the job's keys.
    keys: SortedMap<&'static str, Range<usize>>,
    /// Items of these arrays.
    inputs: Vec<Range<usize>>,
    outputs: Vec<Range<usize>>,
    after: Vec<Range<usize>>,
}

impl Places {
    /// Returns the place of a key's value, or that of the job if the key is missing.
    pub fn of(&self, key: &str) -> Range<usize> {
        self.keys.get(key).unwrap_or(&self.job).clone()
    }
}

impl Entry {
    pub fn array(&self) -> &Array {
        let Values::Array(array) = &self.job.values else { unreachable!("a file has only arrays") };
        array
    }

    /// Returns the values and the number of the task with this index.
    pub fn task(&self, index: u32) -> (Vec<Vec<u8>>, u64) {
        (self.array().values(index), u64::from(self.array().position(index)) + 1)
    }
}

/// Advice for a key that belongs to jobs.
const FOR_ALL: &str = "move this key under [defaults] to apply it to all jobs";

const FILE: Rules = Rules {
    name: "a batch file",
    keys: &["name", "base", "defaults", "job", "service"],
    aliases: &[],
    instead_of: &[
        ("jobs", "job"),
        ("default", "defaults"),
        ("task", "job"),
        ("tasks", "job"),
        ("services", "service"),
        ("env", FOR_ALL),
        ("cpus", FOR_ALL),
        ("memory", FOR_ALL),
        ("resources", FOR_ALL),
        ("where", FOR_ALL),
        ("timeout", FOR_ALL),
        ("retries", FOR_ALL),
        ("priority", FOR_ALL),
        ("workdir", FOR_ALL),
        ("setup", FOR_ALL),
        ("host", "define hosts in a cluster file: titan batch --cluster cluster.toml"),
    ],
};

/// Facts from outside the file that it is checked against.
#[derive(Debug, Clone, Default)]
pub struct Surroundings {
    /// True if more than ten million tasks are meant.
    pub yes: bool,
    /// Known properties of the hosts. If there are none, requests aren't checked.
    pub hosts: Vec<KnownHost>,
    /// The file as titan 0.1.0 has recorded it, for a batch that it has begun.
    pub recorded: Option<RecordedFile>,
    /// The user's home, for `~/`.
    pub home: Option<PathBuf>,
}

impl Surroundings {
    pub fn of(cluster: &Cluster) -> Self {
        Self { hosts: KnownHost::all(cluster), home: dirs::home_dir(), ..Self::default() }
    }
}

/// A batch file as titan 0.1.0 has recorded it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedFile {
    pub path: Vec<u8>,
    pub text: String,
    /// Sets that the file takes from elsewhere, in the order in which they are read.
    pub(crate) sets: VecDeque<Vec<Vec<u8>>>,
}

/// Reads a batch file. The error tells all of its problems.
pub fn read(path: &Path, surroundings: &Surroundings) -> Result<BatchFile, ConfigError> {
    let file = path.display().to_string();
    let text = match &surroundings.recorded {
        Some(recorded) => recorded.text.clone(),
        None => {
            read_long_text(path, &file, MOST_FILE_BYTES, "pass a batch file, for example: titan batch nightly.toml")?
        }
    };
    parse(path, &file, &text, surroundings)
}

pub fn parse(path: &Path, file: &str, text: &str, surroundings: &Surroundings) -> Result<BatchFile, ConfigError> {
    let document = parse_long_document(text, file, MOST_FILE_BYTES)?;
    let mut problems = if surroundings.recorded.is_some() { Problems::of_accepted() } else { Problems::default() };
    let mut top = Section::open(&FILE, &document, &mut problems);
    let stem = || path.file_stem().map(|stem| stem.to_string_lossy().into_owned()).unwrap_or_default();
    let name = top.string("name").unwrap_or_else(stem);
    let folder = path.parent().unwrap_or(Path::new(""));
    let home = surroundings.home.as_deref();
    let base = Anchor { folder, home }.path(&top.path("base").unwrap_or_default());
    let base = if base.as_os_str().is_empty() { PathBuf::from(".") } else { base };
    if top.has("base") && !base.is_dir() {
        top.refuse(
            "base",
            format!("base directory {} does not exist", printable(&base.to_string_lossy())),
            "create the directory first",
        );
    }
    let defaults = top.value("defaults");
    let jobs = tables(&mut top, "job");
    let services = tables(&mut top, "service");
    if jobs.is_none() && services.is_none() {
        problems.add(0..0, "the batch file defines no jobs", "add a [[job]] table");
    }
    let jobs = jobs.unwrap_or_default();
    let services = services.unwrap_or_default();
    let others = names::Others::of(&services, &jobs, &mut problems);
    let defaults =
        defaults.and_then(|defaults| settings::Settings::of_defaults(defaults, &mut problems)).unwrap_or_default();
    let mut sets = Sets::of(surroundings.recorded.as_ref());
    let anchor = Anchor { folder: &base, home };
    let services: Option<Vec<Entry>> =
        services.iter().map(|service| service::read(service, &others, &defaults, anchor, &mut problems)).collect();
    let read = |job| job::read(job, &others, &defaults, anchor, &mut sets, &mut problems);
    let jobs: Option<Vec<Entry>> = jobs.iter().copied().map(read).collect();
    let entries = services.zip(jobs).map(|(services, jobs)| services.into_iter().chain(jobs).collect());
    // Jobs refer to each other by position, so they can't be checked if one of them isn't a table.
    let entries = entries.map_or_else(Vec::new, |entries| check::check(entries, anchor, surroundings, &mut problems));
    BatchFile { name, base, entries, file: file.to_owned(), text: text.to_owned() }.unless_any(problems)
}

/// Returns the tables of an array such as `[[job]]`. None: there is no such key.
fn tables<'t>(top: &mut Section<'t, '_>, key: &str) -> Option<Vec<&'t Spanned<DeValue<'t>>>> {
    match top.value(key)?.get_ref() {
        DeValue::Array(tables) if !tables.is_empty() => Some(tables.iter().collect()),
        _ => {
            top.refuse(key, format!("{key} must be an array of tables"), format!("use [[{key}]]"));
            Some(Vec::new())
        }
    }
}

#[cfg(test)]
mod tests;
