//! Keeps a task from reading old local files in place of the optional outputs that its predecessors have left out.
//!
//! A path is *hidden* from a task if an optional output of a predecessor covers it, and no predecessor has written it.
//! So is an old output whose row an optional axis no longer finds, or whose cell is now empty. Jobs that accumulate
//! results are exempt.
//!
//! Paths are compared both as they are spelled and in canonical form, so a symlink does not reveal a hidden file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use titan_config::paths::resolve_path;
use titan_platform::sync::lock;
use titan_proto::files::{FileEntryKind, OutputPattern, has_glob, parent_dirs, unescape_glob};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::{Batch, EarlierOutputs};
use titan_spec::paths::{DeclaredInput, path_from_bytes, path_to_bytes, printable_path};

use super::contents::InputListing;
use super::output_catalog::project_path;
use super::provenance::local_path_of;
use super::version_index::PathKey;
use super::{InputError, SharedVersionIndex};

pub struct OmittedOutputs {
    root: PathBuf,
    versions: SharedVersionIndex,
    jobs: Vec<JobState>,
    /// The outputs that tasks of this batch have left out, and how many of the version index's omissions they are.
    committed: Mutex<(PatternIndex, usize)>,
}

struct JobState {
    accumulates: bool,
    follows_optional_outputs: bool,
    shared_inputs: Vec<DeclaredInput>,
    earlier_outputs: EarlierOutputs,
    earlier_patterns: PatternIndex,
    /// The task path and the absolute local path of each shared file, once a task has needed them.
    shared_files: OnceLock<Vec<(Vec<u8>, PathBuf)>>,
}

impl JobState {
    fn has_hidden_files(&self) -> bool {
        self.follows_optional_outputs && !self.accumulates
    }
}

/// Decides which paths are hidden from one task.
pub struct HiddenFiles<'a> {
    outputs: &'a OmittedOutputs,
    task: TaskId,
}

impl OmittedOutputs {
    pub fn new(batch: &Batch, versions: SharedVersionIndex) -> Self {
        let root = batch.root.canonicalize().unwrap_or_else(|_| batch.root.clone());
        let mut jobs: Vec<JobState> = Vec::new();
        for job in &batch.jobs {
            let leads_to_optional_outputs = |JobId(id): JobId| {
                batch.jobs[id as usize].outputs.iter().any(|output| output.is_optional)
                    || jobs[id as usize].follows_optional_outputs
            };
            let mut earlier_patterns = PatternIndex::default();
            for pattern in &job.derived.earlier_outputs.omitted_patterns {
                earlier_patterns.add(&root, &pattern[..].into());
            }
            jobs.push(JobState {
                accumulates: job.accumulates,
                follows_optional_outputs: !job.derived.earlier_outputs.is_empty()
                    || job.dependencies.iter().any(|dependency| leads_to_optional_outputs(dependency.job)),
                shared_inputs: job.shared_inputs.clone(),
                earlier_outputs: job.derived.earlier_outputs.clone(),
                earlier_patterns,
                shared_files: OnceLock::new(),
            });
        }
        Self { root, versions, jobs, committed: Mutex::default() }
    }

    /// Must be called after the predecessors of `task` have committed. Uses blocking I/O.
    pub fn hidden_from(&self, task: TaskId) -> HiddenFiles<'_> {
        if self.job(task.job).has_hidden_files() {
            let (index, indexed_count) = &mut *lock(&self.committed);
            let new_patterns = self.versions.lock().omitted_patterns[*indexed_count..].to_vec();
            *indexed_count += new_patterns.len();
            for pattern in &new_patterns {
                index.add(&self.root, pattern);
            }
        }
        HiddenFiles { outputs: self, task }
    }

    fn job(&self, job: JobId) -> &JobState {
        &self.jobs[job.0 as usize]
    }
}

impl HiddenFiles<'_> {
    /// Returns `true` if a local path is hidden. Symlinks in it are not resolved.
    pub fn contains(&self, path: &Path) -> bool {
        let OmittedOutputs { root, versions, committed, .. } = self.outputs;
        let job = self.outputs.job(self.task.job);
        if !job.has_hidden_files() {
            return false;
        }
        let path: PathBuf = resolve_path(root, path).components().collect();
        let (committed, _) = &*lock(committed);
        let versions = versions.lock();
        let is_written =
            |path: &[u8]| versions.has_predecessor_version_in(self.task, path) || job.earlier_outputs.has_written(path);
        let of_this_batch = committed.matches(&path).filter(|(pattern, _)| {
            versions.omitting_predecessors(self.task, pattern).any(|writer| !self.outputs.job(writer).accumulates)
        });
        let of_earlier_runs = job.earlier_patterns.matches(&path);
        let Some((_, declared_spelling)) = of_this_batch.chain(of_earlier_runs).next() else { return false };
        !is_written(&declared_spelling) && !is_written(&project_path(root, &path))
    }

    /// Fails if one of these local paths, or the file that it leads to, is hidden.
    pub fn require<'p>(&self, paths: impl Iterator<Item = &'p Path>) -> Result<(), InputError> {
        if !self.outputs.job(self.task.job).has_hidden_files() {
            return Ok(());
        }
        for path in paths {
            // A missing file is reported when it is read.
            let target = resolve_path(&self.outputs.root, path).canonicalize();
            if self.contains(path) || target.is_ok_and(|target| self.contains(&target)) {
                return Err(InputError::Omitted(printable_path(path_to_bytes(path))));
            }
        }
        Ok(())
    }

    /// Returns the task paths of the hidden files in the job's `shared` inputs, without the contents of directories.
    pub fn in_shared_inputs(&self, shared: &InputListing) -> BTreeSet<Vec<u8>> {
        let job = self.outputs.job(self.task.job);
        let mut hidden = BTreeSet::new();
        if !job.has_hidden_files() {
            return hidden;
        }
        for (task_path, local_path) in job.shared_files.get_or_init(|| self.locate_shared_files(shared)) {
            if !parent_dirs(task_path).any(|parent| hidden.contains(parent)) && self.contains(local_path) {
                hidden.insert(task_path.clone());
            }
        }
        hidden
    }

    fn locate_shared_files(&self, shared: &InputListing) -> Vec<(Vec<u8>, PathBuf)> {
        let inputs = &self.outputs.job(self.task.job).shared_inputs;
        let mut files = Vec::new();
        for entry in &shared.entries {
            let declared_path = inputs.iter().find_map(|input| local_path_of(input, &entry.path));
            let path =
                resolve_path(&self.outputs.root, declared_path.as_deref().unwrap_or(path_from_bytes(&entry.path)));
            // The file may have been reached through a symlink, unless it is sent as one.
            if !matches!(entry.kind, FileEntryKind::Symlink { .. })
                && let Ok(target) = path.canonicalize()
                && target != path
            {
                files.push((entry.path.clone(), target));
            }
            files.push((entry.path.clone(), path));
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
    declared: PathKey,
    /// The directory before the first wildcard, as it is declared, and the length of its absolute form.
    declared_dir: PathBuf,
    dir_len: usize,
    /// The pattern below that directory.
    rest: OutputPattern,
}

impl PatternIndex {
    /// Adds a glob for local paths.
    fn add(&mut self, root: &Path, declared: &PathKey) {
        let components: Vec<&[u8]> = declared.split(|byte| *byte == b'/').collect();
        let dir_count = components[..components.len() - 1].iter().take_while(|name| !has_glob(name)).count();
        let (dir, rest) = declared.split_at(components[..dir_count].iter().map(|name| name.len() + 1).sum());
        let declared_dir = path_from_bytes(&unescape_glob(dir)).to_owned();
        let rest = OutputPattern { text: rest.to_vec(), is_glob: true };
        let absolute_dir: PathBuf = resolve_path(root, &declared_dir).components().collect();
        let spellings: BTreeSet<PathBuf> = absolute_dir.canonicalize().into_iter().chain([absolute_dir]).collect();
        for dir in spellings.into_iter().map(|dir| dir.join("")) {
            let dir = path_to_bytes(&dir);
            let prefix = [dir, rest.literal_prefix()].concat();
            self.prefix_lens.insert(prefix.len());
            self.by_prefix.entry(prefix).or_default().push(IndexedPattern {
                declared: PathKey::clone(declared),
                declared_dir: declared_dir.clone(),
                dir_len: dir.len(),
                rest: rest.clone(),
            });
        }
    }

    /// Returns each pattern that covers `path`, with the spelling that the path has in that pattern.
    fn matches<'a>(&'a self, path: &'a Path) -> impl Iterator<Item = (&'a PathKey, Vec<u8>)> {
        let path = path_to_bytes(path);
        let candidates = self.prefix_lens.range(..=path.len()).filter_map(|len| self.by_prefix.get(&path[..*len]));
        candidates.flatten().filter(|pattern| pattern.rest.covers(&path[pattern.dir_len..])).map(|pattern| {
            (&pattern.declared, [path_to_bytes(&pattern.declared_dir), &path[pattern.dir_len..]].concat())
        })
    }
}
