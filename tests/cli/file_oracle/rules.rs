//! The rules of the file model, in terms of what a user can observe.

use std::collections::{BTreeMap, BTreeSet};

use super::run::Run;
use super::scenario::{CACHE, CACHED, DATABASE, Scenario, Task};
use super::tree::{Node, Tree, minus, without_directories};

/// How often each case has been checked, to show that the seeds reach it.
type Counts = BTreeMap<&'static str, u64>;

pub(super) fn check(scenario: &Scenario, run: &Run<'_>, counts: &mut Counts) -> Result<(), String> {
    let written = scenario.tasks.iter().map(|task| run.written(task)).collect();
    let mut rules = Rules { scenario, run, written, counts };
    rules.tasks_see_their_predecessors()?;
    rules.without_conflicts_the_trees_are_equal()?;
    rules.every_version_is_retrievable()?;
    rules.nothing_local_is_destroyed()?;
    rules.a_journal_stays_with_its_database()
}

struct Rules<'a> {
    scenario: &'a Scenario,
    run: &'a Run<'a>,
    written: Vec<Tree>,
    counts: &'a mut Counts,
}

impl Rules<'_> {
    fn require(&mut self, case: &'static str, holds: bool, detail: impl std::fmt::Debug) -> Result<(), String> {
        *self.counts.entry(case).or_default() += 1;
        if holds { Ok(()) } else { Err(format!("{case}: {detail:?}\nproject: {:?}", self.run.project)) }
    }

    /// Returns true if a warning names the path, or is cut short.
    fn is_mentioned(&self, warning: &str, path: &str) -> bool {
        self.run.stderr.lines().any(|line| line.contains(warning) && (line.contains(path) || line.ends_with(" more")))
    }

    fn saved_as(&self, task: &Task, path: &str) -> Option<&str> {
        let mut conflicts = self.run.summary["conflicts"].as_array().unwrap().iter();
        conflicts.find(|it| it["job"] == task.job && it["task"] == task.index && it["path"] == path)?["saved_as"]
            .as_str()
    }

    fn is_edited(&self, path: &str) -> bool {
        let mut edits = self.scenario.tasks.iter().filter_map(|task| task.local_edit);
        edits.any(|edited| edited == path || (path == "w/new" && edited.starts_with(path)))
    }

    fn tasks_see_their_predecessors(&mut self) -> Result<(), String> {
        for task in &self.scenario.tasks {
            let seen = self.run.before(task);
            if self.scenario.is_determinate(&task.predecessors) {
                let expected = self.run.sequential(self.scenario, &task.predecessors);
                self.require(
                    "inputs",
                    seen == expected,
                    (task.name(), minus(&seen, &expected), minus(&expected, &seen)),
                )?;
            } else {
                let versions =
                    task.predecessors.iter().flat_map(|it| self.written[*it].values()).chain(self.run.sent.values());
                let seen = without_directories(seen);
                let foreign = seen.iter().find(|(_, node)| !versions.clone().any(|version| version == *node));
                self.require("inputs after a conflict", foreign.is_none(), (task.name(), foreign))?;
            }
        }
        Ok(())
    }

    fn without_conflicts_the_trees_are_equal(&mut self) -> Result<(), String> {
        let tasks = &self.scenario.tasks;
        let run = self.run;
        let all: BTreeSet<usize> = (0..tasks.len()).collect();
        if !self.scenario.is_determinate(&all) || tasks.iter().flat_map(|it| &it.writes).any(|it| self.is_edited(it)) {
            return Ok(());
        }
        let mut expected = minus(&run.initial, &run.sent);
        let ignored = expected.clone();
        expected.extend(run.sequential(self.scenario, &all));
        expected.retain(|path, _| !path.starts_with(CACHE));
        let is_deleted =
            |path: &String| expected.get(path) == ignored.get(path) && self.is_mentioned("tasks deleted", path);
        let mut different = [minus(&expected, &run.project), minus(&run.project, &expected)];
        different.iter_mut().for_each(|tree| tree.retain(|path, _| !self.is_edited(path) && !is_deleted(path)));
        self.require("equal trees", different.iter().all(Tree::is_empty), &different)
    }

    fn every_version_is_retrievable(&mut self) -> Result<(), String> {
        let tasks = &self.scenario.tasks;
        let run = self.run;
        let written = self.written.clone();
        for (number, task) in tasks.iter().enumerate() {
            for (path, node) in &written[number] {
                let detail = (task.name(), path, node);
                let now = run.project.get(path);
                let mut writers = (0..tasks.len()).filter(|it| written[*it].contains_key(path));
                let sharers: Vec<usize> = writers
                    .clone()
                    .filter(|&other| {
                        let is_alike = matches!(node, Node::Symlink(_)) || text(&written[other][path]) == text(node);
                        is_alike
                            && !self.scenario.are_ordered(number, other)
                            && self.saved_as(&tasks[other], path).is_none()
                    })
                    .collect();
                if CACHED.contains(&path.as_str()) {
                    self.require("cached", now.is_none() && run.fetched(task).get(path) == Some(node), &detail)?;
                } else if let Some(saved_as) = self.saved_as(task, path) {
                    self.require("conflict", run.project.get(saved_as) == Some(node), &detail)?;
                    self.require("complete set", minus(&written[number], &run.fetched(task)).is_empty(), &detail)?;
                } else if writers.any(|later| {
                    tasks[later].predecessors.contains(&number) && self.saved_as(&tasks[later], path).is_none()
                }) {
                    *self.counts.entry("newer version").or_default() += 1;
                } else if !sharers.is_empty() {
                    // A task that only touches a file sets its time, as in a local run.
                    let kept_text = |it: usize| run.before(&tasks[it]).get(path).map(text) == Some(text(node));
                    let is_only_touched = sharers.iter().all(|&other| {
                        mode(node).is_some()
                            && mode(node) == mode(&written[other][path])
                            && (kept_text(number) || kept_text(other))
                    });
                    self.require("shared", is_only_touched || self.is_mentioned("several tasks wrote", path), &detail)?;
                } else {
                    let is_edited = self.is_edited(path) && now.is_some_and(|now| text(now).starts_with(text(node)));
                    self.require("in place", now == Some(node) || is_edited, &detail)?;
                }
            }
        }
        Ok(())
    }

    fn nothing_local_is_destroyed(&mut self) -> Result<(), String> {
        let run = self.run;
        for (task, path) in self.scenario.tasks.iter().filter_map(|task| Some((task, task.local_edit?))) {
            self.require("local edit", text(&run.project[path]).contains(&format!("edit {}", task.name())), path)?;
        }
        for (path, node) in &run.initial {
            let is_in = |tree: &Tree| tree.get(path).is_some_and(|now| text(now).starts_with(text(node)));
            let was_changed = run.sent.contains_key(path) && self.written.iter().any(|it| it.contains_key(path));
            self.require("local file", was_changed || is_in(&run.project) || is_in(&run.replaced), path)?;
        }
        Ok(())
    }

    fn a_journal_stays_with_its_database(&mut self) -> Result<(), String> {
        let [databases, journals] = DATABASE.map(|path| -> Vec<usize> {
            let has_written =
                |it: &usize| self.written[*it].get(path).is_some_and(|node| self.run.project.get(path) == Some(node));
            (0..self.written.len()).filter(has_written).collect()
        });
        let ([_, ..], [journal]) = (&databases[..], &journals[..]) else { return Ok(()) };
        self.require(
            "journal",
            databases.iter().any(|it| self.scenario.are_ordered(*it, *journal)),
            (&databases, journal),
        )
    }
}

fn text(node: &Node) -> &str {
    match node {
        Node::File { text, .. } | Node::Symlink(text) => text,
        Node::Directory { .. } => "",
    }
}

fn mode(node: &Node) -> Option<u32> {
    if let Node::File { mode, .. } = node { Some(*mode) } else { None }
}
