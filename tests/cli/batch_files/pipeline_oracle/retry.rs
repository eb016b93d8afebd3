//! Makes a task of a pipeline fail, damages the outputs so far, and checks `resume --retry-failed`.
//!
//! As in [`recovery`](super::recovery), no task writes the same bytes twice. The resume must either give the outputs of a
//! clean run, or fail because of an edit.

use std::fs;

use titan_random::SeededRng;
use titan_tests::test_env::TestProcess;

use super::model;
use super::pipeline::{Placement, random_index};
use super::project::Project;
use super::recovery::remove_stamps;
use super::rules::{CheckCounts, check_files};
use super::run::Workspace;

const RETRIES_PER_SEED: usize = 3;

pub(super) fn check_seed(seed: u64, placement: Placement, counts: &mut CheckCounts) -> Result<(), String> {
    let mut rng = SeededRng::new(seed);
    let project = Project::generate(&mut rng, placement);
    for _ in 0..RETRIES_PER_SEED {
        let workspace = Workspace::with_task_hook(placement);
        let outcome = check_retry(&mut rng, &workspace, &project)
            .map_err(|violation| format!("{violation}\n{}", workspace.describe(&project)))?;
        *counts.entry(outcome).or_default() += 1;
    }
    Ok(())
}

fn check_retry(rng: &mut SeededRng, workspace: &Workspace, project: &Project) -> Result<&'static str, String> {
    let env = &workspace.env;
    let tasks = model::evaluate(project);
    // The last tasks have the most predecessors.
    let mut labels: Vec<&String> = tasks.keys().collect();
    labels.sort_by_key(|label| std::cmp::Reverse(tasks[*label].ancestors.len()));
    let failing = labels[random_index(rng, &labels[..labels.len().div_ceil(2)])];
    env.write("control/hook", "echo stamp $1 $$ | tr 0-9 A-J");
    let failure_marker = env.write(&format!("control/{failing}.fail"), "");
    TestProcess::spawn(&mut workspace.prepare(project, "").0).wait().assert_exit_code(1);
    fs::remove_file(failure_marker).unwrap();

    let ancestors = tasks[failing].ancestors.iter();
    let mut inputs: Vec<&String> = ancestors.flat_map(|label| tasks[label].outputs.keys()).collect();
    let mut damage = Vec::new();
    let mut edited_path = None;
    for _ in 0..rng.between(1, 2).min(inputs.len() as u64) {
        let path = inputs.swap_remove(random_index(rng, &inputs));
        if edited_path.is_none() && rng.percent_chance(35) {
            fs::write(workspace.project_dir().join(path), "edited\n").unwrap();
            damage.push(format!("edit {path}"));
            edited_path = Some(path);
        } else {
            fs::remove_file(workspace.project_dir().join(path)).unwrap();
            damage.push(format!("delete {path}"));
        }
    }

    let mut command = env.titan_command("resume --retry-failed");
    command.current_dir(workspace.project_dir()).env("RATE", project.variable("RATE").to_string());
    let output = TestProcess::spawn(&mut command).wait();
    let compare = || {
        let (mut actual, mut expected) = (remove_stamps(&workspace.outputs())?, model::all_outputs(&tasks));
        // A file that no remaining task has needed stays as the user has left it.
        expected.retain(|path, _| actual.contains_key(path) || !damage.contains(&format!("delete {path}")));
        for files in [&mut actual, &mut expected] {
            files.retain(|path, _| Some(path) != edited_path);
        }
        check_files(&actual, &expected)
    };
    let result = match output.exit_code {
        0 => compare().map(|()| "the retry gave the outputs of a clean run"),
        1 if edited_path.is_some() && output.stderr.contains("edit") => Ok("the retry failed because of an edit"),
        exit_code => Err(format!("the exit code is {exit_code}")),
    };
    result.map_err(|violation| format!("{violation}\n{failing} failed; {damage:?}\n{}", output.stderr))
}
