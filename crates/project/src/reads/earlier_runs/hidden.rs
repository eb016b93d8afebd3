//! Keeps a task from reading old local files in place of the optional outputs that its predecessors have left out.
//!
//! A path is *hidden* from a task if an optional output of a predecessor covers it, and no predecessor has written it.
//! So is an old output whose row an optional axis no longer finds, or whose cell is now empty. Jobs that accumulate
//! results are exempt.
//!
//! Paths are compared both as they are spelled and in canonical form, so a symlink does not reveal a hidden file.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use titan_config::paths::resolve_path;
use titan_platform::sync::lock;
use titan_proto::files::{FileEntryKind, LocalPath, LocalPattern, TaskPath, parent_dirs};
use titan_proto::id::{JobId, TaskId};
use titan_spec::batch::Job;
use titan_spec::paths::path_to_bytes;

use super::EarlierRuns;
use crate::files::contents::InputListing;

/// What is known about the hidden files of one job before its tasks start.
pub(super) struct HidingRules {
    /// The outputs that earlier runs have left out.
    earlier_omissions: PatternIndex,
    /// The task path and the absolute local path of each shared file, once a task has needed them.
    shared_files: OnceLock<Vec<(TaskPath, PathBuf)>>,
}

/// Decides which paths are hidden from one task.
pub(in crate::reads) struct HiddenFiles<'a> {
    runs: &'a EarlierRuns,
    task: TaskId,
    /// `None` if nothing is hidden.
    rules: Option<&'a HidingRules>,
}

impl HidingRules {
    pub(super) fn for_jobs(jobs: &[Job], root: &Path) -> Vec<Option<Self>> {
        let mut follows_omissions: Vec<bool> = Vec::new();
        for job in jobs {
            let leads_to_omissions = |JobId(id): JobId| {
                follows_omissions[id as usize] || jobs[id as usize].outputs.iter().any(|output| output.is_optional)
            };
            let has_optional_predecessor = job.dependencies.iter().any(|dependency| leads_to_omissions(dependency.job));
            follows_omissions.push(has_optional_predecessor || !job.derived.earlier_outputs.is_empty());
        }
        let rules_for = |job: &Job| {
            let mut earlier_omissions = PatternIndex::default();
            for glob in &job.derived.earlier_outputs.omitted_patterns {
                earlier_omissions.add(root, &LocalPattern::from_glob(glob));
            }
            Self { earlier_omissions, shared_files: OnceLock::new() }
        };
        let jobs = jobs.iter().zip(follows_omissions);
        jobs.map(|(job, follows_omissions)| (follows_omissions && !job.accumulates).then(|| rules_for(job))).collect()
    }
}

impl EarlierRuns {
    /// Must be called after the predecessors of `task` have committed. Uses blocking I/O.
    pub(in crate::reads) fn hidden_from(&self, task: TaskId) -> HiddenFiles<'_> {
        let rules = self.hiding_rules[task.job.0 as usize].as_ref();
        if rules.is_some() {
            let (index, indexed_count) = &mut *lock(&self.omissions);
            let new_patterns = self.versions.lock().omitted_patterns[*indexed_count..].to_vec();
            *indexed_count += new_patterns.len();
            for pattern in &new_patterns {
                index.add(&self.root, pattern);
            }
        }
        HiddenFiles { runs: self, task, rules }
    }
}

impl HiddenFiles<'_> {
    /// Returns `true` if a local path is hidden. Symlinks in it are not resolved.
    pub(in crate::reads) fn contains(&self, path: &Path) -> bool {
        let Self { runs, task, rules: Some(rules) } = *self else { return false };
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

    /// Returns `true` if a local path is hidden, or the file that it leads to is.
    pub(in crate::reads) fn hides_path_or_target(&self, path: &LocalPath) -> bool {
        let target = || resolve_path(&self.runs.root, path).canonicalize();
        self.rules.is_some() && (self.contains(path.as_path()) || target().is_ok_and(|target| self.contains(&target)))
    }

    /// Returns the hidden files among the job's `shared` inputs, without the contents of directories.
    pub(in crate::reads) fn among_shared(&self, shared: &InputListing) -> BTreeMap<TaskPath, LocalPath> {
        let mut hidden = BTreeMap::new();
        let Some(rules) = self.rules else { return hidden };
        for (task_path, path) in rules.shared_files.get_or_init(|| self.locate_shared_files(shared)) {
            if !parent_dirs(task_path).any(|parent| hidden.contains_key(parent)) && self.contains(path) {
                hidden.insert(task_path.clone(), self.runs.local_path(path));
            }
        }
        hidden
    }

    fn locate_shared_files(&self, shared: &InputListing) -> Vec<(TaskPath, PathBuf)> {
        let mut files = Vec::new();
        for entry in &shared.entries {
            let task_path = TaskPath::new(&entry.path);
            let declared_path = self.runs.declared_shared_path(self.task.job, &task_path);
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
pub(super) struct PatternIndex {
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
