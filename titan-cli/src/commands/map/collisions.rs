//! Rejects a command whose tasks would write the same output file, before any of them runs.
//!
//! Several tasks may share an output directory, so a path is rejected only if it is certain to be a file.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use titan_config::values::combine::ValueRow;
use titan_engine::tasks::command::task_files;
use titan_project::files::TaskFiles;
use titan_project::snapshot::list_shared_inputs;
use titan_proto::files::LocalPath;
use titan_spec::batch::{Batch, Job};
use titan_spec::paths::{DeclaredOutput, printable_path};

use crate::exit::{self, CliError};

/// Maximum number of tasks to compare. Collisions among later tasks are detected when those tasks finish.
pub(super) const MAX_CHECKED_TASKS: usize = 100_000;
/// Space-separated extensions that identify a path as a file even before it exists.
const FILE_EXTENSIONS: &str = "bin bz2 csv dat exr gif gz h5 hdf5 html jpeg jpg json jsonl log mat md mkv mp3 mp4 nc npy npz onnx \
    out pdf pickle pkl png pt pth rds safetensors svg tar tif tiff tsv txt wav webp xlsx xml xz yaml yml zip zst";

/// Fails if two tasks with different values declare the same output file. `value_rows` has one row per task.
pub(super) fn check<'v>(
    batch: &Batch,
    job: &Job,
    value_rows: impl Iterator<Item = &'v ValueRow>,
) -> Result<(), CliError> {
    // Maps each output path to the number and values of the first task that declares it.
    let mut first_writers: HashMap<LocalPath, (u64, &ValueRow)> = HashMap::new();
    for (task_number, values) in (1..).zip(value_rows) {
        let files = task_files(job, values, task_number, /* runs_in_scratch */ true).unwrap_or_default();
        for output in files.outputs.iter().filter(|output| !output.pattern.is_glob) {
            let (first_task_number, first_values) =
                *first_writers.entry(output.declared_path()).or_insert((task_number, values));
            // Tasks with the same values probably write the same content.
            if first_values == values || !is_certainly_file(batch, output) {
                continue;
            }
            if is_input(batch, job, &files, output) {
                return Ok(());
            }
            let path = output.declared_path();
            let message = format!(
                "tasks {first_task_number} and {task_number} would both write the output {}",
                printable_path(&path)
            );
            let hint = "give each task its own output with a placeholder such as {} or {#}, in both -o and the command; to skip this \
                        check, use --no-stage-check";
            return Err(CliError::with_hint(exit::USAGE, message, hint));
        }
    }
    Ok(())
}

/// Returns `true` if `output` is an existing file, or if it does not exist but has a well-known file extension.
fn is_certainly_file(batch: &Batch, output: &DeclaredOutput) -> bool {
    let path = batch.root.join(output.declared_path());
    let is_file_extension = |extension: &OsStr| {
        FILE_EXTENSIONS.split(' ').any(|candidate| candidate.as_bytes().eq_ignore_ascii_case(extension.as_bytes()))
    };
    path.metadata().map_or_else(|_| path.extension().is_some_and(is_file_extension), |metadata| metadata.is_file())
}

/// Returns `true` if `output` is also an input of the task. Tasks that leave such a file unchanged do not collide.
fn is_input(batch: &Batch, job: &Job, files: &TaskFiles, output: &DeclaredOutput) -> bool {
    let task_inputs = titan_project::files::listing::list(&batch.root, files.inputs()).unwrap_or_default();
    let shared_inputs = list_shared_inputs(batch, job, None).unwrap_or_default().files;
    task_inputs.iter().chain(&shared_inputs).any(|input| *input.task_path == *output.pattern.text)
}
