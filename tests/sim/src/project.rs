//! The user's project directory, which holds the tasks' input files and receives their output files.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use titan_proto::id::TaskId;
use titan_random::SeededRng;

use crate::disk::list_files_recursively;
use crate::scenario::{JobPlan, SimScenario, ValueSource};

/// Name of the file that holds the list of values, or the data to split into chunks.
pub(crate) const SOURCE_FILE: &str = "source";
/// Path of a task's input file, without the task number.
pub(crate) const INPUT_PREFIX: &str = "in/";
/// Number of lines of [`SOURCE_FILE`] that each task receives, if the file is split into chunks.
pub(crate) const LINES_PER_CHUNK: u64 = 3;
const LINE_BYTES: u64 = 16;

/// File contents by relative path.
pub(crate) type FileContents = BTreeMap<String, Vec<u8>>;

pub(crate) struct SimProject {
    path: PathBuf,
    /// The files that exist before the batch starts.
    pub(crate) inputs: FileContents,
}

impl SimProject {
    pub(crate) fn create(scenario: &SimScenario, path: PathBuf) -> io::Result<Self> {
        let inputs = generate_inputs(scenario);
        fs::create_dir_all(path.join(INPUT_PREFIX))?;
        for (relative_path, content) in &inputs {
            let mut file = File::create(path.join(relative_path))?;
            file.write_all(content)?;
            // Use a fixed mtime: it is encoded in messages, whose lengths must be reproducible.
            file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(1 << 30))?;
        }
        Ok(Self { path, inputs })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn read(&self, relative_path: &str) -> Option<Vec<u8>> {
        fs::read(self.path.join(relative_path)).ok()
    }

    pub(crate) fn read_all(&self) -> FileContents {
        let read_entry =
            |path: PathBuf| Some((path.strip_prefix(&self.path).ok()?.to_str()?.to_owned(), fs::read(&path).ok()?));
        list_files_recursively(&self.path).into_iter().filter_map(read_entry).collect()
    }
}

/// Generates the files that exist before the batch starts.
fn generate_inputs(scenario: &SimScenario) -> FileContents {
    let mut inputs = FileContents::new();
    let mut rng = SeededRng::new(scenario.seed);
    for job in &scenario.jobs {
        let input_count = if job.files.has_input { job.tasks.len() as u32 } else { 0 };
        let task_input_paths = (0..input_count).map(input_path);
        // A job that syncs the project gets one more file, which no task declares as an input.
        for relative_path in task_input_paths.chain(job.files.syncs_project.then(|| "script".to_owned())) {
            let length = rng.pick(&[0, 10, 10, 50, 50, 200, 200, 200, 1_000, 20_000]);
            inputs.insert(relative_path, rng.bytes(length));
        }
        if job.source == ValueSource::File {
            inputs.insert(SOURCE_FILE.to_owned(), initial_values(job).join(&b'\n'));
        } else if job.source.is_chunked() {
            let format_line = |number| format!("{number:0width$}\n", width = LINE_BYTES as usize - 1).into_bytes();
            inputs.insert(
                SOURCE_FILE.to_owned(),
                (0..job.tasks.len() as u64 * LINES_PER_CHUNK).flat_map(format_line).collect(),
            );
        }
    }
    inputs
}

/// Returns the parameter value of the task at `index`.
pub(crate) fn task_value(index: u32) -> String {
    format!("value{index}")
}

/// Returns the values that a job is submitted with, which exclude those that the user adds later.
pub(crate) fn initial_values(plan: &JobPlan) -> Vec<Vec<u8>> {
    (0..(plan.tasks.len() - plan.added_task_count) as u32).map(|index| task_value(index).into_bytes()).collect()
}

/// Returns the byte range of a task's chunk in [`SOURCE_FILE`].
pub(crate) fn chunk_range(index: u32) -> Range<usize> {
    let index = index as usize;
    let chunk_bytes = (LINES_PER_CHUNK * LINE_BYTES) as usize;
    index * chunk_bytes..(index + 1) * chunk_bytes
}

/// Returns the path of the input file of the task at `index`. Task numbers start at 1.
pub(crate) fn input_path(index: u32) -> String {
    format!("{INPUT_PREFIX}{}", index + 1)
}

/// Returns the path of a job's output files, without the task number.
pub(crate) fn output_prefix(job_index: usize) -> String {
    format!("out/job{job_index}-")
}

pub(crate) fn output_path(task: TaskId) -> String {
    format!("{}{}", output_prefix(task.job.0 as usize), task.index + 1)
}
