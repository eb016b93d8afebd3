//! Refuses options that would write the same file, or overwrite a file that defines the batch.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use titan_config::Error;
use titan_config::text::printable;
use titan_config::values::WarningHandler;
use titan_config::values::combine::ValueRow;
use titan_fs::output::is_special_file;
use titan_spec::batch::{Batch, BatchKind, Job, JobValues, ListSourceKind, RunSpec};
use titan_spec::output_check::canonical_path;
use titan_store::values;

/// Number of tasks of each job whose outputs are compared, so that the check does not delay a large batch.
const MAX_CHECKED_TASKS: usize = 1_000;

pub fn check_distinct(batch: &Batch) -> Result<(), Error> {
    let conflict = |message: String| Err(Error::usage(printable(&message)).with_hint("use a different path for each"));
    let mut options_by_path = BTreeMap::new();
    for (option, path) in option_paths(batch) {
        let full_path = batch.working_dir.join(&path);
        if !is_special_file(&full_path)
            && let Some(other) = options_by_path.insert(canonical_path(&full_path), option)
        {
            return conflict(format!("--{other} and --{option} both write to {}", path.display()));
        }
    }
    if options_by_path.is_empty() {
        return Ok(());
    }
    for (role, path) in other_paths(batch) {
        if let Some(option) = options_by_path.get(&canonical_path(&batch.root.join(&path))) {
            return conflict(format!("--{option} would overwrite {}, which is {role}", path.display()));
        }
    }
    Ok(())
}

/// Returns the paths that Titan itself writes, each with the name of its option.
fn option_paths(batch: &Batch) -> Vec<(&str, PathBuf)> {
    let output = &batch.output;
    let mut paths = Vec::new();
    for job in &batch.jobs {
        if let RunSpec::Kernel(run) = &job.run {
            paths.extend(run.outputs.iter().map(|(name, target)| (name.as_str(), target.path().map(PathBuf::from))));
        }
    }
    paths.extend([
        ("report", output.report_path.clone()),
        ("metrics", output.metrics_path.clone()),
        ("joblog", output.joblog_path.clone()),
        ("results", output.results_dir.clone()),
        ("results", output.results_dir.as_ref().map(|dir| dir.join("results.csv"))),
    ]);
    paths.into_iter().filter_map(|(option, path)| Some((option, path?))).collect()
}

/// Returns the other files of the batch, each with its role.
fn other_paths(batch: &Batch) -> Vec<(&'static str, PathBuf)> {
    let mut paths = Vec::new();
    if let BatchKind::File(file) = &batch.kind {
        paths.push(("the batch file", file.path.clone()));
    }
    for job in &batch.jobs {
        if let JobValues::Lists(lists) = &job.values {
            for source in &lists.sources {
                if let ListSourceKind::File(path) = &source.kind {
                    paths.push(("the input", path.clone()));
                }
            }
        }
        for (values, number) in first_rows(batch, job).iter().zip(1..) {
            // An invalid path fails its task.
            let outputs = job
                .outputs
                .iter()
                .flat_map(|output| output.outputs(values, number, &job.derived.project_dir))
                .flatten();
            paths.extend(
                outputs.map(|output| {
                    ("an output of a task", output.local_path(&output.pattern.text).as_path().to_owned())
                }),
            );
        }
    }
    paths
}

/// Returns the values of the job's first tasks. If they do not matter or are not known yet, returns one empty row.
fn first_rows(batch: &Batch, job: &Job) -> Vec<ValueRow> {
    match &job.values {
        _ if !job.outputs.iter().any(|output| output.has_placeholders()) => vec![ValueRow::new()],
        JobValues::Array(array) => {
            (0..array.count() as u32).take(MAX_CHECKED_TASKS).map(|index| array.values(index)).collect()
        }
        JobValues::Lists(lists) if lists.pipe_name().is_none() && lists.split_rules.is_none() => {
            // The run reports any problem with the values.
            let ignore_warnings: WarningHandler = Arc::new(|_| ());
            let inputs = values::open(lists, &batch.working_dir, None, &ignore_warnings);
            inputs.into_iter().flat_map(|inputs| inputs.values).take(MAX_CHECKED_TASKS).flatten().collect()
        }
        _ => vec![ValueRow::new()],
    }
}
