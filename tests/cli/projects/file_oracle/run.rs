//! Runs a scenario with titan, and runs subsets of its tasks with plain `sh` to get the expected results.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde_json::Value;
use titan_tests::test_env::TestEnv;

use super::scenario::{CONSTANT_FILE, FileScenario, Location, ScenarioMode, ScenarioTask};
use super::tree::{self, FileTree};

/// The observable results of running a scenario with titan.
pub(super) struct ScenarioRun<'a> {
    env: &'a TestEnv,
    pub(super) exit_code: i32,
    pub(super) stderr: String,
    /// The JSON output of the `titan fetch` command that titan suggested, or `null` if it suggested none.
    fetch_report: Value,
    /// The batch's JSON summary.
    pub(super) summary: Value,
    /// The project before the batch started.
    pub(super) initial_project: FileTree,
    pub(super) final_project: FileTree,
    /// The subset of the initial project that tasks should receive.
    pub(super) expected_uploads: FileTree,
    /// The previous versions of the local files that titan replaced.
    pub(super) backups: FileTree,
}

fn run_sh_checked(env: &TestEnv, script: &str) {
    let output = env.sh_command(script).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// Reads a directory that has copies of files, without the directories that stand for `p` if that is outside the project.
fn read_files_of_p(dir: &Path) -> FileTree {
    let strip = |path: String| path.split_once("/p/").map_or_else(|| path.clone(), |(_, rest)| rest.to_owned());
    tree::read(dir).into_iter().map(|(path, node)| (strip(path), node)).collect()
}

impl<'a> ScenarioRun<'a> {
    /// Creates the project in the directory `p` and runs the batch, with its task directories in `scratch_dir`.
    ///
    /// The control directory `c`, which tasks know as `$CONTROL`, holds the batch file, the task scripts, and all
    /// snapshots of directories.
    pub(super) fn execute(env: &'a TestEnv, scratch_dir: &Path, scenario: &FileScenario) -> Self {
        // `c/sent` becomes a copy of the project without the files that titan should not upload.
        let remove_excluded_files =
            if scenario.is_synced { "git ls-files -zoi --exclude-standard | xargs -0 rm -f" } else { "rm .gitignore" };
        // With the record of an earlier scenario, the new project's files would count as edited outputs.
        run_sh_checked(env, "rm -rf ~/.local/state/titan");
        let setup_script = &scenario.setup_script;
        run_sh_checked(
            env,
            &format!(
                "set -e; rm -rf p c empty; mkdir p c empty; cd p; {setup_script} cp -a . ../c/sent; cd ../c/sent; {remove_excluded_files}; rm -rf .git"
            ),
        );
        let (base, spelling) = match scenario.location {
            Location::Project(spelling) => ("p", spelling),
            Location::Outside(spelling) => ("empty", spelling),
        };
        let spelling = spelling.replace("$TOP/p", env.path("p").to_str().unwrap());
        env.write("c/b.toml", format!("base = '../{base}'\n[vars]\np = '{spelling}'\n{}", scenario.batch_file));
        env.write("c/sheet.csv", &scenario.sheet);
        for (task_id, task) in scenario.tasks.iter().enumerate() {
            env.write(
                &format!("c/{}.sh", task.name()),
                instrument_script(task, scenario.mode == ScenarioMode::Resumed(task_id)),
            );
        }
        let initial_project = tree::read(&env.path("p"));
        let run_titan =
            |args: &str| env.run_sh(&format!("cd c; CONTROL=$PWD TMPDIR={} $titan {args}", scratch_dir.display()));
        let output = match scenario.mode {
            ScenarioMode::Local => run_titan("batch b.toml --json --local -j2"),
            ScenarioMode::Hosts => run_titan("batch b.toml --json --cluster ../c.toml"),
            ScenarioMode::Resumed(_) => {
                run_titan("batch b.toml --json --local -j2").assert_exit_code(1);
                // `--inputs old` keeps the simulated local edits from reaching the remaining tasks.
                run_titan("resume --retry-failed --inputs old")
            }
            ScenarioMode::Detached => {
                run_titan("batch b.toml --json --cluster ../c.toml --detach").assert_exit_code(0);
                run_titan("attach")
            }
        };
        assert!(matches!(output.exit_code, 0 | 1), "{scenario}\n{}", output.stderr);
        assert_eq!(tree::read(&env.path("empty")), FileTree::new(), "{scenario}");
        let stderr_text_after = |marker: &str| output.stderr.lines().find_map(|line| Some(line.split_once(marker)?.1));
        let fetch_report = stderr_text_after("download with: titan ")
            .map(|fetch_args| run_titan(&format!("{fetch_args} --json")).assert_exit_code(0).single_json_object());
        Self {
            env,
            fetch_report: fetch_report.unwrap_or_default(),
            summary: output
                .stdout_text()
                .lines()
                .last()
                .unwrap()
                .replace(&format!("\"{spelling}/"), "\"")
                .parse()
                .unwrap(),
            initial_project,
            final_project: tree::read(&env.path("p")),
            expected_uploads: tree::read(&env.path("c/sent")),
            backups: stderr_text_after("the previous versions are in ")
                .map(|backup_dir| read_files_of_p(Path::new(backup_dir)))
                .unwrap_or_default(),
            exit_code: output.exit_code,
            stderr: output.stderr,
        }
    }

    pub(super) fn has_run(&self, task: &ScenarioTask) -> bool {
        self.env.path(&format!("c/{}.after", task.name())).exists()
    }

    /// Returns the contents of a task's directory at the time the task started.
    pub(super) fn task_start_tree(&self, task: &ScenarioTask) -> FileTree {
        tree::read(&self.env.path(&format!("c/{}.before", task.name())))
    }

    /// Returns the files and symlinks that a task created or changed.
    pub(super) fn written_files(&self, task: &ScenarioTask) -> FileTree {
        if !self.has_run(task) {
            return FileTree::new();
        }
        tree::without_directories(tree::difference(&self.task_end_tree(task), &self.task_start_tree(task)))
    }

    fn task_end_tree(&self, task: &ScenarioTask) -> FileTree {
        tree::read(&self.env.path(&format!("c/{}.after", task.name())))
    }

    pub(super) fn has_deleted(&self, task: &ScenarioTask, path: &str) -> bool {
        self.has_run(task)
            && self.task_start_tree(task).contains_key(path)
            && !self.task_end_tree(task).contains_key(path)
    }

    /// Returns the files that `titan fetch` downloaded for a task.
    pub(super) fn fetched_files(&self, task: &ScenarioTask) -> FileTree {
        let matches_task = |entry: &&Value| entry["job"] == task.job_index && entry["task"] == task.index;
        let fetch_dir_name = self.fetch_report["tasks"]
            .as_array()
            .and_then(|tasks| tasks.iter().find(matches_task)?["directory"].as_str());
        fetch_dir_name.map(|name| read_files_of_p(&self.env.path("c").join(name))).unwrap_or_default()
    }

    /// Runs tasks sequentially with `sh` in a copy of the uploaded files, and returns the resulting tree.
    pub(super) fn run_sequentially(&self, scenario: &FileScenario, task_ids: &BTreeSet<usize>) -> FileTree {
        let scripts: String = task_ids.iter().map(|task_id| scenario.tasks[*task_id].script.as_str()).collect();
        let _ = fs::remove_dir_all(self.env.path("c/plain"));
        run_sh_checked(self.env, &format!("cp -a c/sent c/plain && cd c/plain || exit\n{scripts}true"));
        tree::read(&self.env.path("c/plain"))
    }
}

/// Wraps a task's script so that it snapshots its directory before and after running, and simulates the user's local
/// edit.
fn instrument_script(task: &ScenarioTask, fails_first_attempt: bool) -> String {
    let name = task.name();
    let script = &task.script;
    let fail_once = if fails_first_attempt { "mkdir $CONTROL/failed && exit 1" } else { "" };
    let edit_project = task
        .local_edit
        .map(|file| format!("(cd $CONTROL/../p; mkdir -p \"$(dirname '{file}')\"; echo edit {name} >> '{file}')"))
        .unwrap_or_default();
    // A read-only input is a symlink, which must lead to the right file.
    let [before, after] = ["before", "after"].map(|time| {
        let copy = format!("$CONTROL/{name}.{time}");
        format!("cp -a . {copy}; cp -pL --remove-destination {CONSTANT_FILE} {copy}/{CONSTANT_FILE}")
    });
    format!("exec 2> /dev/null\n{fail_once}\n{before}\n{edit_project}\n{script}{after}\n")
}
