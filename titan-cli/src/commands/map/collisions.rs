//! Refuses a command whose tasks would all write the same output file, before any of them runs.
//!
//! Several tasks may share an output that is a directory. So a path is refused only if it is certain to be a file.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use titan_config::text::printable;
use titan_config::values::combine::Values;
use titan_engine::tasks::command::files;
use titan_project::files::TaskFiles;
use titan_project::snapshot::list_job;
use titan_spec::batch::{Batch, Job};
use titan_spec::paths::Output;

use crate::exit::{self, Failure};

/// Number of tasks that are compared. Collisions of later ones are found when they finish.
pub(super) const MAX_TASKS: usize = 100_000;
/// Extensions that directories do not have.
const FILE_EXTENSIONS: &str = "bin bz2 csv dat exr gif gz h5 hdf5 html jpeg jpg json jsonl log mat md mkv mp3 mp4 nc npy npz onnx \
    out pdf pickle pkl png pt pth rds safetensors svg tar tif tiff tsv txt wav webp xlsx xml xz yaml yml zip zst";

pub(super) fn check<'v>(batch: &Batch, job: &Job, tasks: impl Iterator<Item = &'v Values>) -> Result<(), Failure> {
    let mut writers: HashMap<Vec<u8>, (u64, &Values)> = HashMap::new();
    for (number, values) in (1..).zip(tasks) {
        let files = files(job, values, number, true).unwrap_or_default();
        for output in files.outputs.iter().filter(|output| !output.pattern.is_glob) {
            let (first, first_values) =
                *writers.entry(output.named().into_os_string().into_encoded_bytes()).or_insert((number, values));
            // Tasks with the same values may well write the same content.
            if first_values == values || !is_file(batch, output) {
                continue;
            }
            if is_input(batch, job, &files, output) {
                return Ok(());
            }
            let path = output.named();
            let problem = format!(
                "tasks {first} and {number} would both write the output {}",
                printable(&path.to_string_lossy())
            );
            let hint = "give each task its own output with a placeholder such as {} or {#}, in both -o and the command; to skip this \
                        check, use --no-stage-check";
            return Err(Failure::hinted(exit::USAGE, problem, hint));
        }
    }
    Ok(())
}

fn is_file(batch: &Batch, output: &Output) -> bool {
    let path = batch.root.join(output.named());
    let is_known = |extension: &OsStr| {
        FILE_EXTENSIONS.split(' ').any(|known| known.as_bytes().eq_ignore_ascii_case(extension.as_bytes()))
    };
    path.metadata().map_or_else(|_| path.extension().is_some_and(is_known), |metadata| metadata.is_file())
}

/// Returns true if the task is given the file. Tasks that leave it unchanged do not collide.
fn is_input(batch: &Batch, job: &Job, files: &TaskFiles, output: &Output) -> bool {
    let own = titan_project::files::listing::list(&batch.root, &files.inputs).unwrap_or_default();
    let shared = list_job(batch, job, None).unwrap_or_default().files;
    own.iter().chain(&shared).any(|input| input.place == output.pattern.text)
}
