//! Validation that spans multiple jobs or tasks: dependency cycles, task counts, duplicate outputs, and inputs that no
//! job produces.

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::{HashMap, hash_map};
use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use titan_collections::SortedSet;
use titan_config::templates::Template;
use titan_config::text::printable;
use titan_config::toml_file::anchor::Anchor;
use titan_config::toml_file::{ErrorCollector, SpannedError};
use titan_manager::JobDependency;
use titan_proto::files::OutputPattern;
use titan_proto::id::JobId;

use super::dependency_graph::DependencyGraph;
use super::{BatchFileContext, JobEntry, MAX_TASKS_WITHOUT_CONFIRMATION, requests};
use crate::batch::{InputSpec, RunSpec, Workdir};
use crate::glob;
use crate::paths::{DeclaredInput, DeclaredOutput, contains_slash_dot_slash};

/// Maximum number of tasks per job whose files are checked. Any further tasks are skipped.
const MAX_CHECKED_TASKS: u64 = 100_000;
/// Maximum number of tasks per job whose glob outputs are checked. This limit is lower because each pattern is compared
/// with each input.
const MAX_CHECKED_GLOB_TASKS: u64 = 1_000;
/// Maximum number of glob pattern comparisons per batch file, which take about a second in total. Any further
/// comparisons are skipped.
const MAX_COMPARISONS: u64 = 2_000_000;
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
    entries.iter_mut().for_each(add_implied_dependencies);
    let has_remote_hosts = context.hosts.iter().any(|host| !host.is_local);
    // `legacy_file` is set only when resuming a batch that Titan 0.1.0 started, which requires parsing its saved batch
    // file again. Skip the file checks then: an input may have been deleted after the tasks that needed it have run.
    let is_new_batch = context.legacy_file.is_none();
    for (job_index, entry) in entries.iter().enumerate() {
        requests::check_satisfiable(entry, &context.hosts, errors);
        // The remaining checks would be unreliable for a job that was only partly read.
        if entry.is_valid {
            check_task_and_output_counts(&entries, job_index, context.allows_large_jobs, errors);
            if is_new_batch && (has_remote_hosts || uses_scratch_dir(entry)) {
                check_program_is_input(entry, base_dir, errors);
            }
            if is_new_batch && !has_remote_hosts {
                check_workdir(entry, anchor, errors);
            }
        }
    }
    let order = topological_order(&entries, errors);
    let output_index = OutputIndex::build(&entries, order.as_deref(), errors);
    for job_index in (0..entries.len()).filter(|job_index| is_new_batch && entries[*job_index].is_valid) {
        output_index.check_inputs(&entries, job_index, base_dir, errors);
    }
    match order {
        Some(order) => reorder(entries, &order),
        None => entries,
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
    let task_path = program.strip_prefix(b"./").unwrap_or(&program);
    let is_local_file =
        program.contains(&b'/') && program[0] != b'/' && base_dir.join(OsStr::from_bytes(&program)).is_file();
    let provides_program = |input: &InputSpec| match input {
        InputSpec::JobOutputs(_) => true,
        InputSpec::Mapped { to, .. } => to.expand_text(&values, task_number) == task_path,
        // Only the output type can test whether its pattern covers a path, so parse the input as an output. Inputs and
        // outputs have the same pattern syntax.
        InputSpec::Path(path) => DeclaredOutput::new(&path.expand_path(&values, task_number), path.has_glob())
            .is_ok_and(|output| output.pattern.covers(task_path)),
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
    let mut whole_job_dependencies: SortedSet<JobId> =
        job.dependencies.iter().filter(|dependency| !dependency.is_per_task).map(|dependency| dependency.job).collect();
    for (input_index, input) in job.inputs.iter().enumerate() {
        if let InputSpec::JobOutputs(producer) = *input
            && whole_job_dependencies.insert(producer)
        {
            job.dependencies.push(JobDependency { job: producer, is_per_task: false, allows_failure: false });
            spans.dependencies.push(spans.inputs.get(input_index).cloned().unwrap_or_default());
        }
    }
}

/// Checks the job's task count against the limits, and against the task counts of its per-task dependencies.
///
/// Also checks that a kernel job has exactly one output.
fn check_task_and_output_counts(
    entries: &[JobEntry],
    job_index: usize,
    allows_large_jobs: bool,
    errors: &mut ErrorCollector,
) {
    let entry = &entries[job_index];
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
    for (dependency, span) in
        entry.job.dependencies.iter().zip(&spans.dependencies).filter(|(dependency, _)| dependency.is_per_task)
    {
        let upstream = &entries[dependency.job.0 as usize];
        if upstream.is_valid && upstream.array().count() != count {
            let message =
                format!("'{}' has {} tasks and '{name}' has {count}", upstream.job.name, upstream.array().count());
            errors.add(span.clone(), message, "each = true requires both jobs to have the same number of tasks");
        }
    }
    if let RunSpec::KernelPerTask { kernel, .. } = &entry.job.run {
        let span = spans.value_span("kernel");
        if kernels::find(kernel).is_some_and(|kernel| kernel.outputs().is_empty()) {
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
    let dependents = find_dependents(entries);
    let mut ready_jobs: SortedSet<usize> =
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
        next_jobs.iter().for_each(|job_index| is_sorted[*job_index] = true);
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
fn find_dependents(entries: &[JobEntry]) -> Vec<Vec<usize>> {
    let mut dependents = vec![Vec::new(); entries.len()];
    for (job_index, entry) in entries.iter().enumerate() {
        entry.job.dependencies.iter().for_each(|dependency| dependents[dependency.job.0 as usize].push(job_index));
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
            hash_map::Entry::Vacant(vacant) => drop(vacant.insert(path.len())),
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

/// Puts the entries in the given order, and updates the job IDs in their dependencies and inputs.
fn reorder(entries: Vec<JobEntry>, order: &[usize]) -> Vec<JobEntry> {
    let mut new_ids = vec![JobId(0); entries.len()];
    for (position, job_index) in (0..).zip(order) {
        new_ids[*job_index] = JobId(position);
    }
    let mut entries: Vec<Option<JobEntry>> = entries.into_iter().map(Some).collect();
    let mut sorted_entries: Vec<JobEntry> = order.iter().filter_map(|job_index| entries[*job_index].take()).collect();
    for JobEntry { job, .. } in &mut sorted_entries {
        job.dependencies.iter_mut().for_each(|dependency| dependency.job = new_ids[dependency.job.0 as usize]);
        for input in &mut job.inputs {
            if let InputSpec::JobOutputs(producer) = input {
                *producer = new_ids[producer.0 as usize];
            }
        }
    }
    sorted_entries
}

/// An index of the declared outputs of all jobs, for finding duplicate outputs and the producers of an input.
struct OutputIndex {
    graph: DependencyGraph,
    /// The job index and task index of the first writer of each output path. Paths are relative to the base directory.
    first_writers: HashMap<Vec<u8>, (usize, u32)>,
    /// Like `first_writers`, but the latest writer. Holds only the paths that are written more than once.
    last_writers: HashMap<Vec<u8>, (usize, u32)>,
    /// For each ancestor directory of an output path, the jobs that write into that directory.
    dir_writers: HashMap<Vec<u8>, SortedSet<usize>>,
    /// The outputs that are glob patterns, each with the index of the job that declares it.
    glob_outputs: Vec<(OutputPattern, usize)>,
    /// Jobs with `sync = true`, which can produce files without declaring them.
    synced_jobs: Vec<usize>,
    /// Whether the index contains every output. False if a job is invalid, or has too many tasks to check them all.
    is_complete: bool,
    /// The unused part of the [`MAX_COMPARISONS`] budget.
    comparisons_remaining: Cell<u64>,
}

/// An error message, and a hint on how to fix the error.
type MessageAndHint = (String, String);

impl OutputIndex {
    fn build(entries: &[JobEntry], order: Option<&[usize]>, errors: &mut ErrorCollector) -> Self {
        let mut output_index = Self {
            graph: DependencyGraph::new(entries, order),
            first_writers: HashMap::new(),
            last_writers: HashMap::new(),
            dir_writers: HashMap::new(),
            glob_outputs: Vec::new(),
            synced_jobs: (0..entries.len()).filter(|job_index| entries[*job_index].job.sync.is_some()).collect(),
            is_complete: entries.iter().all(|entry| entry.is_valid),
            comparisons_remaining: Cell::new(MAX_COMPARISONS),
        };
        let job_indices = order.map_or_else(|| (0..entries.len()).collect(), <[usize]>::to_vec);
        for (job_index, entry) in job_indices
            .into_iter()
            .map(|job_index| (job_index, &entries[job_index]))
            .filter(|(_, entry)| entry.is_valid)
        {
            for (output_position, output) in entry.job.outputs.iter().enumerate() {
                let span = entry.spans.outputs.get(output_position).cloned().unwrap_or_default();
                if let Some(error) = output_index.add_output(entries, job_index, output, &span) {
                    errors.push(error);
                }
            }
        }
        output_index
    }

    /// Expands an output template for each task of a job, up to the limit on checked tasks, and indexes the paths.
    /// Returns the first error, if any.
    fn add_output(
        &mut self,
        entries: &[JobEntry],
        job_index: usize,
        template: &Template,
        span: &Range<usize>,
    ) -> Option<SpannedError> {
        let entry = &entries[job_index];
        let is_glob = template.has_glob();
        let make_error =
            |message, hint: &str| SpannedError { span: span.clone(), message, hint: hint.into(), related: None };
        if is_glob && !entry.job.is_command() {
            return Some(make_error(
                "a kernel output cannot be a glob pattern".into(),
                "specify a single file or directory",
            ));
        }
        let max_tasks = if is_glob { MAX_CHECKED_GLOB_TASKS } else { MAX_CHECKED_TASKS };
        let count = entry.array().count();
        self.is_complete &= count <= max_tasks;
        for task_index in 0..count.min(max_tasks) as u32 {
            let (values, task_number) = entry.task_values_and_number(task_index);
            let output = match DeclaredOutput::new(&template.expand_path(&values, task_number), is_glob) {
                Ok(output) => output,
                Err(error) => return Some(make_error(error.to_string(), "")),
            };
            if is_glob {
                // Index the pattern only if its matches are downloaded directly into the base directory.
                if output.local_dir.as_os_str().is_empty() {
                    self.glob_outputs.push((output.pattern, job_index));
                } else {
                    self.is_complete = false;
                }
                continue;
            }
            let path = output.local_path(&output.pattern.text).into_os_string().into_vec();
            for prefix_len in path.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(offset, _)| offset) {
                self.dir_writers.entry(path[..prefix_len].to_vec()).or_default().insert(job_index);
            }
            match self.first_writers.entry(path) {
                hash_map::Entry::Vacant(vacant) => drop(vacant.insert((job_index, task_index))),
                hash_map::Entry::Occupied(existing) => {
                    let (other_job, other_task) = self
                        .last_writers
                        .insert(existing.key().clone(), (job_index, task_index))
                        .unwrap_or(*existing.get());
                    // A job may overwrite the output of a job that it depends on.
                    if other_job != job_index
                        && entries[other_job].job.service.is_none()
                        && self.graph.depends_on(job_index, other_job)
                    {
                        continue;
                    }
                    let path = printable(&String::from_utf8_lossy(existing.key()));
                    let message = format!(
                        "task {} of '{}' and task {} of '{}' have the same output {path}",
                        u64::from(other_task) + 1,
                        entries[other_job].job.name,
                        u64::from(task_index) + 1,
                        entry.job.name
                    );
                    let related = entries[other_job]
                        .spans
                        .outputs
                        .first()
                        .cloned()
                        .map(|span| (span, "the other job declares its outputs"));
                    let related = related.filter(|_| other_job != job_index);
                    let hint = match (other_job == job_index, other_task == task_index) {
                        (true, true) => "remove the duplicate output",
                        (true, false) => "add a placeholder for an axis whose values differ between tasks",
                        (false, _) => "give each output a unique path",
                    };
                    return Some(SpannedError { related, ..make_error(message, hint) });
                }
            }
        }
        None
    }

    fn check_inputs(&self, entries: &[JobEntry], job_index: usize, base_dir: &Path, errors: &mut ErrorCollector) {
        let entry = &entries[job_index];
        let spans = entry.spans.inputs.iter().cloned().chain(std::iter::repeat(0..0));
        let stdin = entry.job.stdin.file();
        let stdin = stdin.map(|stdin| (InputTemplate::Stdin(stdin), entry.spans.value_span("stdin")));
        let inputs = entry.job.inputs.iter().zip(spans).filter_map(|(input, span)| match input {
            InputSpec::JobOutputs(_) => None,
            InputSpec::Path(path) => Some((InputTemplate::Path(path), span)),
            InputSpec::Mapped { from, to } => Some((InputTemplate::Mapped { from, to }, span)),
        });
        for (template, span) in inputs.chain(stdin) {
            for task_index in 0..entry.array().count().min(MAX_CHECKED_TASKS) as u32 {
                let (values, task_number) = entry.task_values_and_number(task_index);
                let result = template.expand(&values, task_number).and_then(|input| match input {
                    Some(input) => self.check_input(entries, &input, job_index, base_dir),
                    None => Ok(()),
                });
                if let Err((message, hint)) = result {
                    errors.add(span.clone(), message, hint);
                    break;
                }
            }
        }
    }

    /// Checks that an input exists locally, or is produced by a dependency of the job.
    fn check_input(
        &self,
        entries: &[JobEntry],
        input: &DeclaredInput,
        job_index: usize,
        base_dir: &Path,
    ) -> Result<(), MessageAndHint> {
        let printable_path = printable(&String::from_utf8_lossy(&input.local_path));
        let exists_locally = || match input.is_glob {
            true => !glob::expand(base_dir, &input.local_path).is_empty(),
            false => base_dir.join(OsStr::from_bytes(&input.local_path)).exists(),
        };
        let (full_producers, partial_producers) = self.find_producers(input);
        if full_producers.iter().chain(&*partial_producers).any(|producer| self.graph.depends_on(job_index, *producer))
        {
            return Ok(());
        }
        // The error below suggests adding a dependency on the producer. Exclude the job itself and its dependents,
        // because that dependency would create a cycle.
        let could_depend_on =
            |producer: &&usize| **producer != job_index && !self.graph.depends_on(**producer, job_index);
        // A dependency on a partial producer is required only if the input does not exist yet. Otherwise, the user may
        // intend to use the existing files.
        let missing_dependency = full_producers
            .iter()
            .find(could_depend_on)
            .or_else(|| partial_producers.iter().find(could_depend_on).filter(|_| !exists_locally()));
        match missing_dependency {
            Some(producer) if entries[*producer].job.service.is_some() => Err((
                format!(
                    "'{printable_path}' is an output of service '{}', so Titan does not download it until the service stops",
                    entries[*producer].job.name
                ),
                "create the file on the host where it is needed, or request the data from the service".to_owned(),
            )),
            Some(producer) => {
                let name = &entries[*producer].job.name;
                Err((
                    format!("'{printable_path}' is produced by '{name}', which is not a dependency of this job"),
                    format!("add after = [\"{name}\"]"),
                ))
            }
            // Accept the input if the index may be missing its producer, or if the input already exists. A glob is not
            // expanded until its task is ready, so it does not have to match anything yet.
            None if !self.is_complete || input.is_glob || exists_locally() => Ok(()),
            // A dependency with `sync = true` might produce the file without declaring it.
            None if self
                .synced_jobs
                .iter()
                .take(self.reserve_comparisons(self.synced_jobs.len()))
                .any(|producer| self.graph.depends_on(job_index, *producer)) =>
            {
                Ok(())
            }
            // Once the budget is spent, the search for a producer is incomplete.
            None if self.comparisons_remaining.get() == 0 => Ok(()),
            None => Err((format!("'{printable_path}' does not exist, and no job produces it"), String::new())),
        }
    }

    /// Returns the jobs that produce all of `input`, and the jobs that produce only part of it.
    ///
    /// A job produces all of an input if it outputs that path or one of its ancestor directories. It produces part of
    /// an input if it outputs a file inside that directory, or a file that matches that glob.
    fn find_producers(&self, input: &DeclaredInput) -> (SortedSet<usize>, Cow<'_, SortedSet<usize>>) {
        let path = &input.local_path;
        if input.is_glob {
            let pattern = OutputPattern { text: path.clone(), is_glob: true };
            let candidates = self.first_writers.iter().take(self.reserve_comparisons(self.first_writers.len()));
            let matching_jobs = candidates.filter(|(path, _)| pattern.matches(path)).map(|(_, (job, _))| *job);
            return (SortedSet::new(), Cow::Owned(matching_jobs.collect()));
        }
        let parent_lengths = path.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(offset, _)| offset);
        let path_producers = parent_lengths
            .chain([path.len()])
            .filter_map(|prefix_len| self.first_writers.get(&path[..prefix_len]))
            .map(|(job, _)| *job);
        let candidates = self.glob_outputs.iter().take(self.reserve_comparisons(self.glob_outputs.len()));
        let glob_producers = candidates.filter(|(pattern, _)| pattern.covers(path)).map(|(_, job)| *job);
        let partial_producers = self.dir_writers.get(path).map_or_else(Cow::default, Cow::Borrowed);
        (path_producers.chain(glob_producers).collect(), partial_producers)
    }

    /// Deducts `comparisons` from the budget, and returns how many the caller may perform: all of them, or none if the
    /// budget is insufficient.
    fn reserve_comparisons(&self, comparisons: usize) -> usize {
        let remaining = self.comparisons_remaining.get().checked_sub(comparisons as u64);
        self.comparisons_remaining.set(remaining.unwrap_or(0));
        if remaining.is_some() { comparisons } else { 0 }
    }
}

/// The path template of a file that a task reads.
enum InputTemplate<'j> {
    Path(&'j Template),
    Mapped { from: &'j Template, to: &'j Template },
    Stdin(&'j Template),
}

impl InputTemplate<'_> {
    /// Expands the template for one task. Returns `None` for `/dev/null`, which exists on every host.
    fn expand(&self, values: &[Vec<u8>], task_number: u64) -> Result<Option<DeclaredInput>, MessageAndHint> {
        match self {
            Self::Path(path) => DeclaredInput::new(&path.expand_path(values, task_number), path.has_glob()),
            Self::Mapped { from, .. } if from.has_glob() => {
                return Err((
                    "a glob pattern cannot be renamed with 'to'".into(),
                    "specify a single file or directory".into(),
                ));
            }
            Self::Mapped { from, to } => {
                let to = to.expand_text(values, task_number);
                let printable_path = printable(&String::from_utf8_lossy(&to));
                // `to` is already a path in the task directory, so the `/./` marker that starts such a path is invalid.
                if DeclaredInput::new(&to, false).is_err() || contains_slash_dot_slash(&to) {
                    return Err((
                        format!("'{printable_path}' is not a path inside the task directory"),
                        "use a relative path such as NAME or DIR/NAME".into(),
                    ));
                }
                DeclaredInput::from_any_path(&from.expand_text(values, task_number))
            }
            Self::Stdin(file) => match &file.expand_text(values, task_number)[..] {
                b"/dev/null" => return Ok(None),
                file => DeclaredInput::from_any_path(file),
            },
        }
        .map(Some)
        .map_err(|error| (error.to_string(), String::new()))
    }
}
