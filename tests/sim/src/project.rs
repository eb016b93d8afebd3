//! The user's directory: the inputs of the tasks, and the outputs that Titan delivers.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use titan_proto::id::TaskId;
use titan_random::Random;

use crate::disk::files_below;
use crate::scenario::{JobPlan, Scenario, ValueSource};

/// The list of values, or the data that is split.
pub(crate) const SOURCE_FILE: &str = "source";
/// The path of a task's input, without its number.
pub(crate) const INPUT_PREFIX: &str = "in/";
pub(crate) const LINES_PER_CHUNK: u64 = 3;
const LINE_BYTES: u64 = 16;

/// File contents by relative path.
pub(crate) type Tree = BTreeMap<String, Vec<u8>>;

pub(crate) struct Project {
    path: PathBuf,
    /// The files that exist before the batch starts.
    pub(crate) inputs: Tree,
}

impl Project {
    pub(crate) fn create(scenario: &Scenario, path: PathBuf) -> io::Result<Self> {
        let inputs = inputs(scenario);
        fs::create_dir_all(path.join(INPUT_PREFIX))?;
        for (name, content) in &inputs {
            let mut file = File::create(path.join(name))?;
            file.write_all(content)?;
            // The time ends up in messages, whose lengths must be reproducible.
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(1 << 30))?;
        }
        Ok(Self { path, inputs })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn read(&self, name: &str) -> Option<Vec<u8>> {
        fs::read(self.path.join(name)).ok()
    }

    pub(crate) fn read_all(&self) -> Tree {
        let read =
            |path: PathBuf| Some((path.strip_prefix(&self.path).ok()?.to_str()?.to_owned(), fs::read(&path).ok()?));
        files_below(&self.path).into_iter().filter_map(read).collect()
    }
}

fn inputs(scenario: &Scenario) -> Tree {
    let mut inputs = Tree::new();
    let mut random = Random::new(scenario.seed);
    for job in &scenario.jobs {
        let own = (0..job.tasks.len() as u32).filter(|_| job.files.has_input).map(input_path);
        for name in own.chain(job.files.syncs.then(|| "script".to_owned())) {
            let length = random.pick(&[0, 10, 10, 50, 50, 200, 200, 200, 1_000, 20_000]);
            inputs.insert(name, random.bytes(length));
        }
        if job.source == ValueSource::File {
            inputs.insert(SOURCE_FILE.to_owned(), values(job).join(&b'\n'));
        } else if job.source.is_split() {
            let line = |number| format!("{number:0width$}\n", width = LINE_BYTES as usize - 1).into_bytes();
            inputs
                .insert(SOURCE_FILE.to_owned(), (0..job.tasks.len() as u64 * LINES_PER_CHUNK).flat_map(line).collect());
        }
    }
    inputs
}

pub(crate) fn value_of(index: u32) -> String {
    format!("value{index}")
}

/// Returns the values that a job is submitted with.
pub(crate) fn values(plan: &JobPlan) -> Vec<Vec<u8>> {
    (0..(plan.tasks.len() - plan.added) as u32).map(|index| value_of(index).into_bytes()).collect()
}

/// Returns the position of a task's chunk in [`SOURCE_FILE`].
pub(crate) fn chunk_of(index: u32) -> Range<usize> {
    let index = index as usize;
    let bytes = (LINES_PER_CHUNK * LINE_BYTES) as usize;
    index * bytes..(index + 1) * bytes
}

pub(crate) fn input_path(index: u32) -> String {
    format!("{INPUT_PREFIX}{}", index + 1)
}

/// Returns the path of a job's outputs, without the task's number.
pub(crate) fn output_prefix(job: usize) -> String {
    format!("out/job{job}-")
}

pub(crate) fn output_path(task: TaskId) -> String {
    format!("{}{}", output_prefix(task.job.0 as usize), task.index + 1)
}
