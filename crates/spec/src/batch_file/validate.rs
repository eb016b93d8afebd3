//! Validation that spans multiple jobs or tasks: dependency cycles, task counts, duplicate outputs, and inputs that no
//! job produces.

use std::collections::{BTreeSet, HashMap, hash_map};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use crate::hosts::StaticHostInfo;
use titan_config::cluster::Cluster;
use titan_config::text::printable;
use titan_config::toml_file::ErrorCollector;
use titan_config::toml_file::anchor::Anchor;
use titan_manager::JobDependency;
use titan_proto::files::outside;
use titan_proto::id::JobId;

use super::output_index::OutputIndex;
use super::path_shape::PathShape;
use super::{BatchFileContext, JobEntry, MAX_TASKS_WITHOUT_CONFIRMATION, joins, outside_paths, requests, temporary};
use crate::batch::{InputSpec, Job, JobValues, RunSpec, Workdir};

/// Maximum number of tasks in a job, even with `--yes`. Task indices are 32-bit.
const MAX_TASKS: u64 = u32::MAX as u64 - 1;

/// Validates the jobs against each other, and returns them in topological order.
///
/// `anchor` holds the base and home directories against which local paths are resolved.
pub(super) fn validate_and_sort(
    mut entries: Vec<JobEntry>,
    anchor: Anchor<'_>,
    context: &BatchFileContext,
    errors: &mut ErrorCollector,
) -> Vec<JobEntry> {
    let base_dir = anchor.base_dir;
    for entry in &mut entries {
        add_implied_dependencies(entry);
    }
    joins::resolve_columns(&mut entries, errors);
    let order = topological_order(&entries, errors);
    for job_index in order.clone().unwrap_or_else(|| (0..entries.len()).collect()) {
        joins::check_or_defer(&mut entries, job_index, errors);
    }
    let has_remote_hosts = context.hosts.iter().any(|host| !host.is_local);
    let mut local_hosts: Vec<StaticHostInfo> = context.hosts.iter().filter(|host| host.is_local).cloned().collect();
    if local_hosts.is_empty() && entries.iter().any(|entry| entry.job.is_local) {
        local_hosts = StaticHostInfo::for_cluster(&Cluster::local());
    }
    // `legacy_file` is set only when resuming a batch that Titan 0.1.0 started, which requires parsing its saved batch
    // file again. Skip the file checks then: an input may have been deleted after the tasks that needed it have run.
    let is_new_batch = context.legacy_file.is_none();
    for entry in &entries {
        let is_local = entry.job.is_local || !has_remote_hosts;
        requests::check_satisfiable(entry, if entry.job.is_local { &local_hosts } else { &context.hosts }, errors);
        // The remaining checks would be unreliable for a job that was only partly read.
        if entry.is_valid {
            check_task_and_output_counts(entry, context.allows_large_jobs, errors);
            requests::check_rows(entry, errors);
            requests::check_numbers(entry, errors);
            if is_new_batch && (!is_local || uses_scratch_dir(entry)) {
                check_program_is_input(entry, base_dir, errors);
            }
            if is_new_batch && is_local {
                check_workdir(entry, anchor, errors);
            }
        }
    }
    outside_paths::unify_spellings(&mut entries);
    let output_index = OutputIndex::build(&entries, order.as_deref(), errors);
    if is_new_batch {
        for job_index in 0..entries.len() {
            output_index.check_inlined_files(&entries, job_index, errors);
            if entries[job_index].is_valid {
                output_index.check_inputs(&entries, job_index, base_dir, errors);
                output_index.defer_shared_inputs(&mut entries[job_index].job, job_index, base_dir);
            }
        }
    }
    make_gathered_inputs_optional(&mut entries);
    match order {
        Some(order) => {
            let mut entries = reorder(entries, &order);
            temporary::find_consumers(&mut entries, errors);
            outside_paths::share(&mut entries);
            entries
        }
        None => entries,
    }
}

/// Lets a job run without the directories and globs that only optional outputs, or a job without tasks, would fill.
fn make_gathered_inputs_optional(entries: &mut [JobEntry]) {
    let (mut of_optional_rows, mut of_optional_outputs) = (Vec::new(), Vec::new());
    for job in entries.iter().map(|entry| &entry.job) {
        for output in &job.outputs {
            let shape = PathShape::of_template(output, job);
            if job.values.has_optional_rows() && shape.has_known_start() {
                of_optional_rows.push(shape);
            } else if output.is_optional && shape.has_known_start() {
                of_optional_outputs.push(shape);
            }
        }
    }
    for JobEntry { job, .. } in entries.iter_mut().filter(|entry| !entry.job.dependencies.is_empty()) {
        let mut inputs = std::mem::take(&mut job.inputs);
        for input in &mut inputs {
            let InputSpec::Path(path) = input else { continue };
            let shape = PathShape::of_template(path, job);
            let is_glob = path.has_glob() && shape.has_known_start();
            let gathers =
                |output: &PathShape| (is_glob && output.likely_overlaps(&shape)) || shape.is_directory_of(output);
            let overlaps_optional_rows =
                !path.has_placeholders() && of_optional_rows.iter().any(|output| output.likely_overlaps(&shape));
            path.is_optional |=
                overlaps_optional_rows || of_optional_outputs.iter().chain(&of_optional_rows).any(gathers);
        }
        job.inputs = inputs;
    }
}

/// Returns `true` if the job is a command that declares files. Its tasks then run in temporary scratch directories,
/// even on the local machine.
fn uses_scratch_dir(JobEntry { job, .. }: &JobEntry) -> bool {
    job.is_command() && job.has_files()
}

/// Reports a `workdir` that does not exist on the local machine.
///
/// Jobs with a setup script or dependencies are skipped, because those might create the directory.
fn check_workdir(entry: &JobEntry, anchor: Anchor<'_>, errors: &mut ErrorCollector) {
    let Workdir::Path(workdir) = &entry.job.workdir else { return };
    if !entry.job.dependencies.is_empty() || entry.job.setup.is_some() || entry.array().count() == 0 {
        return;
    }
    let (values, task_number) = entry.task_values_and_number(0);
    let dir = anchor.resolve(Path::new(OsStr::from_bytes(&workdir.expand_text(&values, task_number))));
    if !dir.is_dir() {
        let message = format!("working directory {} does not exist", printable(&dir.to_string_lossy()));
        errors.add(entry.spans.value_span("workdir"), message, "create the directory first");
    }
}

/// Reports a command whose program is a local file that is not among the job's inputs.
fn check_program_is_input(entry: &JobEntry, base_dir: &Path, errors: &mut ErrorCollector) {
    let RunSpec::Command(args) = &entry.job.run else { return };
    if matches!(entry.job.workdir, Workdir::Path(_)) || entry.array().count() == 0 {
        return;
    }
    let (values, task_number) = entry.task_values_and_number(0);
    let Some(program) = args.first().map(|arg| arg.expand_text(&values, task_number)) else { return };
    let task_path = program.trim_prefix(b"./");
    let is_local_file =
        program.contains(&b'/') && program[0] != b'/' && base_dir.join(OsStr::from_bytes(&program)).is_file();
    let provides_program = |input: &InputSpec| match input {
        InputSpec::JobOutputs(_)
        | InputSpec::PartnerOutputs { .. }
        | InputSpec::PathsByKey { .. }
        | InputSpec::Listed { .. } => true,
        InputSpec::Mapped { to, .. } => to.expand_text(&values, task_number) == task_path,
        // Only the output type can test whether its pattern covers a path, so parse the input as an output. Inputs and
        // outputs have the same pattern syntax.
        InputSpec::Path(path) => {
            let outputs = path.outputs(&values, task_number, &entry.job.derived.project_dir).unwrap_or_default();
            outputs.iter().any(|output| output.pattern.covers(&outside::to_task_path(task_path)))
        }
    };
    if is_local_file && !entry.job.has_shared_inputs() && !entry.job.inputs.iter().any(provides_program) {
        let printable_path = printable(&String::from_utf8_lossy(&program));
        let name = &entry.job.name;
        let message = format!("'{printable_path}' is a local file, but tasks of '{name}' run in scratch directories");
        errors.add(
            entry.spans.value_span("command"),
            message,
            format!("add it to inputs: \"{printable_path}\", or set sync = true"),
        );
    }
}

/// Adds a dependency on each job whose outputs are used through a `{ job = … }` input.
fn add_implied_dependencies(JobEntry { job, spans, .. }: &mut JobEntry) {
    let mut whole_job_dependencies: BTreeSet<JobId> =
        job.dependencies.iter().filter(|dependency| !dependency.is_per_task).map(|dependency| dependency.job).collect();
    for (input_index, input) in job.inputs.iter().enumerate() {
        if let InputSpec::JobOutputs(producer) = *input
            && whole_job_dependencies.insert(producer)
        {
            job.dependencies.push(JobDependency::on_entire_job(producer));
            spans.dependencies.push(spans.inputs.get(input_index).cloned().unwrap_or_default());
        }
    }
}

/// Checks the job's task count against the limits.
///
/// Also checks that a kernel job has exactly one output.
fn check_task_and_output_counts(entry: &JobEntry, allows_large_jobs: bool, errors: &mut ErrorCollector) {
    let count = entry.array().count();
    let name = &entry.job.name;
    let spans = &entry.spans;
    if count > MAX_TASKS {
        // The count saturates at `u64::MAX`.
        let count = if count == u64::MAX { "too many".to_owned() } else { count.to_string() };
        errors.add(
            spans.value_span("name"),
            format!("'{name}' has {count} tasks"),
            format!("the maximum is {MAX_TASKS}"),
        );
    } else if count > MAX_TASKS_WITHOUT_CONFIRMATION && !allows_large_jobs {
        errors.add(spans.value_span("name"), format!("'{name}' has {count} tasks"), "pass --yes to confirm");
    }
    if let RunSpec::KernelPerTask { kernel, .. } = &entry.job.run {
        let span = spans.value_span("kernel");
        if entry.job.outputs.iter().any(|output| output.is_optional) {
            errors.add(spans.value_span("outputs"), "the output of a kernel cannot be optional", "remove optional");
        } else if kernels::find(kernel).is_some_and(|kernel| kernel.outputs().is_empty()) {
            let message = format!("cannot use the {kernel} kernel in a batch file: the kernel has no output file");
            errors.add(span, message, format!("run the kernel directly: titan run {kernel}"));
        } else if entry.job.outputs.len() != 1 {
            let message =
                format!("a {kernel} job must have exactly one output, but this job has {}", entry.job.outputs.len());
            errors.add(span, message, "use outputs = [\"FILE\"]");
        }
    }
}

/// Sorts the job indices topologically, using Kahn's algorithm. If there are cycles, reports all of them and returns
/// `None`.
fn topological_order(entries: &[JobEntry], errors: &mut ErrorCollector) -> Option<Vec<usize>> {
    let mut unsorted_dependency_counts: Vec<usize> = entries.iter().map(|entry| entry.job.dependencies.len()).collect();
    let dependents = find_dependents(entries.iter().map(|entry| &entry.job));
    let mut ready_jobs: BTreeSet<usize> =
        (0..entries.len()).filter(|job_index| unsorted_dependency_counts[*job_index] == 0).collect();
    let mut order = Vec::with_capacity(entries.len());
    let mut is_sorted = vec![false; entries.len()];
    let mut first_unsorted = 0;
    let mut has_cycle = false;
    loop {
        let next_jobs = match ready_jobs.pop_first() {
            Some(next_job) => vec![next_job],
            None => {
                first_unsorted += is_sorted[first_unsorted..].iter().take_while(|is_sorted| **is_sorted).count();
                if first_unsorted == entries.len() {
                    return (!has_cycle).then_some(order);
                }
                has_cycle = true;
                // Treat the jobs in the cycle as sorted, so that the search continues and finds any other cycles.
                report_cycle(entries, first_unsorted, &is_sorted, errors)
            }
        };
        for job_index in &next_jobs {
            is_sorted[*job_index] = true;
        }
        for dependent in next_jobs.iter().flat_map(|job_index| &dependents[*job_index]).copied() {
            unsorted_dependency_counts[dependent] -= 1;
            if unsorted_dependency_counts[dependent] == 0 && !is_sorted[dependent] {
                ready_jobs.insert(dependent);
            }
        }
        order.extend(next_jobs);
    }
}

/// Returns the direct dependents of each job.
pub(super) fn find_dependents<'a>(jobs: impl ExactSizeIterator<Item = &'a Job>) -> Vec<Vec<usize>> {
    let mut dependents = vec![Vec::new(); jobs.len()];
    for (job_index, job) in jobs.enumerate() {
        for dependency in &job.dependencies {
            dependents[dependency.job.0 as usize].push(job_index);
        }
    }
    dependents
}

/// Follows unsorted dependencies from `start` until they form a cycle. Reports the cycle and returns its jobs.
fn report_cycle(entries: &[JobEntry], start: usize, is_sorted: &[bool], errors: &mut ErrorCollector) -> Vec<usize> {
    let mut path = vec![start];
    let mut path_positions = HashMap::from([(start, 0)]);
    // Every unsorted job depends on another unsorted job, so the path must eventually revisit a job.
    let cycle_start = loop {
        let last_job = path[path.len() - 1];
        let mut upstream_jobs = entries[last_job].job.dependencies.iter().map(|dependency| dependency.job.0 as usize);
        let next_job = upstream_jobs.find(|job| !is_sorted[*job]).expect("an unsorted job has an unsorted dependency");
        match path_positions.entry(next_job) {
            hash_map::Entry::Occupied(position) => break *position.get(),
            hash_map::Entry::Vacant(vacant) => {
                vacant.insert(path.len());
            }
        }
        path.push(next_job);
    };
    let cycle = &path[cycle_start..];
    let names: Vec<&str> = cycle.iter().chain(&cycle[..1]).map(|job| entries[*job].job.name.as_str()).collect();
    let first_entry = &entries[cycle[0]];
    let mut dependency_spans = first_entry.job.dependencies.iter().zip(&first_entry.spans.dependencies);
    let span =
        dependency_spans.find(|(dependency, _)| !is_sorted[dependency.job.0 as usize]).map(|(_, span)| span.clone());
    let message = format!("dependency cycle: {}", names.join(" after "));
    errors.add(span.unwrap_or_default(), message, "remove one of these dependencies");
    cycle.to_vec()
}

/// Puts the entries in the given order, and updates the job IDs in their dependencies and inputs. The order may omit
/// entries that no other one refers to.
pub(super) fn reorder(entries: Vec<JobEntry>, order: &[usize]) -> Vec<JobEntry> {
    let mut new_ids = vec![JobId(0); entries.len()];
    for (position, job_index) in (0..).zip(order) {
        new_ids[*job_index] = JobId(position);
    }
    let mut entries: Vec<Option<JobEntry>> = entries.into_iter().map(Some).collect();
    let mut sorted_entries: Vec<JobEntry> = order.iter().filter_map(|job_index| entries[*job_index].take()).collect();
    for JobEntry { job, .. } in &mut sorted_entries {
        for dependency in &mut job.dependencies {
            dependency.job = new_ids[dependency.job.0 as usize];
        }
        if let JobValues::Deferred(deferred) = &mut job.values {
            deferred.definition.renumber_jobs(&new_ids);
        }
        for input in &mut job.inputs {
            if let InputSpec::JobOutputs(producer) = input {
                *producer = new_ids[producer.0 as usize];
            }
        }
    }
    sorted_entries
}
