//! Writes a project to disk, runs titan on it, and collects the results.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::process::Signal;
use titan_tests::test_env::process::send_signal;
use titan_tests::test_env::shell_hosts::write_shell_cluster;
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

use super::batch_file;
use super::pipeline::Placement;
use super::project::{Failure, Files, PARENT_DIR, Project};
use super::rerun::{Manager, Rerun};

/// The observable results of one `titan batch` command.
pub(super) struct BatchRun {
    args: String,
    pub(super) process: ProcessOutput,
    /// The labels of the tasks that ran, in the order in which they started.
    pub(super) executions: Vec<String>,
    pub(super) outputs_before: Files,
    pub(super) outputs_after: Files,
}

impl BatchRun {
    /// Adds the command and what it printed to the description of a violation.
    pub(super) fn describe(&self, violation: &str) -> String {
        let Self { args, process, executions, .. } = self;
        format!("{violation}\n$ titan {args}\n{}{}ran: {executions:?}", process.stdout_text(), process.stderr)
    }
}

/// A project directory and titan's state, which both persist between runs.
pub(super) struct Workspace {
    pub(super) env: TestEnv,
    placement: Placement,
    has_task_hook: bool,
    is_moved: Cell<bool>,
}

impl Workspace {
    pub(super) fn new(placement: Placement) -> Self {
        let workspace = Self { env: TestEnv::new(), placement, has_task_hook: false, is_moved: Cell::new(false) };
        workspace.set_up_hosts();
        workspace
    }

    fn set_up_hosts(&self) {
        if self.placement == Placement::Hosts {
            write_shell_cluster(&self.env, &["alpha", "beta"], /* slots */ 2);
        }
    }

    /// Makes each task run the script `control/hook` with its label, and add what that prints to its output.
    pub(super) fn with_task_hook(placement: Placement) -> Self {
        Self { has_task_hook: true, ..Self::new(placement) }
    }

    pub(super) fn project_dir(&self) -> PathBuf {
        self.env.path(if self.is_moved.get() { "moved" } else { "project" })
    }

    pub(super) fn move_project(&self) {
        let old_dir = self.project_dir();
        self.is_moved.set(!self.is_moved.get());
        fs::rename(old_dir, self.project_dir()).unwrap();
    }

    /// Removes all batches and caches.
    pub(super) fn clean(&self) {
        self.env.run_titan("clean --force").assert_exit_code(0);
        self.set_up_hosts();
    }

    pub(super) fn outputs(&self) -> Files {
        let mut files = Files::new();
        read_files(&self.project_dir(), "out", &mut files);
        files
    }

    /// Returns the sample sheet and the batch file, for a failure report.
    pub(super) fn describe(&self, project: &Project) -> String {
        format!("{}\n{}", project.source_files()["samples.csv"], self.batch_file(project))
    }

    /// Writes the project, and returns the `titan batch` command and its arguments.
    pub(super) fn prepare(&self, project: &Project, options: &str) -> (Command, String) {
        fs::create_dir_all(self.project_dir()).unwrap();
        self.write_sources(project);
        let hosts = match self.placement {
            Placement::Local => "--local -j3",
            Placement::Hosts => "--cluster ../c.toml",
        };
        let overrides: String =
            project.overrides.iter().map(|(name, value)| format!(" --set {name}={value}")).collect();
        let args = format!("batch b.toml {hosts} --env MODE={}{overrides} {options}", project.variable("MODE"));
        let mut command = self.env.titan_command(&args);
        command.current_dir(self.project_dir()).env("RATE", project.variable("RATE").to_string());
        self.env.write("control/log", "");
        if let Some(Failure::Task(label)) = &project.failure {
            self.env.write(&format!("control/{label}.fail"), "");
        }
        (command, args)
    }

    pub(super) fn run(&self, project: &Project, options: &str) -> BatchRun {
        self.run_with(project, options, TestProcess::wait)
    }

    pub(super) fn rerun(&self, project: &Project, rerun: Rerun) -> BatchRun {
        let continue_with = |args: &str, first: ProcessOutput| {
            let mut command = self.env.titan_command(args);
            command.current_dir(self.project_dir());
            let output = TestProcess::spawn(command.env("RATE", project.variable("RATE").to_string())).wait();
            ProcessOutput { stderr: format!("{}$ titan {args}\n{}", first.stderr, output.stderr), ..output }
        };
        let mut run = self.run_with(project, &rerun.options(), |mut titan| {
            if rerun.manager == Manager::Resumed {
                let has_started = || !self.env.read("control/log").is_empty();
                wait_until(WAIT_TIMEOUT, "a task has started", || has_started() || titan.has_exited());
                if !titan.has_exited() {
                    send_signal(titan.pid(), Signal::TERM);
                }
            }
            match (rerun.manager, titan.wait()) {
                (Manager::Resumed, output) if output.exit_code > 128 => continue_with("resume", output),
                (Manager::Detached, output) if output.exit_code == 0 => continue_with("attach", output),
                (_, output) => output,
            }
        });
        if rerun.manager == Manager::Resumed {
            // An interrupted task starts again.
            let mut started = BTreeSet::new();
            run.executions.retain(|label| started.insert(label.clone()));
        }
        run
    }

    fn run_with(&self, project: &Project, options: &str, wait: impl Fn(TestProcess) -> ProcessOutput) -> BatchRun {
        let (mut command, args) = self.prepare(project, options);
        let outputs_before = self.outputs();
        let process = wait(TestProcess::spawn(&mut command));
        let executions = self.env.read_text("control/log").lines().map(str::to_owned).collect();
        fs::remove_dir_all(self.env.path("control")).unwrap();
        BatchRun { args, process, executions, outputs_before, outputs_after: self.outputs() }
    }

    fn batch_file(&self, project: &Project) -> String {
        batch_file::render(project, &self.project_dir(), &self.env.path("control"), self.has_task_hook)
    }

    /// Writes only the files that have changed, so that the others keep their modification times.
    fn write_sources(&self, project: &Project) {
        for (path, text) in project.source_files().into_iter().chain([("b.toml".to_owned(), self.batch_file(project))])
        {
            let text = text.replace(PARENT_DIR, self.project_dir().parent().unwrap().to_str().unwrap());
            if !fs::read_to_string(self.project_dir().join(&path)).is_ok_and(|old_text| old_text == text) {
                self.env.write(self.project_dir().join(path).to_str().unwrap(), text);
            }
        }
    }
}

/// Adds the file `path`, or all files below it, to `files`.
fn read_files(root: &Path, path: &str, files: &mut Files) {
    let full_path = root.join(path);
    if full_path.is_dir() {
        for entry in fs::read_dir(full_path).unwrap() {
            read_files(root, &format!("{path}/{}", entry.unwrap().file_name().to_string_lossy()), files);
        }
    } else if full_path.exists() {
        files.insert(path.to_owned(), fs::read_to_string(full_path).unwrap());
    }
}
