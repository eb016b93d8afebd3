//! Decides which local files are *hidden* from a task, because a project without earlier runs would not have them.
//!
//! Unless a predecessor has written it in this run, a path is hidden in these cases:
//!
//! - It is an [old output](titan_spec::batch::OldOutputs). The snapshot has none of those.
//! - An optional output of a predecessor covers it.
//! - It is the task's checkpoint, and no input names it.
//!
//! Paths are compared both as they are spelled and in canonical form, so a symlink does not reveal a hidden file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use titan_config::paths::resolve_path;
use titan_platform::sync::lock;
use titan_proto::files::{FileEntryKind, LocalPath, LocalPattern, TaskPath, parent_dirs};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::{Batch, Job, OldOutput, OldOutputs, Read};
use titan_spec::glob::{self, LocalFiles};
use titan_spec::order::DependencyScope;
use titan_spec::paths::{path_to_bytes, printable_path};

use crate::files::contents::InputListing;
use crate::files::listing::mtime_ns;
use crate::files::{InputError, SharedVersionIndex, TaskFiles, companions};

/// What is known about the files of earlier runs.
pub(super) struct EarlierRuns {
    /// The project directory, without symlinks.
    root: PathBuf,
    pub(super) jobs: Vec<Job>,
    old_outputs: OldOutputs,
    /// Whether the project is a copy, whose files have other modification times and are written only by tasks.
    is_uploaded_copy: bool,
    versions: SharedVersionIndex,
    /// For each job that may follow an optional output.
    omission_rules: Vec<Option<OmissionRules>>,
    /// The outputs that tasks of this batch have left out, and how many of the version index's omissions they are.
    omissions: Mutex<(PatternIndex, usize)>,
}

struct OmissionRules {
    /// The outputs that the jobs which `--only` skips have left out.
    earlier_omissions: PatternIndex,
    /// The task path and the absolute local path of each shared file, once a task has needed them.
    shared_files: OnceLock<Vec<(TaskPath, PathBuf)>>,
}

/// Decides which paths are hidden from one task.
pub(super) struct HiddenFiles<'a> {
    runs: &'a EarlierRuns,
    task: TaskId,
    task_files: &'a TaskFiles,
    omission_rules: Option<&'a OmissionRules>,
    /// The task's checkpoint, with the journals that it has if it is a database.
    checkpoint_paths: Vec<LocalPath>,
}

impl OmissionRules {
    fn for_jobs(jobs: &[Job], root: &Path) -> Vec<Option<Self>> {
        let mut follows_omissions: Vec<bool> = Vec::new();
        let mut rules = Vec::new();
        for job in jobs {
            let leads_to_omissions = |JobId(id): JobId| {
                follows_omissions[id as usize] || jobs[id as usize].outputs.iter().any(|output| output.is_optional)
            };
            let earlier_patterns = &job.derived.earlier_outputs.omitted_patterns;
            let is_affected = !earlier_patterns.is_empty()
                || job.dependencies.iter().any(|dependency| leads_to_omissions(dependency.job));
            follows_omissions.push(is_affected);
            let mut earlier_omissions = PatternIndex::default();
            for glob in earlier_patterns {
                earlier_omissions.add(root, &LocalPattern::from_glob(glob));
            }
            let has_rules = is_affected && !job.accumulates;
            rules.push(has_rules.then(|| Self { earlier_omissions, shared_files: OnceLock::new() }));
        }
        rules
    }
}

impl EarlierRuns {
    pub(super) fn new(batch: &Batch, versions: SharedVersionIndex, is_uploaded_copy: bool) -> Self {
        let root = batch.root.canonicalize().unwrap_or_else(|_| batch.root.clone());
        Self {
            omission_rules: OmissionRules::for_jobs(&batch.jobs, &root),
            root,
            jobs: batch.jobs.clone(),
            old_outputs: batch.old_outputs().clone(),
            is_uploaded_copy,
            versions,
            omissions: Mutex::default(),
        }
    }

    /// Returns a path as the outputs of jobs are looked up: relative to the project if it is inside.
    pub(super) fn local_path(&self, path: impl AsRef<Path>) -> LocalPath {
        LocalPath::in_project(&self.root, path)
    }

    pub(super) fn job(&self, job: JobId) -> &Job {
        &self.jobs[job.0 as usize]
    }

    /// Must be called after the predecessors of `task` have committed. Uses blocking I/O.
    pub(super) fn hidden_from<'a>(&'a self, task: TaskId, task_files: &'a TaskFiles) -> HiddenFiles<'a> {
        let omission_rules = self.omission_rules[task.job.0 as usize].as_ref();
        if omission_rules.is_some() {
            let (index, indexed_count) = &mut *lock(&self.omissions);
            let new_patterns = self.versions.lock().omitted_patterns[*indexed_count..].to_vec();
            *indexed_count += new_patterns.len();
            for pattern in &new_patterns {
                index.add(&self.root, pattern);
            }
        }
        let mut checkpoint_paths = Vec::new();
        if let Some(checkpoint) = task_files.checkpoint.as_ref().map(TaskPath::local_path) {
            let mut inputs = task_files.reads.iter().filter_map(Read::declared_input);
            if !inputs.any(|input| checkpoint.encloses(input.pattern.text())) {
                checkpoint_paths.extend(companions::journal_paths(&checkpoint).map(LocalPath::new));
                checkpoint_paths.push(checkpoint);
            }
        }
        HiddenFiles { runs: self, task, task_files, omission_rules, checkpoint_paths }
    }
}

impl HiddenFiles<'_> {
    /// Returns `true` if a local path is hidden. Symlinks in it are not resolved.
    pub(super) fn contains(&self, path: &Path) -> bool {
        let has_old_outputs = !self.runs.old_outputs.0.is_empty();
        if !has_old_outputs && self.omission_rules.is_none() && self.checkpoint_paths.is_empty() {
            return false;
        }
        let local_path = self.runs.local_path(path);
        self.is_checkpoint(&local_path) || self.find_old_output(&local_path).is_some() || self.is_omitted(path)
    }

    fn is_written_by_predecessor(&self, path: &LocalPath) -> bool {
        self.runs.versions.lock().has_predecessor_version_in(self.task, path)
    }

    fn is_checkpoint(&self, path: &LocalPath) -> bool {
        self.checkpoint_paths.iter().any(|checkpoint| checkpoint.encloses(path))
            && !self.is_written_by_predecessor(path)
    }

    fn find_old_output(&self, path: &LocalPath) -> Option<&OldOutput> {
        let Self { runs, task, task_files, .. } = self;
        let old = runs.old_outputs.get(path).filter(|old| old.is_hidden_from(task.job, runs.job(task.job)))?;
        if task_files.updates(path) || self.is_written_by_predecessor(path) {
            return None;
        }
        // A task that asks for exactly this file may also have it from an independent task.
        let is_named = task_files.names_input(path) || task_files.reads.contains(&Read::WorkingDirectory);
        if is_named && runs.versions.lock().writers(path).next().is_some() {
            return None;
        }
        let metadata = resolve_path(&runs.root, path).symlink_metadata().ok()?;
        (runs.is_uploaded_copy || old.has_mtime(mtime_ns(&metadata))).then_some(old)
    }

    fn is_omitted(&self, path: &Path) -> bool {
        let Self { runs, task, omission_rules: Some(rules), .. } = *self else { return false };
        let path = LocalPath::from_path(&resolve_path(&runs.root, path));
        let (omissions, _) = &*lock(&runs.omissions);
        let versions = runs.versions.lock();
        let earlier_outputs = &runs.job(task.job).derived.earlier_outputs;
        let is_written =
            |path: &LocalPath| versions.has_predecessor_version_in(task, path) || earlier_outputs.has_written(path);
        let of_this_batch = omissions.matches(&path).filter(|(pattern, _)| {
            versions.omitting_predecessors(task, pattern).any(|writer| !runs.job(writer).accumulates)
        });
        let of_earlier_runs = rules.earlier_omissions.matches(&path);
        let Some((_, declared_spelling)) = of_this_batch.chain(of_earlier_runs).next() else { return false };
        !is_written(&declared_spelling) && !is_written(&runs.local_path(&path))
    }

    /// Returns a local path, and the file that it leads to.
    fn with_target(&self, path: &Path) -> impl Iterator<Item = PathBuf> + use<> {
        [path.to_owned()].into_iter().chain(resolve_path(&self.runs.root, path).canonicalize())
    }

    /// Returns the error for a task that cannot run without a hidden path.
    pub(super) fn to_error(&self, path: &Path) -> InputError {
        let name = printable_path(path_to_bytes(path));
        if self.with_target(path).any(|path| self.is_omitted(&path)) {
            InputError::Omitted(name)
        } else {
            InputError::OldOutput(name)
        }
    }

    /// Fails if a file is hidden, or the file that it leads to is.
    pub(super) fn require_visible(&self, path: &Path) -> Result<(), InputError> {
        if self.with_target(path).any(|path| self.contains(&path)) { Err(self.to_error(path)) } else { Ok(()) }
    }

    /// Fails if a shared input names an old output, which the snapshot then lacks.
    pub(super) fn check_shared_input(&self, path: &LocalPath) -> Result<(), InputError> {
        let is_old_file = self.find_old_output(path).is_some_and(|old| old.mtime_ns.is_some());
        if is_old_file { Err(InputError::OldOutput(printable_path(path))) } else { Ok(()) }
    }

    /// Fails if a word of the command names an old output. The task reads it in place, so it cannot be hidden.
    ///
    /// A directory counts only for the files that the jobs before the task have left in it, because a command also names
    /// the directories that it writes to.
    pub(super) fn check_named(&self, word: &LocalPattern) -> Result<(), InputError> {
        let Self { runs, task, .. } = self;
        if runs.old_outputs.0.is_empty() {
            return Ok(());
        }
        let has_finished = |old: &OldOutput| {
            let versions = runs.versions.lock();
            old.writer
                .is_some_and(|job| versions.order.ancestors(task.job).get(&job) == Some(&DependencyScope::AllTasks))
        };
        // A word that cannot be expanded is no path that the task could read.
        let matches = glob::expand(&LocalFiles(&runs.root), &word.to_glob()).unwrap_or_default();
        for path in matches.into_iter().flat_map(|path| self.with_target(LocalPath::new(path).as_path())) {
            let path = runs.local_path(path);
            let named = runs.old_outputs.get(&path).filter(|old| old.writer != Some(task.job));
            let contents = runs.old_outputs.below(&path).iter().filter(|old| has_finished(old));
            let mut files = named.into_iter().chain(contents).filter(|old| old.mtime_ns.is_some());
            if let Some(old) = files.find_map(|old| self.find_old_output(&old.path)) {
                return Err(InputError::OldOutput(printable_path(&old.path)));
            }
        }
        Ok(())
    }

    /// Returns the hidden files among the job's `shared` inputs, without the contents of directories.
    pub(super) fn among_shared(&self, shared: &InputListing) -> BTreeMap<TaskPath, LocalPath> {
        let mut hidden = BTreeMap::new();
        for path in self.checkpoint_paths.iter().filter(|path| self.is_checkpoint(path)) {
            if shared.entries.binary_search_by(|entry| entry.path[..].cmp(path)).is_ok() {
                hidden.insert(TaskPath::new(&path[..]), path.clone());
            }
        }
        let Some(rules) = self.omission_rules else { return hidden };
        for (task_path, path) in rules.shared_files.get_or_init(|| self.locate_shared_files(shared)) {
            if !parent_dirs(task_path).any(|parent| hidden.contains_key(parent)) && self.is_omitted(path) {
                hidden.insert(task_path.clone(), self.runs.local_path(path));
            }
        }
        hidden
    }

    fn locate_shared_files(&self, shared: &InputListing) -> Vec<(TaskPath, PathBuf)> {
        let mut files = Vec::new();
        let declared_inputs = &self.runs.job(self.task.job).shared_inputs;
        for entry in &shared.entries {
            let task_path = TaskPath::new(&entry.path);
            let declared_path = declared_inputs.iter().find_map(|input| input.local_path_of(&task_path));
            let path = resolve_path(&self.runs.root, declared_path.unwrap_or_else(|| LocalPath::new(&entry.path)));
            // The file may have been reached through a symlink, unless it is sent as one.
            if !matches!(entry.kind, FileEntryKind::Symlink { .. })
                && let Ok(target) = path.canonicalize()
                && target != path
            {
                files.push((task_path.clone(), target));
            }
            files.push((task_path, path));
        }
        files
    }
}

/// Finds the patterns that cover an absolute path.
#[derive(Default)]
struct PatternIndex {
    /// The key is what every covered path starts with.
    by_prefix: BTreeMap<Vec<u8>, Vec<IndexedPattern>>,
    prefix_lens: BTreeSet<usize>,
}

struct IndexedPattern {
    declared: LocalPattern,
    /// The directory before the first wildcard, as it is declared, and the length of its absolute form.
    declared_dir: LocalPath,
    dir_len: usize,
    /// The pattern below that directory.
    rest: LocalPattern,
}

impl PatternIndex {
    fn add(&mut self, root: &Path, declared: &LocalPattern) {
        let (declared_dir, rest) = declared.split_at_base_dir();
        let absolute_dir: PathBuf = resolve_path(root, &declared_dir).components().collect();
        let spellings: BTreeSet<PathBuf> = absolute_dir.canonicalize().into_iter().chain([absolute_dir]).collect();
        for dir in spellings.into_iter().map(|dir| dir.join("")) {
            let dir = path_to_bytes(&dir);
            let prefix = [dir, rest.literal_prefix()].concat();
            self.prefix_lens.insert(prefix.len());
            self.by_prefix.entry(prefix).or_default().push(IndexedPattern {
                declared: declared.clone(),
                declared_dir: declared_dir.clone(),
                dir_len: dir.len(),
                rest: rest.clone(),
            });
        }
    }

    /// Returns each pattern that covers `path`, with the spelling that the path has in that pattern.
    fn matches<'a>(&'a self, path: &'a LocalPath) -> impl Iterator<Item = (&'a LocalPattern, LocalPath)> {
        let candidates = self.prefix_lens.range(..=path.len()).filter_map(|len| self.by_prefix.get(&path[..*len]));
        let patterns = candidates.flatten().filter(|pattern| pattern.rest.covers_output(&path[pattern.dir_len..]));
        patterns.map(|pattern| (&pattern.declared, pattern.declared_dir.join(&path[pattern.dir_len..])))
    }
}
