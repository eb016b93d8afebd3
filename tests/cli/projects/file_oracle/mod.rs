//! A randomized differential test of the file model, the rules in `docs/reference/projects.md` for transferring files to
//! and from tasks. Titan runs a random DAG of tasks on a random project. The expected result comes from running the
//! same tasks sequentially with `sh`, and `git` determines which files belong to the project.
//!
//! `TITAN_FILE_SEEDS=FROM..TO` selects the seeds. Task directories are on disk for even seeds, and on tmpfs for odd
//! seeds. The even seeds run a second time with the project on tmpfs.
//!
//! - [`scenario`]: generates a scenario from a seed.
//! - [`run`]: runs a scenario and collects the results.
//! - [`rules`]: checks the results against the file model.
//! - [`tree`]: reads and compares directory trees.

mod rules;
mod run;
mod scenario;
mod tree;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use titan_prerequisites::{quick_or_exhaustive, require, require_programs};
use titan_tests::test_env::TestEnv;
use titan_tests::test_env::shell_hosts::write_shell_cluster;

/// Number of seeds that share a home directory. Sharing makes later seeds run on hosts that still have copies of
/// earlier projects.
const SEEDS_PER_HOME: usize = 20;

/// Which half of the seeds a test covers. The discriminant is `seed % 2`.
#[derive(Clone, Copy)]
enum SeedParity {
    Even = 0,
    Odd = 1,
}

fn selected_seeds() -> Range<u64> {
    let Ok(text) = std::env::var("TITAN_FILE_SEEDS") else { return 0..quick_or_exhaustive(6, 16) };
    let range = text.split_once("..").and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?));
    range.expect("TITAN_FILE_SEEDS must be FROM..TO, such as 0..100")
}

/// Runs and checks the scenario of each selected seed with this parity. Task directories are created below
/// `scratch_parent_dir`.
fn check_seeds(parity: SeedParity, scratch_parent_dir: &Path, new_env: impl Fn() -> TestEnv) {
    if !require_programs(&["git", scenario::PYTHON]) {
        return;
    }
    let mut check_counts = BTreeMap::new();
    let mut failed_seeds = Vec::new();
    for seed_chunk in
        selected_seeds().filter(|seed| seed % 2 == parity as u64).collect::<Vec<_>>().chunks(SEEDS_PER_HOME)
    {
        let scratch_dir = tempfile::tempdir_in(scratch_parent_dir).unwrap();
        let env = new_env();
        write_shell_cluster(&env, &["alpha", "beta"], /* slots */ 1);
        for seed in seed_chunk {
            println!("seed {seed}");
            let scenario = scenario::FileScenario::generate(*seed);
            let run = run::ScenarioRun::execute(&env, scratch_dir.path(), &scenario);
            if let Err(violation) = rules::check(&scenario, &run, &mut check_counts) {
                failed_seeds.push(*seed);
                println!("=== TITAN_FILE_SEEDS={seed}..{}: {violation}\n{scenario}\n{}", seed + 1, run.stderr);
            }
        }
    }
    println!("checked: {check_counts:?}");
    assert!(failed_seeds.is_empty(), "these seeds failed: {failed_seeds:?}");
}

#[test]
fn tasks_on_disk_match_local_run() {
    check_seeds(SeedParity::Even, Path::new("/var/tmp"), TestEnv::new);
}

#[test]
fn tasks_on_tmpfs_match_local_run() {
    if require(tempfile::tempdir_in("/dev/shm").is_ok(), "a writable /dev/shm") {
        check_seeds(SeedParity::Odd, Path::new("/dev/shm"), TestEnv::new);
    }
}

#[test]
fn project_on_another_file_system_matches_local_run() {
    if require(tempfile::tempdir_in("/dev/shm").is_ok(), "a writable /dev/shm") {
        check_seeds(SeedParity::Even, Path::new("/var/tmp"), || TestEnv::with_work_dir_in(Path::new("/dev/shm")));
    }
}
