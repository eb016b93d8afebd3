//! Indexes the outputs of all jobs, to find duplicate outputs and files that a job cannot get from their producers.

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::{BTreeSet, HashMap, hash_map};
use std::ops::Range;
use std::path::Path;

use titan_config::templates::Template;
use titan_config::text::printable;
use titan_config::toml_file::{ErrorCollector, SpannedError};
use titan_proto::files::{LocalPath, LocalPattern, parent_dirs};

use super::dependency_graph::DependencyGraph;
use super::{InlinedFile, JobEntry, OPTIONAL_PATH_SYNTAX};
use crate::batch::{InputSpec, Job, PathTemplate};
use crate::glob::{self, LocalFiles};
use crate::paths::{DeclaredInput, PathError, declaration_of, path_to_bytes, printable_path};

/// Maximum number of tasks per job whose files are checked. Any further tasks are skipped.
pub(super) const MAX_CHECKED_TASKS: u64 = 100_000;
/// Maximum number of tasks per job whose glob outputs are checked. This limit is lower because each pattern is compared
/// with each input.
const MAX_CHECKED_GLOB_TASKS: u64 = 1_000;
/// Maximum number of glob pattern comparisons per batch file, which take about a second in total. Any further
/// comparisons are skipped.
const MAX_COMPARISONS: u64 = 2_000_000;

/// An index of the declared outputs of all jobs, for finding duplicate outputs and the producers of an input.
pub(super) struct OutputIndex {
    graph: DependencyGraph,
    /// The job index and task index of the first writer of each output path. Paths are relative to the base directory.
    first_writers: HashMap<LocalPath, (usize, u32)>,
    /// Like `first_writers`, but the latest writer. Holds only the paths that are written more than once.
    last_writers: HashMap<LocalPath, (usize, u32)>,
    /// For each ancestor directory of an output path, the jobs that write into that directory.
    dir_writers: HashMap<Vec<u8>, BTreeSet<usize>>,
    /// The outputs that are glob patterns, each with the index of the job that declares it.
    glob_outputs: Vec<(LocalPattern, usize)>,
    /// Jobs that can produce files which the index lacks: those with `sync = true`, and those that fan out.
    unknown_output_jobs: Vec<usize>,
    /// Whether the index contains every output. False if a job is invalid, or has too many tasks to check them all.
    is_complete: bool,
    /// The unused part of the [`MAX_COMPARISONS`] budget.
    comparisons_remaining: Cell<u64>,
}

/// An error message, and a hint on how to fix the error.
type MessageAndHint = (String, String);

impl OutputIndex {
    pub(super) fn build(entries: &[JobEntry], order: Option<&[usize]>, errors: &mut ErrorCollector) -> Self {
        let mut output_index = Self {
            graph: DependencyGraph::new(entries, order),
            first_writers: HashMap::new(),
            last_writers: HashMap::new(),
            dir_writers: HashMap::new(),
            glob_outputs: Vec::new(),
            unknown_output_jobs: (0..entries.len())
                .filter(|job_index| entries[*job_index].job.sync.is_some())
                .collect(),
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
        template: &PathTemplate,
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
        if !entry.job.values.can_expand(template) {
            self.unknown_output_jobs.push(job_index);
            return None;
        }
        let max_tasks = if is_glob { MAX_CHECKED_GLOB_TASKS } else { MAX_CHECKED_TASKS };
        let count = entry.array().count();
        self.is_complete &= count <= max_tasks;
        for task_index in 0..count.min(max_tasks) as u32 {
            let (values, task_number) = entry.task_values_and_number(task_index);
            let output =
                match template.outputs(&values, task_number, &entry.job.derived.project_dir).map(|mut all| all.pop()) {
                    Ok(Some(output)) => output,
                    Ok(None) => continue,
                    Err(error) => {
                        let (message, hint) = describe(&error, template, task_number);
                        return Some(make_error(message, &hint));
                    }
                };
            if is_glob {
                // Index the pattern only if its matches have no anchor.
                if output.prefix_len() == 0 {
                    let pattern = output.local_pattern();
                    self.add_dir_writer(pattern.literal_prefix(), job_index);
                    self.glob_outputs.push((pattern, job_index));
                } else {
                    self.is_complete = false;
                }
                continue;
            }
            let path = output.declared_path();
            self.add_dir_writer(&path, job_index);
            match self.first_writers.entry(path) {
                hash_map::Entry::Vacant(vacant) => {
                    vacant.insert((job_index, task_index));
                }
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
                    let related = if other_job == job_index { None } else { related };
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

    /// Indexes a job as a writer of each directory that is followed by a slash in `path`.
    fn add_dir_writer(&mut self, path: &[u8], job_index: usize) {
        for dir in parent_dirs(path) {
            self.dir_writers.entry(dir.to_vec()).or_default().insert(job_index);
        }
    }

    /// Reports an inlined file that a dependency of the job writes, because the job would get the old contents.
    pub(super) fn check_inlined_files(&self, entries: &[JobEntry], job_index: usize, errors: &mut ErrorCollector) {
        let entry = &entries[job_index];
        for InlinedFile { path, key } in &entry.inlined_files {
            let Ok(input) = DeclaredInput::from_any_path(path_to_bytes(path)) else { continue };
            let is_dependency =
                |producer: &usize| *producer != job_index && self.graph.depends_on(job_index, *producer);
            // A pattern or a directory may also cover files that the job does not write, so only exact paths count.
            let writers = [&self.first_writers, &self.last_writers].map(|writers| writers.get(input.pattern.text()));
            if let Some(producer) = writers.into_iter().flatten().map(|(job, _)| *job).find(is_dependency) {
                let name = &entries[producer].job.name;
                let message = format!(
                    "'{}' is read when the batch starts, before '{name}' writes it",
                    printable_path(input.pattern.text())
                );
                let hint = if *key == "array" {
                    format!("add from = \"{name}\" to the axis")
                } else {
                    format!("run '{name}' in an earlier batch")
                };
                return errors.add(entry.spans.value_span(key), message, hint);
            }
        }
    }

    pub(super) fn check_inputs(
        &self,
        entries: &[JobEntry],
        job_index: usize,
        base_dir: &Path,
        errors: &mut ErrorCollector,
    ) {
        let entry = &entries[job_index];
        let spans = entry.spans.inputs.iter().cloned().chain(std::iter::repeat(0..0));
        let stdin = entry.job.stdin.file().map(|file| (None, file, entry.spans.value_span("stdin")));
        let inputs = entry.job.inputs.iter().zip(spans);
        let inputs = inputs.filter_map(|(input, span)| Some((Some(input), &input.source()?.template, span)));
        for (input, path, span) in inputs.chain(stdin) {
            if matches!(input, Some(InputSpec::Mapped { .. })) && path.has_glob() {
                errors.add(span, "a glob pattern cannot be renamed with 'to'", "specify a single file or directory");
                continue;
            }
            if !entry.job.values.can_expand(path) {
                continue;
            }
            for task_index in 0..entry.array().count().min(MAX_CHECKED_TASKS) as u32 {
                let (values, task_number) = entry.task_values_and_number(task_index);
                let files = match input {
                    Some(input) => input.expand(&values, task_number, &entry.job.derived.project_dir),
                    None => entry.job.stdin_input(&values, task_number).map(Vec::from_iter),
                };
                let check = |file: &DeclaredInput| self.check_input(entries, file, job_index, base_dir);
                let result = match files {
                    Ok(files) => files.iter().try_for_each(check),
                    Err(error) if input.is_some() => Err(describe(&error, path, task_number)),
                    Err(error) => Err((error.to_string(), String::new())),
                };
                if let Err((message, hint)) = result {
                    let hint =
                        if hint.is_empty() && path.has_placeholders() { format!("in row {task_number}") } else { hint };
                    errors.add(span.clone(), message, hint);
                    break;
                }
            }
        }
    }

    /// Turns the shared inputs that a dependency produces into inputs of each task, because shared inputs are read when
    /// the batch starts.
    pub(super) fn defer_shared_inputs(&self, job: &mut Job, job_index: usize, base_dir: &Path) {
        let is_dependency = |producer: &usize| self.graph.depends_on(job_index, *producer);
        let is_produced = |input: &mut DeclaredInput| {
            let (full_producers, partial_producers) = self.find_producers(&input.pattern);
            let is_entirely_produced = full_producers.iter().any(is_dependency);
            if input.task_path().is_empty() || exists_locally(input, base_dir) {
                // Only shared inputs reach the setup script.
                return is_entirely_produced && job.setup.is_none() && !input.task_path().is_empty();
            }
            let is_in_output = || {
                self.find_producers(&LocalPattern::new(input.pattern.text(), /* is_glob */ false))
                    .0
                    .iter()
                    .any(is_dependency)
            };
            is_in_output() || partial_producers.iter().chain(&self.unknown_output_jobs).any(is_dependency)
        };
        for DeclaredInput { pattern, prefix_len, .. } in job.shared_inputs.extract_if(.., is_produced) {
            job.inputs.push(InputSpec::Path(Template::from(&declaration_of(pattern.text(), prefix_len)[..]).into()));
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
        let printable_path = printable_path(input.pattern.text());
        let exists_locally = || exists_locally(input, base_dir);
        let (full_producers, partial_producers) = self.find_producers(&input.pattern);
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
        let missing_dependency = full_producers.iter().find(could_depend_on).or_else(|| {
            let producer = partial_producers.iter().find(could_depend_on)?;
            if exists_locally() { None } else { Some(producer) }
        });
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
            None if !self.is_complete || input.pattern.is_glob() || input.is_optional() || exists_locally() => Ok(()),
            // A dependency whose outputs are unknown might produce the file.
            None if self
                .unknown_output_jobs
                .iter()
                .take(self.reserve_comparisons(self.unknown_output_jobs.len()))
                .any(|producer| self.graph.depends_on(job_index, *producer)) =>
            {
                Ok(())
            }
            // Once the budget is spent, the search for a producer is incomplete.
            None if self.comparisons_remaining.get() == 0 => Ok(()),
            None => Err((
                format!("'{printable_path}' does not exist on the local machine, and no job produces it"),
                "if a job writes it, add it to the outputs of that job".to_owned(),
            )),
        }
    }

    /// Returns the jobs that produce all of `input`, and the jobs that produce only part of it.
    ///
    /// A job produces all of an input if it outputs that path or one of its ancestor directories. It produces part of
    /// an input if it outputs a file inside that directory, or a file that matches that glob.
    fn find_producers(&self, input: &LocalPattern) -> (BTreeSet<usize>, Cow<'_, BTreeSet<usize>>) {
        let Some(path) = input.as_literal() else {
            let candidates = self.first_writers.iter().take(self.reserve_comparisons(self.first_writers.len()));
            let matching_jobs = candidates.filter(|(path, _)| input.expands_to(path)).map(|(_, (job, _))| *job);
            return (BTreeSet::new(), Cow::Owned(matching_jobs.collect()));
        };
        let path_producers =
            parent_dirs(path).chain([&path[..]]).filter_map(|path| self.first_writers.get(path)).map(|(job, _)| *job);
        let candidates = self.glob_outputs.iter().take(self.reserve_comparisons(self.glob_outputs.len()));
        let glob_producers = candidates.filter(|(pattern, _)| pattern.covers_output(path)).map(|(_, job)| *job);
        let partial_producers = self.dir_writers.get(&path[..]).map_or_else(Cow::default, Cow::Borrowed);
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

fn exists_locally(input: &DeclaredInput, base_dir: &Path) -> bool {
    match &input.pattern {
        LocalPattern::Literal(path) => base_dir.join(path).exists(),
        // A directory that cannot be read is reported when the input is listed.
        LocalPattern::Glob(glob) => !glob::expand(&LocalFiles(base_dir), glob).is_ok_and(|paths| paths.is_empty()),
    }
}

/// Describes why the path of an input or an output is invalid for one row.
fn describe(error: &PathError, path: &Template, task_number: u64) -> MessageAndHint {
    let hint = match error {
        PathError::Empty | PathError::EmptyCell(_) | PathError::WidenedGlob(_) if path.has_placeholders() => {
            format!("in row {task_number}; to skip the file in such rows, write {OPTIONAL_PATH_SYNTAX}")
        }
        PathError::EntireDirectory(_) => "to upload and download a project, set sync = true".to_owned(),
        PathError::NotInTaskDir(_) => "use a relative path such as NAME or DIR/NAME".to_owned(),
        _ => String::new(),
    };
    (error.to_string(), hint)
}
