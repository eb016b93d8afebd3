//! The warnings about files that tasks or axes may have got from an earlier run.

use titan_config::text::format_path_list;
use titan_project::report::OldFiles;
use titan_proto::id::JobId;
use titan_spec::batch::Batch;

/// Maximum number of warnings of each kind.
const MAX_WARNINGS: usize = 10;

pub(super) fn warnings(OldFiles { inputs, axes, deletable }: &OldFiles, batch: &Batch) -> Vec<String> {
    let job = |id: &JobId| &batch.jobs[id.0 as usize];
    let axis_warnings = axes.iter().take(MAX_WARNINGS).map(|((reader, producer), paths)| {
        format!(
            "warning: an axis of '{}' was read from {} before '{producer}' wrote there, so its values may be from an \
             earlier run\n  hint: add from = \"{producer}\" to the axis; if this is intended, set accumulate = true",
            job(reader).name,
            format_path_list(paths),
            producer = job(producer).name
        )
    });
    let input_warnings = inputs.iter().take(MAX_WARNINGS).map(|((reader, producer), paths)| {
        let name = &job(producer).name;
        let waits_for = |waiting: &JobId, other: &JobId| {
            job(waiting).dependencies.iter().any(|dependency| dependency.job == *other)
        };
        let has_job_input = job(reader).sync.is_none() && job(reader).input_jobs().any(|other| other == *producer);
        let or_delete = if deletable.contains(&(*reader, *producer)) { ", or delete them" } else { "" };
        let fix = if reader == producer || has_job_input || waits_for(producer, reader) {
            format!("keep inputs and outputs apart{or_delete}")
        } else if job(reader).sync.is_none() {
            format!("to get only this run's files, use inputs = [{{ job = \"{name}\" }}] instead of their paths")
        } else if waits_for(reader, producer) {
            format!("add the outputs to 'exclude'{or_delete}")
        } else {
            format!("add after = [\"{name}\"]{or_delete}")
        };
        format!(
            "warning: '{}' got files like the outputs of '{name}' that no task it waited for had produced, so they may \
             be from an earlier run: {}\n  hint: {fix}; if this is intended, set accumulate = true",
            job(reader).name,
            format_path_list(paths)
        )
    });
    axis_warnings.chain(input_warnings).collect()
}
