//! A randomized test of pipelines and `titan batch --reuse`. A seed selects a pipeline and a sequence of edits. After
//! each edit, `--reuse` must give the outputs of a clean run, run only the affected tasks, and agree with `--dry-run`.
//!
//! `TITAN_PIPELINE_SEEDS=FROM..TO` selects the seeds. Even seeds run locally, and odd seeds on two hosts.
//!
//! - [`pipeline`]: generates the jobs.
//! - [`project`]: the files and settings that a user edits.
//! - [`batch_file`]: writes the jobs as TOML.
//! - [`model`]: computes the tasks and their outputs without titan.
//! - [`edit`]: makes random edits.
//! - [`rerun`]: chooses the options of a run.
//! - [`run`]: runs titan and collects the results.
//! - [`rules`]: checks the outputs, and which tasks ran.
//! - [`dry_run`]: checks the predictions of `--dry-run`.
//! - [`recovery`]: checks `resume --recover` on the same pipelines.
//! - [`retry`]: checks `resume --retry-failed` on them, after outputs were deleted or edited.

mod batch_file;
mod dry_run;
mod edit;
mod model;
mod pipeline;
mod project;
mod recovery;
mod rerun;
mod retry;
mod rules;
mod run;

use std::ops::Range;

use titan_prerequisites::quick_or_exhaustive;
use titan_random::SeededRng;

use self::pipeline::Placement;
use self::project::Project;
use self::rerun::{Manager, Rerun};
use self::rules::{CheckCounts, History};
use self::run::Workspace;

const RUNS_PER_SEED: usize = 8;

fn selected_seeds() -> Range<u64> {
    let Ok(text) = std::env::var("TITAN_PIPELINE_SEEDS") else { return 0..quick_or_exhaustive(2, 16) };
    let range = text.split_once("..").and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?));
    range.expect("TITAN_PIPELINE_SEEDS must be FROM..TO, such as 0..100")
}

/// Runs the project in an empty directory, with `--reuse --dry-run` and with `--reuse`. All must match the model.
fn check_runs(
    workspace: &Workspace,
    project: &Project,
    rerun: Rerun,
    history: &mut History,
    counts: &mut CheckCounts,
) -> Result<(), String> {
    let clean_run = Workspace::new(Placement::Local).run(project, "");
    History::default()
        .check(project, Rerun::default(), &clean_run, &mut CheckCounts::new())
        .map_err(|violation| clean_run.describe(&violation))?;
    let dry_run = workspace.run(project, &format!("{} --dry-run", rerun.options()));
    let run = workspace.rerun(project, rerun);
    history.check(project, rerun, &run, counts).map_err(|violation| run.describe(&violation))?;
    // A resume has no plan, so it writes the temporary inputs of all unfinished tasks again.
    if rerun.manager == Manager::Resumed && project.jobs.iter().any(|job| job.is_temporary) {
        return Ok(());
    }
    let mut tasks = model::evaluate(project);
    tasks.retain(|_, task| rerun.includes(project, task.job));
    dry_run::check(&tasks, &dry_run, &run, counts).map_err(|violation| dry_run.describe(&violation))
}

fn check_seed(seed: u64, placement: Placement, counts: &mut CheckCounts) -> Result<(), String> {
    let mut rng = SeededRng::new(seed);
    let mut project = Project::generate(&mut rng, placement);
    let workspace = Workspace::new(placement);
    let mut history = History::default();
    let mut steps = Vec::new();
    for _ in 0..rng.pick(&[0, 1, 3]) {
        steps.extend(edit::toggle_temporary(&mut rng, &mut project));
    }
    for _ in 0..RUNS_PER_SEED {
        let rerun = Rerun::generate(&mut rng, &project, placement);
        steps.push(format!("run {} ({:?})", rerun.options(), rerun.manager));
        check_runs(&workspace, &project, rerun, &mut history, counts).map_err(|violation| {
            format!("{violation}\nsteps: {}\n{}", steps.join("; "), workspace.describe(&project))
        })?;
        for _ in 0..rng.pick(&[0, 1, 1, 1, 1, 2, 2, 3]) {
            steps.push(edit::apply_random(&mut rng, &mut project, &workspace));
        }
    }
    Ok(())
}

fn check_seeds(placement: Placement, check_seed: fn(u64, Placement, &mut CheckCounts) -> Result<(), String>) {
    let mut counts = CheckCounts::new();
    let mut failed_seeds = Vec::new();
    for seed in selected_seeds().filter(|seed| seed % 2 == placement as u64) {
        println!("seed {seed}");
        if let Err(violation) = check_seed(seed, placement, &mut counts) {
            failed_seeds.push(seed);
            println!("=== TITAN_PIPELINE_SEEDS={seed}..{}: {violation}", seed + 1);
        }
    }
    println!("checked: {counts:?}");
    assert!(failed_seeds.is_empty(), "these seeds failed: {failed_seeds:?}");
}

#[test]
fn local_reuse_matches_clean_run_and_runs_only_affected_tasks() {
    check_seeds(Placement::Local, check_seed);
}

#[test]
fn reuse_on_hosts_matches_clean_run_and_runs_only_affected_tasks() {
    check_seeds(Placement::Hosts, check_seed);
}

#[test]
fn local_recovery_runs_all_rows_and_keeps_no_stale_result() {
    check_seeds(Placement::Local, recovery::check_seed);
}

#[test]
fn recovery_on_hosts_runs_all_rows_and_keeps_no_stale_result() {
    check_seeds(Placement::Hosts, recovery::check_seed);
}

#[test]
fn local_retry_gives_the_outputs_of_a_clean_run_or_fails() {
    check_seeds(Placement::Local, retry::check_seed);
}

#[test]
fn retry_on_hosts_gives_the_outputs_of_a_clean_run_or_fails() {
    check_seeds(Placement::Hosts, retry::check_seed);
}
