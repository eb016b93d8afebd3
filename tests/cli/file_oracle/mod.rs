//! A seeded test of the file model. Titan runs a random DAG of tasks on a random project; the oracle is `sh`, which runs
//! the same tasks one after another in a plain directory, and `git`, which says what the project is.
//!
//! `TITAN_FILE_SEEDS=FROM..TO` selects the seeds. Task directories are on disk for even seeds, and on tmpfs for odd ones.
//!
//! - [`scenario`]: what a seed stands for. [`run`]: runs it. [`rules`]: judges it. [`tree`]: reads directories.

mod rules;
mod run;
mod scenario;
mod tree;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use titan_prerequisites::{has_programs, require};
use titan_tests::test_env::Desk;
use titan_tests::test_env::hosts::write_cluster;

const DEFAULT_SEEDS: Range<u64> = 0..16;
/// Seeds that share a home directory, so that later ones start from the copies of earlier projects.
const SEEDS_PER_HOME: usize = 20;

fn seeds() -> Range<u64> {
    let Ok(text) = std::env::var("TITAN_FILE_SEEDS") else { return DEFAULT_SEEDS };
    let range = text.split_once("..").and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?));
    range.expect("TITAN_FILE_SEEDS must be FROM..TO, such as 0..100")
}

fn check_seeds(parity: u64, scratch_parent: &Path) {
    if !has_programs(&["git", scenario::PYTHON]) {
        return;
    }
    let mut counts = BTreeMap::new();
    let mut failed = Vec::new();
    for seeds in seeds().filter(|seed| seed % 2 == parity).collect::<Vec<_>>().chunks(SEEDS_PER_HOME) {
        let scratch = tempfile::tempdir_in(scratch_parent).unwrap();
        let desk = Desk::new();
        write_cluster(&desk, &["alpha", "beta"], 1);
        for seed in seeds {
            println!("seed {seed}");
            let scenario = scenario::Scenario::new(*seed);
            let run = run::Run::new(&desk, scratch.path(), &scenario);
            if let Err(violation) = rules::check(&scenario, &run, &mut counts) {
                failed.push(*seed);
                println!("=== TITAN_FILE_SEEDS={seed}..{}: {violation}\n{scenario}\n{}", seed + 1, run.stderr);
            }
        }
    }
    println!("checked: {counts:?}");
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}

#[test]
fn tasks_on_disk_give_the_result_of_a_local_run() {
    check_seeds(0, Path::new("/var/tmp"));
}

#[test]
fn tasks_on_tmpfs_give_the_result_of_a_local_run() {
    if require(tempfile::tempdir_in("/dev/shm").is_ok(), "a writable /dev/shm") {
        check_seeds(1, Path::new("/dev/shm"));
    }
}
