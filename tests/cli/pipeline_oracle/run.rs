//! Writes a project to disk, runs titan on it, and collects the results.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use titan_tests::test_env::shell_hosts::write_shell_cluster;
use titan_tests::test_env::{ProcessOutput, TestEnv, TestProcess};

use super::batch_file;
use super::pipeline::Placement;
use super::project::{Failure, Files, Project};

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
}

impl Workspace {
    pub(super) fn new(placement: Placement) -> Self {
        let env = TestEnv::new();
        if placement == Placement::Hosts {
            write_shell_cluster(&env, &["alpha", "beta"], /* slots */ 2);
        }
        Self { env, placement, has_task_hook: false }
    }

    /// Makes each task run the script `control/hook` with its label, and add what that prints to its output.
    pub(super) fn with_task_hook(placement: Placement) -> Self {
        Self { has_task_hook: true, ..Self::new(placement) }
    }

    pub(super) fn project_dir(&self) -> PathBuf {
        self.env.path("project")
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
        let (mut command, args) = self.prepare(project, options);
        let outputs_before = self.outputs();
        let process = TestProcess::spawn(&mut command).wait();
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
            if !fs::read_to_string(self.project_dir().join(&path)).is_ok_and(|old_text| old_text == text) {
                self.env.write(&format!("project/{path}"), text);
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
