//! `--only`: reduces a batch file to some jobs or tasks, which take their inputs from the project.
//!
//! A dependency between two jobs that are both selected as a whole is *intact*. Any other input from a job becomes a
//! list of paths. Selected jobs still run in the order of the file's dependencies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use titan_config::templates::file_list::FileKind;
use titan_config::templates::shell::words::named_paths;
use titan_config::text::{pluralize, printable};
use titan_manager::JobDependency;
use titan_manager::journal::{CommittedContent, CommittedFile, JournaledRows};
use titan_proto::files::{BlobId, LocalPath, LocalPattern, PatternSet};
use titan_proto::id::{JobId, TaskId};

use super::{JobHistory, SelectError, find_job, with_dependencies};
use crate::batch::{EarlierOutputs, Workdir};
use crate::batch::{InputSpec, Job, JobValues, PathTemplate, Read, TaskArray};
use crate::batch_file::last_run::{self, LastRun};
use crate::batch_file::validate::reorder;
use crate::batch_file::{BatchFile, JobEntry};
use crate::glob::{FileTree, LocalFiles};
use crate::order::{DependencyScope, TaskOrder};
use crate::paths::DeclaredInput;

struct Selector<'a> {
    file: BatchFile,
    order: TaskOrder,
    /// The task numbers of each selected job, as the user typed them. Empty for a whole job.
    selected: BTreeMap<JobId, Vec<&'a str>>,
    history: &'a dyn JobHistory,
}

/// Reduces `file` to the jobs and tasks that `selectors` name (`JOB` or `JOB:N`), plus the services that they need.
pub fn only<'a>(
    file: BatchFile,
    selectors: &'a [String],
    history: &'a dyn JobHistory,
) -> Result<BatchFile, SelectError> {
    let mut selected: BTreeMap<JobId, Vec<&str>> = BTreeMap::new();
    let mut whole_jobs = Vec::new();
    for selector in selectors {
        let (name, number) = selector.split_once(':').map_or((&selector[..], None), |(name, text)| (name, Some(text)));
        let job = JobId(find_job(&file.entries, name)? as u32);
        selected.entry(job).or_default().extend(number);
        whole_jobs.extend(number.is_none().then_some(job));
    }
    selected.extend(whole_jobs.into_iter().map(|job| (job, Vec::new())));
    // Only rows matter here, so the number of tasks per row is irrelevant and set to 1.
    let order = TaskOrder::new(file.entries.iter().map(|entry| (&entry.job, 1)), &JournaledRows::default());
    Selector { file, order, selected, history }.select()
}

impl Selector<'_> {
    fn select(mut self) -> Result<BatchFile, SelectError> {
        let jobs = Vec::from_iter(self.selected.keys().copied());
        let inputs: Vec<_> = jobs.iter().map(|job| self.inputs_as_paths(*job)).collect::<Result<_, _>>()?;
        for &job in &jobs {
            self.keep_listed_inputs(job);
        }
        for (&job, inputs) in jobs.iter().zip(inputs) {
            self.select_tasks(job)?;
            self.file.entries[job.0 as usize].job.derived.earlier_outputs = self.earlier_outputs(job);
            self.rewire(job, inputs);
            self.check_temporary_inputs(job)?;
        }
        for (id, JobEntry { job, .. }) in (0..).map(JobId).zip(&mut self.file.entries) {
            if !self.selected.contains_key(&id) {
                job.dependencies.retain(|dependency| self.order.is_service(dependency.job));
                job.inputs
                    .retain(|input| !matches!(input, InputSpec::JobOutputs(_) | InputSpec::PartnerOutputs { .. }));
            }
        }
        let kept = with_dependencies(&self.file.entries, jobs.iter().map(|job| job.0 as usize).collect());
        self.file.entries = reorder(self.file.entries, &Vec::from_iter(kept));
        Ok(self.file)
    }

    /// Returns what the tasks that do not run have written and left out, unless they would run after `job`.
    fn earlier_outputs(&self, job: JobId) -> EarlierOutputs {
        let mut outputs = EarlierOutputs::default();
        for (other, entry) in (0..).map(JobId).zip(&self.file.entries) {
            if other == job || self.is_whole(other) || self.order.ancestors(other).contains_key(&job) {
                continue;
            }
            let hides_omissions = self.order.ancestors(job).contains_key(&other) && !entry.job.accumulates;
            for file in self.current_outputs(other) {
                if file.content != CommittedContent::Omitted {
                    outputs.written_paths.insert(file.path);
                } else if hides_omissions {
                    outputs.omitted_patterns.insert(file.path.to_vec());
                }
            }
        }
        outputs
    }

    /// Returns the files that a whole run would get from those tasks of a job that do not run.
    fn current_outputs(&self, id: JobId) -> Vec<CommittedFile> {
        let entry = self.entry(id);
        let job = &entry.job;
        let mut files = Vec::new();
        let last_run = self.history.last_run(job);
        // Without a complete run, the job's current outputs cannot be distinguished from older ones.
        if last_run.is_none() || job.accumulates {
            let to_file =
                |path| CommittedFile { path, prefix_len: 0, content: CommittedContent::File(BlobId::default()) };
            files.extend(self.history.written_paths(job).into_iter().map(to_file));
        }
        if let Some(mut run) = last_run {
            if self.selected.contains_key(&id) {
                for index in 0..entry.array().count() as u32 {
                    run.outputs_by_row.remove(&entry.task_values_and_number(index).0);
                }
            }
            files.extend(run.outputs_by_row.into_values().flatten());
        }
        // A row may have been removed since.
        if !job.accumulates && !job.outputs.is_empty() && !job.values.is_deferred() {
            let declared: PatternSet = job.previewed_outputs().map(|output| output.local_pattern()).collect();
            let is_selected = self.selected.contains_key(&id);
            files
                .retain(|file| is_selected || file.content == CommittedContent::Omitted || declared.covers(&file.path));
        }
        files
    }

    fn entry(&self, job: JobId) -> &JobEntry {
        &self.file.entries[job.0 as usize]
    }

    fn is_whole(&self, job: JobId) -> bool {
        self.selected.get(&job).is_some_and(Vec::is_empty)
    }

    fn is_intact(&self, job: JobId, upstream: JobId) -> bool {
        self.is_whole(job) && self.is_whole(upstream)
    }

    /// Returns `true` if a job's rows are still read at run time, because all jobs that they come from run.
    fn stays_deferred(&self, id: JobId) -> bool {
        let Job { values: JobValues::Deferred(array), dependencies, .. } = &self.entry(id).job else { return false };
        let joined_jobs =
            dependencies.iter().filter(|dependency| dependency.is_per_task).map(|dependency| dependency.job);
        array.definition.producers().into_iter().chain(joined_jobs).all(|upstream| self.is_intact(id, upstream))
    }

    /// Returns the outputs that `job` gets from other jobs without an intact dependency, as ordinary inputs.
    fn inputs_as_paths(&mut self, job: JobId) -> Result<Vec<InputSpec>, SelectError> {
        let selected = &self.entry(job).job;
        // With `sync = true`, the job also reads the outputs of every job that it waits for as a whole.
        let is_entire_input = |(upstream, scope): (&JobId, &DependencyScope)| {
            let is_synced = selected.sync.is_some() && *scope == DependencyScope::AllTasks;
            (is_synced || selected.inputs.contains(&InputSpec::JobOutputs(*upstream))).then_some(*upstream)
        };
        let mut entire_jobs: Vec<JobId> = self.order.ancestors(job).iter().filter_map(is_entire_input).collect();
        entire_jobs.retain(|upstream| !self.is_intact(job, *upstream));
        let mut upstream_jobs: BTreeSet<JobId> = selected.input_jobs().chain(entire_jobs.iter().copied()).collect();
        upstream_jobs.retain(|upstream| !self.is_intact(job, *upstream));
        // The paths are listed now, but a job that runs again may produce other files than last time.
        if upstream_jobs.iter().any(|upstream| self.selected.contains_key(upstream)) {
            return Err(SelectError::PartialProducer { job: selected.name.clone() });
        }
        for upstream in &upstream_jobs {
            self.read_rows_now(*upstream, job)?;
        }
        if !self.stays_deferred(job) {
            self.read_rows_now(job, job)?;
        }
        let last_run = |job: JobId| self.history.last_run(&self.entry(job).job).unwrap_or_default();
        let runs: BTreeMap<JobId, LastRun> = upstream_jobs.iter().map(|job| (*job, last_run(*job))).collect();
        let outputs_of = |task: TaskId| {
            let entry = self.entry(task.job);
            let (values, task_number) = entry.task_values_and_number(task.index);
            let (run, base_dir) = (&runs[&task.job], &self.file.base_dir);
            let outputs = entry.job.outputs.iter();
            outputs.flat_map(move |output| run.narrow(&entry.job, output, &values, task_number, base_dir))
        };
        let mut inputs: Vec<InputSpec> =
            entire_jobs.iter().flat_map(|job| self.tasks_of(*job)).flat_map(outputs_of).map(InputSpec::Path).collect();
        // A copy of the project lacks the ignored files among the outputs that a predecessor has not declared.
        for upstream in entire_jobs.into_iter().filter(|upstream| self.entry(*upstream).job.has_undeclared_outputs()) {
            let mut files = self.current_outputs(upstream);
            files.retain(|file| file.content.blob().is_some() && self.file.base_dir.join(&file.path).is_file());
            inputs.extend(files.iter().map(|file| InputSpec::Path(last_run::to_template(file))));
        }
        let Job { inputs: declared_inputs, dependencies, .. } = &self.entry(job).job;
        for input in declared_inputs {
            let InputSpec::PartnerOutputs { dependency_index } = *input else { continue };
            if self.is_intact(job, dependencies[dependency_index].job) {
                continue;
            }
            let (keys, paths) = self.paths_by_key(job, dependency_index, &|task| outputs_of(task).collect());
            inputs.push(InputSpec::PathsByKey { keys, paths });
        }
        Ok(inputs)
    }

    /// If `job` uses `{inputs}`, replaces each input from a job without an intact dependency by the paths to list.
    fn keep_listed_inputs(&mut self, id: JobId) {
        let job = &self.entry(id).job;
        if !job.lists(FileKind::Inputs) {
            return;
        }
        let mut inputs = job.inputs.clone();
        for input in &mut inputs {
            let (upstream, dependency_index) = match *input {
                InputSpec::JobOutputs(upstream) => (upstream, None),
                InputSpec::PartnerOutputs { dependency_index } => {
                    (job.dependencies[dependency_index].job, Some(dependency_index))
                }
                _ => continue,
            };
            if self.is_intact(id, upstream) {
                continue;
            }
            let entry = self.entry(upstream);
            let run = self.history.last_run(&entry.job).unwrap_or_default();
            let paths_of = |task: TaskId| {
                let (values, number) = entry.task_values_and_number(task.index);
                run.listed_outputs(&entry.job, &values, number)
            };
            let (keys, paths) = match dependency_index {
                Some(index) => self.paths_by_key(id, index, &paths_of),
                None => (Vec::new(), vec![self.tasks_of(upstream).flat_map(paths_of).collect()]),
            };
            *input = InputSpec::Listed { keys, paths };
        }
        self.file.entries[id.0 as usize].job.inputs = inputs;
    }

    fn tasks_of(&self, job: JobId) -> impl Iterator<Item = TaskId> + use<> {
        (0..self.entry(job).array().count() as u32).map(move |index| TaskId { job, index })
    }

    /// Returns the key of each row of `job` in one of its dependencies, and the paths of the partners for each key.
    fn paths_by_key(
        &self,
        job: JobId,
        dependency_index: usize,
        paths_of: &dyn Fn(TaskId) -> Vec<PathTemplate>,
    ) -> (Vec<u32>, Vec<Vec<PathTemplate>>) {
        let mut paths: Vec<Vec<PathTemplate>> = Vec::new();
        let mut known_keys = BTreeMap::new();
        let mut keys = Vec::new();
        for (key, partners) in self.tasks_of(job).map(|task| self.order.partners(task, dependency_index)) {
            keys.push(*known_keys.entry(key).or_insert_with(|| {
                paths.push(self.order.list(&partners).flat_map(paths_of).collect());
                paths.len() as u32 - 1
            }));
        }
        (keys, paths)
    }

    /// If a job's array is deferred, reads it from its producers' last outputs, or else from all existing files.
    /// `selected_job` is the one that needs the rows.
    fn read_rows_now(&mut self, id: JobId, selected_job: JobId) -> Result<(), SelectError> {
        let job = &self.entry(id).job;
        let JobValues::Deferred(deferred) = &job.values else { return Ok(()) };
        let producers = deferred.definition.producers();
        let mut joined_jobs = job.dependencies.iter().filter(|dependency| dependency.is_per_task);
        let is_selected = |job: &JobId| self.selected.contains_key(job);
        let is_selected_with_producer = is_selected(&id) && producers.iter().any(is_selected);
        if is_selected_with_producer || joined_jobs.any(|dependency| self.stays_deferred(dependency.job)) {
            return Err(SelectError::PartialProducer { job: job.name.clone() });
        }
        let runs: BTreeMap<JobId, Option<LastRun>> = producers
            .into_iter()
            .map(|producer| (producer, self.history.last_run(&self.entry(producer).job)))
            .collect();
        let is_absent = |(producer, run): &(&JobId, &Option<LastRun>)| {
            self.order.is_temporary(**producer) && run.as_ref().is_none_or(|run| !run.absent_paths.is_empty())
        };
        let rows = if let Some((producer, _)) = runs.iter().find(is_absent) {
            // The last run of a job that does not run again has its rows.
            let last_run = if self.selected.contains_key(&id) { None } else { self.history.last_run(job) };
            last_run.ok_or_else(|| self.absence_error(selected_job, *producer))?.outputs_by_row.into_keys().collect()
        } else {
            let tree_of = |producer| -> Box<dyn FileTree> {
                match &runs[&producer] {
                    Some(run) => Box::new(run.tree(&self.file.base_dir)),
                    None => Box::new(LocalFiles(&self.file.base_dir)),
                }
            };
            let rows = deferred.read(&tree_of, &|job| self.order.job_name(job).to_owned(), &mut Vec::new());
            rows.map_err(|source| SelectError::Rows { job: job.name.clone(), source })?
        };
        for (row, number) in rows.iter().zip(1..) {
            job.check_row_paths(row, number).map_err(|source| SelectError::Path { job: job.name.clone(), source })?;
        }
        let array = TaskArray::from_rows(rows);
        if runs.values().any(Option::is_none) {
            self.file.warnings.push(format!(
                "--only takes the {} of '{}' from the existing files, including any that an earlier run has left; \
                 --reuse takes only the current ones",
                pluralize(array.count(), "row"),
                self.order.job_name(id)
            ));
        }
        self.file.entries[id.0 as usize].job.values = JobValues::Array(array.clone());
        Ok(self.order.set_rows(id, Arc::new(array))?)
    }

    fn select_tasks(&mut self, id: JobId) -> Result<(), SelectError> {
        let job = &mut self.file.entries[id.0 as usize].job;
        let JobValues::Array(array) = &mut job.values else { return Ok(()) };
        let count = array.total_count();
        let parse = |text: &&str| {
            let number = text.parse::<u64>().ok().filter(|number| (1..=count).contains(number));
            let position = number.and_then(|number| u32::try_from(number - 1).ok());
            position.ok_or_else(|| SelectError::UnknownTask { job: job.name.clone(), task: printable(text), count })
        };
        let positions: BTreeSet<u32> = self.selected[&id].iter().map(parse).collect::<Result<_, _>>()?;
        array.selected_positions = positions.into_iter().collect();
        Ok(())
    }

    /// Replaces the dependencies that are not intact with `path_inputs`, and with a wait for each selected ancestor.
    fn rewire(&mut self, id: JobId, path_inputs: Vec<InputSpec>) {
        let is_kept = |upstream: JobId| self.order.is_service(upstream) || self.is_intact(id, upstream);
        let mut job = self.entry(id).job.clone();
        let old_dependencies = job.dependencies.clone();
        let new_index = |index: usize| old_dependencies[..index].iter().filter(|other| is_kept(other.job)).count();
        job.dependencies.retain(|dependency| is_kept(dependency.job));
        job.inputs.retain_mut(|input| match input {
            InputSpec::JobOutputs(upstream) => self.is_intact(id, *upstream),
            InputSpec::PartnerOutputs { dependency_index } => {
                let upstream = old_dependencies[*dependency_index].job;
                *dependency_index = new_index(*dependency_index);
                self.is_intact(id, upstream)
            }
            _ => true,
        });
        job.inputs.extend(path_inputs);
        // If the other jobs have produced nothing, the tasks must still not see the files in the project.
        if self.entry(id).job.has_files() && !job.has_files() {
            job.workdir = Workdir::Scratch;
        }
        if let JobValues::Deferred(array) = &mut job.values {
            array.implied_dependencies =
                new_index(array.implied_dependencies.start)..new_index(array.implied_dependencies.end);
        }
        // The ancestors of a dependency that is intact are ordered through it.
        let mut unordered: BTreeSet<JobId> = BTreeSet::new();
        for dependency in old_dependencies.iter().filter(|dependency| !self.is_intact(id, dependency.job)) {
            unordered.extend(self.order.ancestors(dependency.job).keys().chain([&dependency.job]));
        }
        unordered.retain(|upstream| self.selected.contains_key(upstream) && !self.order.is_service(*upstream));
        let dependencies = unordered.into_iter().map(JobDependency::on_entire_job);
        let dependencies: Vec<JobDependency> = dependencies.filter(|new| !job.dependencies.contains(new)).collect();
        job.dependencies.extend(dependencies);
        self.file.entries[id.0 as usize].job = job;
    }

    /// Fails if the selected tasks of a job read a temporary output that is absent.
    fn check_temporary_inputs(&self, id: JobId) -> Result<(), SelectError> {
        let consumer = &self.entry(id).job;
        for producer in self.order.ancestors(id).keys().filter(|producer| !self.is_whole(**producer)) {
            let job = &self.entry(*producer).job;
            let Some(consumers) = &job.derived.temporary_for else { continue };
            let may_read_all =
                !consumer.has_files() && self.order.upstream_jobs(id).any(|(_, upstream)| upstream == *producer);
            let misses_files = match self.history.last_run(job) {
                Some(run) if run.absent_paths.is_empty() => false,
                Some(run) => may_read_all || reads_any(self.entry(id), &run.absent_paths),
                None => consumers.contains(&consumer.name),
            };
            if misses_files {
                return Err(self.absence_error(id, *producer));
            }
        }
        Ok(())
    }

    fn absence_error(&self, consumer: JobId, producer: JobId) -> SelectError {
        let name = |job| self.order.job_name(job).to_owned();
        SelectError::AbsentTemporary { consumer: name(consumer), producer: name(producer) }
    }
}

/// Returns `true` if a selected task reads one of `paths`.
fn reads_any(entry: &JobEntry, paths: &BTreeSet<LocalPath>) -> bool {
    let job = &entry.job;
    let selects_any = |pattern: LocalPattern| {
        let prefix = pattern.literal_prefix();
        let mut candidates = paths.range(LocalPath::lower_bound(prefix)..).take_while(|path| path.starts_with(prefix));
        candidates.any(|path| pattern.find_match(path).is_some())
    };
    (0..entry.array().count() as u32).any(|index| {
        let (values, number) = entry.task_values_and_number(index);
        let mut reads = job.task_reads(&values, number, &[], /* runs_in_scratch */ true).unwrap_or_default();
        if !job.has_files() {
            let mut args = job.expand_command(&values, number, None);
            if job.is_persistent {
                args.extend(values.iter().map(|value| value[..].into()));
            }
            let words = named_paths(&Vec::from_iter(args.into_iter().map(|arg| arg.text)));
            // This leaves out a dot, which is usually the shell's command.
            let inputs = words.iter().filter_map(|word| DeclaredInput::new(word, /* is_glob */ true).ok());
            reads.extend(inputs.map(|input| Read::Named(input.pattern)));
        }
        reads.iter().any(|read| *read == Read::Project || read.pattern().is_some_and(selects_any))
    })
}
