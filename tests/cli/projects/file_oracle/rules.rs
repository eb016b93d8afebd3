//! Checks the observable results of a scenario against the rules of the file model in `docs/reference/projects.md`.
//!
//! Two tasks are *independent* if neither is a predecessor of the other. If they write different versions of a file,
//! titan saves one version under another name, as a *conflict copy*, and exits with 1. No warning excuses a wrong result.

use std::collections::{BTreeMap, BTreeSet};

use super::run::ScenarioRun;
use super::scenario::{CACHE_DIR, CACHE_FILES, DATABASE_FILES, FileScenario, ScenarioTask};
use super::tree::{FileTree, FileTreeNode, difference, without_directories};

/// How often each case was checked. The test prints these counts to show which cases the seeds cover.
type CheckCounts = BTreeMap<&'static str, u64>;

/// Checks all rules, and returns a description of the first violation.
pub(super) fn check(
    scenario: &FileScenario,
    run: &ScenarioRun<'_>,
    check_counts: &mut CheckCounts,
) -> Result<(), String> {
    let written_by_task = scenario.tasks.iter().map(|task| run.written_files(task)).collect();
    let mut checker = FileModelChecker { scenario, run, written_by_task, check_counts };
    checker.check_exit_code()?;
    checker.check_task_inputs()?;
    checker.check_project_matches_sequential_run()?;
    checker.check_every_version_is_retrievable()?;
    checker.check_local_files_survive()?;
    checker.check_wal_matches_database()
}

struct FileModelChecker<'a> {
    scenario: &'a FileScenario,
    run: &'a ScenarioRun<'a>,
    /// The files that each task created or changed, indexed by task ID.
    written_by_task: Vec<FileTree>,
    check_counts: &'a mut CheckCounts,
}

impl FileModelChecker<'_> {
    /// Counts one check of `case`, and returns an error that includes `detail` if `condition` is false.
    fn check_case(&mut self, case: &'static str, condition: bool, detail: impl std::fmt::Debug) -> Result<(), String> {
        *self.check_counts.entry(case).or_default() += 1;
        if condition { Ok(()) } else { Err(format!("{case}: {detail:?}\nproject: {:?}", self.run.final_project)) }
    }

    /// Returns `true` if the result depends neither on the order of the tasks nor on when the user edited a file.
    fn has_one_right_result(&self) -> bool {
        let tasks = &self.scenario.tasks;
        self.scenario.is_deterministic(&(0..tasks.len()).collect())
            && !tasks.iter().flat_map(|task| &task.written_paths).any(|path| self.was_edited_locally(path))
    }

    /// The batch may fail only if there is more than one right result. It must fail if there is a conflict copy.
    fn check_exit_code(&mut self) -> Result<(), String> {
        let conflicts = &self.run.summary["conflicts"];
        if self.run.exit_code == 0 {
            self.check_case("exit code 0", conflicts.as_array().unwrap().is_empty(), conflicts)
        } else {
            self.check_case("exit code 1", !self.has_one_right_result(), conflicts)
        }
    }

    /// Returns the path at which titan saved a task's conflicting version of `path`, if any.
    fn conflict_copy_path(&self, task: &ScenarioTask, path: &str) -> Option<&str> {
        let mut conflicts = self.run.summary["conflicts"].as_array().unwrap().iter();
        conflicts.find(|conflict| {
            conflict["job"] == task.job_index && conflict["task"] == task.index && conflict["path"] == path
        })?["saved_as"]
            .as_str()
    }

    /// Returns `true` if the simulated user edited `path` while the batch ran. The directory `w/new` does not exist
    /// initially, so an edit of a file in it also counts as an edit of the directory.
    fn was_edited_locally(&self, path: &str) -> bool {
        let mut edited_paths = self.scenario.tasks.iter().filter_map(|task| task.local_edit);
        edited_paths.any(|edited_path| edited_path == path || (path == "w/new" && edited_path.starts_with(path)))
    }

    /// A task must start with the result of running its predecessors. If that result depends on their order, each of
    /// the task's files must be a version that was uploaded or that a predecessor wrote.
    fn check_task_inputs(&mut self) -> Result<(), String> {
        for task in self.scenario.tasks.iter().filter(|task| self.run.has_run(task)) {
            let actual = self.run.task_start_tree(task);
            if self.scenario.is_deterministic(&task.predecessors) {
                let expected = self.run.run_sequentially(self.scenario, &task.predecessors);
                self.check_case(
                    "inputs",
                    actual == expected,
                    (task.name(), difference(&actual, &expected), difference(&expected, &actual)),
                )?;
            } else {
                let known_versions = task
                    .predecessors
                    .iter()
                    .flat_map(|task_id| self.written_by_task[*task_id].values())
                    .chain(self.run.expected_uploads.values());
                let actual = without_directories(actual);
                let unknown_file =
                    actual.iter().find(|(_, node)| !known_versions.clone().any(|version| version == *node));
                self.check_case("inputs after a conflict", unknown_file.is_none(), (task.name(), unknown_file))?;
            }
        }
        Ok(())
    }

    /// If the order of the tasks does not matter and the user edited none of their outputs, the final project must
    /// match a sequential run, apart from caches and local edits.
    fn check_project_matches_sequential_run(&mut self) -> Result<(), String> {
        let tasks = &self.scenario.tasks;
        let run = self.run;
        let all_task_ids: BTreeSet<usize> = (0..tasks.len()).collect();
        if !self.has_one_right_result() {
            return Ok(());
        }
        // Files that were not uploaded stay in the project, unless a task overwrites them.
        let mut expected = difference(&run.initial_project, &run.expected_uploads);
        expected.retain(|path, _| !tasks.iter().any(|task| run.has_deleted(task, path)));
        expected.extend(run.run_sequentially(self.scenario, &all_task_ids));
        expected.retain(|path, _| !path.starts_with(CACHE_DIR));
        let mut tree_differences =
            [difference(&expected, &run.final_project), difference(&run.final_project, &expected)];
        for tree in &mut tree_differences {
            tree.retain(|path, _| !self.was_edited_locally(path));
        }
        self.check_case("equal trees", tree_differences.iter().all(FileTree::is_empty), &tree_differences)
    }

    /// Each version that a task wrote must be in the project, saved as a conflict copy, or available through
    /// `titan fetch`, unless a successor replaced it.
    fn check_every_version_is_retrievable(&mut self) -> Result<(), String> {
        let tasks = &self.scenario.tasks;
        let run = self.run;
        let written_by_task = self.written_by_task.clone();
        for (task_id, task) in tasks.iter().enumerate() {
            for (path, node) in &written_by_task[task_id] {
                let detail = (task.name(), path, node);
                let final_node = run.final_project.get(path);
                let mut writers = (0..tasks.len()).filter(|writer| written_by_task[*writer].contains_key(path));
                // Independent tasks that wrote the same path without causing a conflict. For a file, their contents
                // must be identical. For a symlink, any target counts.
                let independent_writers: Vec<usize> = writers
                    .clone()
                    .filter(|&other| {
                        let has_same_contents = matches!(node, FileTreeNode::Symlink(_))
                            || node_contents(&written_by_task[other][path]) == node_contents(node);
                        has_same_contents
                            && !self.scenario.are_ordered(task_id, other)
                            && self.conflict_copy_path(&tasks[other], path).is_none()
                    })
                    .collect();
                let is_deleted =
                    tasks.iter().any(|other| other.predecessors.contains(&task_id) && run.has_deleted(other, path));
                if CACHE_FILES.contains(&path.as_str()) {
                    self.check_case(
                        "cached",
                        final_node.is_none() && run.fetched_files(task).get(path) == Some(node),
                        &detail,
                    )?;
                } else if let Some(copy_path) = self.conflict_copy_path(task, path) {
                    self.check_case("conflict", run.final_project.get(copy_path) == Some(node), &detail)?;
                    self.check_case(
                        "complete set",
                        difference(&written_by_task[task_id], &run.fetched_files(task)).is_empty(),
                        &detail,
                    )?;
                } else if writers.any(|writer| {
                    tasks[writer].predecessors.contains(&task_id)
                        && self.conflict_copy_path(&tasks[writer], path).is_none()
                }) {
                    // A successor replaced this version, so there is nothing to check.
                    *self.check_counts.entry("newer version").or_default() += 1;
                } else if final_node.is_none() || (is_deleted && run.backups.get(path) == Some(node)) {
                    self.check_case("deleted by a successor", is_deleted && run.backups.contains_key(path), &detail)?;
                } else if !independent_writers.is_empty() {
                    // A local run would have the lines of both tasks.
                    let has_appended = |writer: usize| {
                        let received =
                            run.task_start_tree(&tasks[writer]).get(path).map(node_contents).map(str::to_owned);
                        let text = node_contents(node);
                        file_mode(node).is_some()
                            && received.is_some_and(|old| text.len() > old.len() && text.starts_with(&old))
                    };
                    let has_lost_lines = has_appended(task_id) && independent_writers.iter().copied().any(has_appended);
                    self.check_case("same contents", !has_lost_lines || run.exit_code == 1, &detail)?;
                } else {
                    let has_local_append = self.was_edited_locally(path)
                        && final_node
                            .is_some_and(|final_node| node_contents(final_node).starts_with(node_contents(node)));
                    self.check_case("in place", final_node == Some(node) || has_local_append, &detail)?;
                }
            }
        }
        Ok(())
    }

    /// Local edits must survive. Each initial file must be in the project or a backup, unless a task received and
    /// changed it.
    fn check_local_files_survive(&mut self) -> Result<(), String> {
        let run = self.run;
        for (task, path) in self
            .scenario
            .tasks
            .iter()
            .filter(|task| run.has_run(task))
            .filter_map(|task| Some((task, task.local_edit?)))
        {
            self.check_case(
                "local edit",
                node_contents(&run.final_project[path]).contains(&format!("edit {}", task.name())),
                path,
            )?;
        }
        for (path, node) in &run.initial_project {
            let is_preserved_in = |tree: &FileTree| {
                tree.get(path).is_some_and(|final_node| node_contents(final_node).starts_with(node_contents(node)))
            };
            let was_changed_by_task = run.expected_uploads.contains_key(path)
                && self.written_by_task.iter().any(|files| files.contains_key(path));
            // A directory has no backup.
            let is_deleted_directory = matches!(node, FileTreeNode::Directory { .. })
                && self.scenario.tasks.iter().any(|task| run.has_deleted(task, path));
            self.check_case(
                "local file",
                was_changed_by_task
                    || is_deleted_directory
                    || is_preserved_in(&run.final_project)
                    || is_preserved_in(&run.backups),
                path,
            )?;
        }
        Ok(())
    }

    /// The final database and its write-ahead log must not come from independent tasks.
    fn check_wal_matches_database(&mut self) -> Result<(), String> {
        let [database_writers, wal_writers] = DATABASE_FILES.map(|path| -> Vec<usize> {
            let wrote_final_version = |task_id: &usize| {
                self.written_by_task[*task_id]
                    .get(path)
                    .is_some_and(|node| self.run.final_project.get(path) == Some(node))
            };
            (0..self.written_by_task.len()).filter(wrote_final_version).collect()
        });
        // The rule applies only if tasks wrote both final files, and the writer of the log is unambiguous.
        let ([_, ..], [wal_writer]) = (&database_writers[..], &wal_writers[..]) else { return Ok(()) };
        self.check_case(
            "journal",
            database_writers.iter().any(|database_writer| self.scenario.are_ordered(*database_writer, *wal_writer)),
            (&database_writers, wal_writer),
        )
    }
}

/// Returns the text of a file, the target of a symlink, or an empty string for a directory.
fn node_contents(node: &FileTreeNode) -> &str {
    match node {
        FileTreeNode::File { text, .. } | FileTreeNode::Symlink(text) => text,
        FileTreeNode::Directory { .. } => "",
    }
}

fn file_mode(node: &FileTreeNode) -> Option<u32> {
    if let FileTreeNode::File { mode, .. } = node { Some(*mode) } else { None }
}
