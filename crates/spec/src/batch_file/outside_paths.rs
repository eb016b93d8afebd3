//! Gives each job the paths outside the project that the other jobs declare.

use std::collections::{BTreeMap, BTreeSet};

use titan_proto::files::{outside, parent_dirs};

use super::JobEntry;
use super::output_index::MAX_CHECKED_TASKS;
use super::path_shape::{PathShape, known_part, read_paths, text_with_unknowns};
use crate::batch::row_paths::NamedDirectories;
use crate::batch::translate::TranslatedPaths;
use crate::batch::{InputSpec, Job, JobValues, PathTemplate};

/// Makes all jobs spell the same file alike, if some reach it with `..` and others by its absolute path.
///
/// This changes commands, so one new row can rerun other tasks. It is therefore done only where inputs must be matched
/// with outputs.
pub(super) fn unify_spellings(entries: &mut [JobEntry]) {
    if !entries.iter().any(|entry| entry.is_valid && has_outside_output(entry)) {
        return;
    }
    let parent_count = entries.iter().filter(|entry| entry.is_valid).map(count_reached_parents).max().unwrap_or(0);
    if parent_count == 0 {
        return;
    }
    for JobEntry { job, .. } in entries.iter_mut().filter(|entry| entry.job.has_files()) {
        let mut project = job.derived.project_dir.clone();
        project.parent_count = parent_count;
        job.set_project_dir(project);
    }
}

fn has_outside_output(entry: &JobEntry) -> bool {
    entry.job.outputs.iter().any(|path| {
        let mut texts =
            rows_with_distinct_starts(entry, path).map(|(values, number)| path.expand_text(&values, number));
        texts.any(|text| outside::is_outside(&entry.job.derived.project_dir.local_path(&text)))
    })
}

/// Returns the highest number of `..` components that a path of the job starts with.
fn count_reached_parents(entry: &JobEntry) -> usize {
    let job = &entry.job;
    let count = |path: &[u8]| {
        job.derived.project_dir.local_path(path).split(|byte| *byte == b'/').take_while(|name| *name == b"..").count()
    };
    let mut highest = job.shared_inputs.iter().map(|input| count(input.pattern.text())).max().unwrap_or(0);
    for path in job.inputs.iter().filter_map(InputSpec::source).chain(&job.outputs) {
        for (values, number) in rows_with_distinct_starts(entry, path) {
            highest = highest.max(count(&path.expand_text(&values, number)));
        }
    }
    highest
}

/// Returns the first row of a job, or all rows if the path starts with a value.
fn rows_with_distinct_starts(entry: &JobEntry, path: &PathTemplate) -> impl Iterator<Item = (Vec<Vec<u8>>, u64)> {
    let row_count = if PathShape::new(&text_with_unknowns(path)).has_known_start() { 1 } else { MAX_CHECKED_TASKS };
    (0..entry.array().count().min(row_count) as u32).map(|index| entry.task_values_and_number(index))
}

/// `entries` must be in topological order.
pub(super) fn share(entries: &mut [JobEntry]) {
    share_outputs(entries);
    if entries.iter().any(|entry| entry.job.values.is_deferred()) {
        let directories = find_named_directories(entries);
        for entry in entries {
            if let JobValues::Deferred(array) = &mut entry.job.values {
                array.named_directories = directories.clone();
            }
        }
    }
}

/// Makes a command name its copies of the outputs that it gets without declaring their paths.
fn share_outputs(entries: &mut [JobEntry]) {
    // The paths of each job's outputs, and of the outputs of all its predecessors.
    let mut own_outputs: BTreeMap<usize, TranslatedPaths> = BTreeMap::new();
    let mut earlier_outputs = vec![TranslatedPaths::default(); entries.len()];
    let has_synced_job = entries.iter().any(|entry| entry.job.sync.is_some());
    for index in 0..entries.len() {
        let job = &entries[index].job;
        let input_jobs: BTreeSet<usize> = job.input_jobs().map(|producer| producer.0 as usize).collect();
        let mut received = TranslatedPaths::default();
        let mut earlier = TranslatedPaths::default();
        for upstream in job.dependencies.iter().map(|dependency| dependency.job.0 as usize) {
            let is_input = input_jobs.contains(&upstream);
            if is_input || has_synced_job {
                let outputs = own_outputs.entry(upstream).or_insert_with(|| output_paths(&entries[upstream]));
                if is_input {
                    received.extend(outputs);
                }
                if has_synced_job {
                    earlier.extend(outputs);
                    earlier.extend(&earlier_outputs[upstream]);
                }
            }
        }
        let job = &mut entries[index].job;
        job.derived.translated_paths.extend(if job.sync.is_some() { &earlier } else { &received });
        earlier_outputs[index] = earlier;
    }
}

/// Returns the outputs of a job. Those that differ between its tasks are represented by their directories.
fn output_paths(entry: &JobEntry) -> TranslatedPaths {
    let mut paths = TranslatedPaths::default();
    if !entry.is_valid {
        return paths;
    }
    for output in &entry.job.outputs {
        let fixed_len = known_part(&text_with_unknowns(output)).len();
        for (values, number) in rows_with_distinct_starts(entry, output) {
            paths.add_template(output, &values, number, &entry.job.derived.project_dir, |path| {
                if !output.has_placeholders() {
                    path
                } else if fixed_len > 0 {
                    &path[..fixed_len]
                } else {
                    parent_dirs(known_part(path)).next_back().unwrap_or_default()
                }
            });
        }
    }
    paths
}

fn find_named_directories(entries: &[JobEntry]) -> NamedDirectories {
    let mut directories = NamedDirectories::default();
    for job in entries.iter().map(|entry| &entry.job) {
        let globs = job.derived.axis_files.iter().map(|query| query.path.clone());
        let outputs = job.outputs.iter().map(|output| text_with_unknowns(output));
        let inputs = read_paths(job).chain(globs);
        directories.writable.extend(outputs.filter_map(|text| named_path(job, &text)));
        directories.readable.extend(inputs.filter_map(|text| named_path(job, &text)));
    }
    directories.readable.extend(directories.writable.iter().cloned());
    directories
}

/// Returns the part of a declared path that is the same for all tasks, if it is outside the project.
fn named_path(job: &Job, text: &[u8]) -> Option<Vec<u8>> {
    Some(job.derived.project_dir.local_path(known_part(text)).to_vec())
        .filter(|path| outside::is_outside(path) && path != b"/")
}
