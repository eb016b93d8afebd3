//! Kills titan at a random point of a pipeline, cuts its journal at a random byte, and checks `resume --recover`.
//!
//! Each execution of a task adds a unique stamp to its output, and successors copy it into theirs. If two stamps of one
//! task remain, a result was computed from a file that has since been replaced.

use std::collections::BTreeMap;
use std::fs::{self, File};

use titan_random::SeededRng;
use titan_tests::test_env::batches::{kill_titan, latest_batch_dir};
use titan_tests::test_env::shell_hosts::wait_for_status;
use titan_tests::test_env::{TestProcess, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

use super::model;
use super::pipeline::Placement;
use super::project::{Files, Project};
use super::rules::{CheckCounts, check_files};
use super::run::Workspace;

const CUTS_PER_SEED: usize = 3;

pub(super) fn check_seed(seed: u64, placement: Placement, counts: &mut CheckCounts) -> Result<(), String> {
    let mut rng = SeededRng::new(seed);
    let project = Project::generate(&mut rng, placement);
    for _ in 0..CUTS_PER_SEED {
        let workspace = Workspace::with_task_hook(placement);
        check_recovery(&mut rng, &workspace, &project)
            .map_err(|violation| format!("{violation}\n{}", workspace.describe(&project)))?;
        *counts.entry("the journal was cut").or_default() += 1;
    }
    Ok(())
}

fn check_recovery(rng: &mut SeededRng, workspace: &Workspace, project: &Project) -> Result<(), String> {
    let env = &workspace.env;
    let tasks = model::evaluate(project);
    let unblocked_count = rng.between(1, tasks.len() as u64 - 1);
    // The stamp has no digits, because some jobs drop them.
    let hook = format!(
        "cd {}; echo stamp $1 $$ | tr 0-9 A-J; \
         until test -e go || test $(wc -l < log) -le {unblocked_count}; do : > blocked; sleep 0.05; done",
        env.path("control").display()
    );
    env.write("control/hook", hook);
    let titan = TestProcess::spawn(&mut workspace.prepare(project, "").0);
    wait_until(WAIT_TIMEOUT, "a task is blocked", || env.path("control/blocked").exists());
    kill_titan(titan);

    let batch_dir = latest_batch_dir(env);
    let synced_bytes = u64::from_le_bytes(*fs::read(batch_dir.join("journal.length")).unwrap().first_chunk().unwrap());
    let kept_bytes = rng.between(0, 999) * synced_bytes / 1_000;
    File::options().write(true).open(batch_dir.join("journal")).unwrap().set_len(kept_bytes).unwrap();

    let keeps_tasks_running = rng.percent_chance(50);
    if !keeps_tasks_running {
        env.write("control/go", "");
    }
    let mut command = env.titan_command("resume --recover");
    let mut titan = TestProcess::spawn(
        command.current_dir(workspace.project_dir()).env("RATE", project.variable("RATE").to_string()),
    );
    if keeps_tasks_running {
        titan.wait_for_stderr("resuming batch");
        wait_for_status(env, "a task runs", |status| status["running"] != 0 || status["state"] != "RUNNING");
        env.write("control/go", "");
    }
    let output = titan.wait();
    let result = match output.exit_code {
        0 => remove_stamps(&workspace.outputs()).and_then(|files| check_files(&files, &model::all_outputs(&tasks))),
        exit_code => Err(format!("the exit code is {exit_code}")),
    };
    result.map_err(|violation| {
        format!("{violation}\nblocked after {unblocked_count} tasks; kept {kept_bytes} bytes\n{}", output.stderr)
    })
}

/// Returns the files without their stamps. Fails if a task has two different ones.
pub(super) fn remove_stamps(files: &Files) -> Result<Files, String> {
    let mut stamps = BTreeMap::new();
    let mut plain_files = Files::new();
    for (path, text) in files {
        let plain_text = plain_files.entry(path.clone()).or_default();
        for line in text.lines() {
            let Some((label, stamp)) = line.split_once(" stamp ").and_then(|(_, rest)| rest.split_once(' ')) else {
                *plain_text += &format!("{line}\n");
                continue;
            };
            let (first_stamp, first_path) = *stamps.entry(label).or_insert((stamp, path));
            if first_stamp != stamp {
                return Err(format!("{first_path} and {path} come from different executions of {label}"));
            }
        }
    }
    Ok(plain_files)
}
