//! Runs a scenario with Titan, and parts of it with `sh` alone.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde_json::Value;
use titan_tests::test_env::Desk;

use super::scenario::{Mode, Scenario, Task};
use super::tree::{self, Tree};

/// What can be observed after Titan has run a scenario.
pub(super) struct Run<'a> {
    desk: &'a Desk,
    pub(super) stderr: String,
    /// What the `titan fetch` command in the summary has printed.
    fetch: Value,
    pub(super) summary: Value,
    /// The project before and after.
    pub(super) initial: Tree,
    pub(super) project: Tree,
    /// The part of the project that tasks should get.
    pub(super) sent: Tree,
    /// The directory that the summary names for replaced files.
    pub(super) replaced: Tree,
}

fn sh(desk: &Desk, script: &str) {
    let output = desk.line(script).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

impl<'a> Run<'a> {
    pub(super) fn new(desk: &'a Desk, scratch: &Path, scenario: &Scenario) -> Self {
        let unsent =
            if scenario.is_synced { "git ls-files -zoi --exclude-standard | xargs -0 rm -f" } else { "rm .gitignore" };
        let setup = &scenario.setup;
        sh(
            desk,
            &format!(
                "set -e; rm -rf p c; mkdir p c; cd p; {setup} cp -a . ../c/sent; cd ../c/sent; {unsent}; rm -rf .git"
            ),
        );
        desk.write("c/b.toml", format!("base = '../p'\n{}", scenario.batch_file));
        for (number, task) in scenario.tasks.iter().enumerate() {
            desk.write(&format!("c/{}.sh", task.name()), observed_script(task, scenario.mode == Mode::Resumed(number)));
        }
        let initial = tree::read(&desk.path("p"));
        let titan =
            |arguments: &str| desk.sh(&format!("cd c; CONTROL=$PWD TMPDIR={} $titan {arguments}", scratch.display()));
        let outcome = match scenario.mode {
            Mode::Local => titan("batch b.toml --json --local -j2"),
            Mode::Hosts => titan("batch b.toml --json --cluster ../c.toml"),
            Mode::Resumed(_) => {
                titan("batch b.toml --json --local -j2").expect(1);
                titan("resume --retry-failed --inputs old")
            }
            Mode::Detached => {
                titan("batch b.toml --json --cluster ../c.toml --detach").expect(0);
                titan("attach")
            }
        };
        assert_eq!(outcome.code, 0, "{scenario}\n{}", outcome.stderr);
        let after = |text: &str| outcome.stderr.lines().find_map(|line| Some(line.split_once(text)?.1));
        let fetch = after("download with: titan ").map(|it| titan(&format!("{it} --json")).expect(0).one_object());
        Self {
            desk,
            fetch: fetch.unwrap_or_default(),
            summary: outcome.json().pop().unwrap(),
            initial,
            project: tree::read(&desk.path("p")),
            sent: tree::read(&desk.path("c/sent")),
            replaced: after("the previous versions are in ").map(|it| tree::read(Path::new(it))).unwrap_or_default(),
            stderr: outcome.stderr,
        }
    }

    /// Returns the directory in which a task has started.
    pub(super) fn before(&self, task: &Task) -> Tree {
        tree::read(&self.desk.path(&format!("c/{}.before", task.name())))
    }

    /// Returns the files and symlinks that a task has created or changed.
    pub(super) fn written(&self, task: &Task) -> Tree {
        let after = tree::read(&self.desk.path(&format!("c/{}.after", task.name())));
        tree::without_directories(tree::minus(&after, &self.before(task)))
    }

    pub(super) fn fetched(&self, task: &Task) -> Tree {
        let is_own = |it: &&Value| it["job"] == task.job && it["task"] == task.index;
        let directory =
            self.fetch["tasks"].as_array().and_then(|tasks| tasks.iter().find(is_own)?["directory"].as_str());
        directory.map(|name| tree::read(&self.desk.path("c").join(name))).unwrap_or_default()
    }

    /// Runs tasks one after another in a plain directory, and returns that.
    pub(super) fn sequential(&self, scenario: &Scenario, tasks: &BTreeSet<usize>) -> Tree {
        let scripts: String = tasks.iter().map(|task| scenario.tasks[*task].script.as_str()).collect();
        let _ = fs::remove_dir_all(self.desk.path("c/plain"));
        sh(self.desk, &format!("cp -a c/sent c/plain && cd c/plain || exit\n{scripts}true"));
        tree::read(&self.desk.path("c/plain"))
    }
}

/// Wraps a task's script, so that it records its directory before and after, and edits the project in the user's place.
fn observed_script(task: &Task, fails_at_first: bool) -> String {
    let name = task.name();
    let script = &task.script;
    let failure = if fails_at_first { "mkdir $CONTROL/failed && exit 1" } else { "" };
    let edit = task
        .local_edit
        .map(|file| format!("(cd $CONTROL/../p; mkdir -p \"$(dirname '{file}')\"; echo edit {name} >> '{file}')"))
        .unwrap_or_default();
    format!(
        "exec 2> /dev/null\n{failure}\ncp -a . $CONTROL/{name}.before\n{edit}\n{script}cp -a . $CONTROL/{name}.after\n"
    )
}
