//! The messages for results that are wrong although their tasks have completed. Each names a way out.

use std::path::Path;

use titan_config::text::{format_path_list, printable};
use titan_project::report::ResultError;
use titan_proto::id::JobId;
use titan_spec::batch::{Batch, BatchKind};
use titan_store::hints;

pub(super) fn describe(error: &ResultError, batch: &Batch, batch_dir: &Path) -> String {
    let name = |job: &JobId| &batch.jobs[job.0 as usize].name;
    let (problem, hint) = match error {
        ResultError::SeveralWriters(paths) => {
            let declaration = if let BatchKind::File(_) = batch.kind { "in 'outputs'" } else { "with -o" };
            (
                format!("several tasks wrote {}, and their changes are not merged", format_path_list(paths)),
                format!("give each task its own file, or name the files that you need {declaration}"),
            )
        }
        ResultError::EditedLocally(paths) => (
            format!(
                "outputs were saved under other names, because these files are edited or in use: {}",
                format_path_list(paths)
            ),
            "merge the two versions, or run the batch again while the files are not in use".to_owned(),
        ),
        ResultError::Blocked(paths) => (
            format!("outputs are missing from the project: {}", format_path_list(paths)),
            format!(
                "download them with '{}'; for the next run, remove what is in their way, or declare them as outputs \
                 to write through a symlink",
                hints::batch_command(batch_dir, "fetch")
            ),
        ),
        ResultError::EarlyAxis { reader, writer, path } => (
            format!(
                "an axis of '{}' was read from {} before '{}' wrote there, so its values are outdated",
                name(reader),
                format_path_list([path]),
                name(writer)
            ),
            format!("add from = \"{}\" to the axis; if this is intended, set accumulate = true", name(writer)),
        ),
        ResultError::OutdatedJobs(jobs) => {
            let names: Vec<Vec<u8>> = jobs.iter().map(|job| name(job).clone().into_bytes()).collect();
            let command = hints::rerun_command(batch_dir, batch, "--force", name(&jobs[0])).unwrap_or_default();
            (
                format!(
                    "these jobs are outdated, because a task that they wait for ran again: {}",
                    format_path_list(&names)
                ),
                format!("rerun with: {command}"),
            )
        }
        ResultError::LostOnHost { host, reason } => return format!("{}: {}", printable(host), printable(reason)),
    };
    format!("{problem}\n  hint: {hint}")
}
