//! Fails if a workload takes a quarter more time or memory than with a baseline build of Titan. Needs root.
//!
//! `cargo bench --workspace --bench regression -- BASELINE_TITAN [WORKLOAD…]` measures the named entries of
//! [`WORKLOADS`], or all of them. `BASELINE_TITAN` is an absolute path.
//!
//! Titan's ratios to other programs differ by more than a quarter between CPUs, so no fixed limit on them can detect
//! such a regression. Two builds that alternate on one machine can.

use std::path::Path;
use std::process::ExitCode;
use std::{env, io};

use titan_tests::benchmark::{CostComparison, GNU_TIME, ScriptCost, create_project, run_timed};
use titan_tests::program::titan_path;
use titan_tests::testbed::Testbed;

/// Shell scripts in which `titan` is the build to measure, and `alpha` is an SSH host.
struct Workload {
    name: &'static str,
    /// Runs before each measurement.
    setup: &'static str,
    script: &'static str,
}

const fn workload(name: &'static str, script: &'static str) -> Workload {
    Workload { name, setup: "", script }
}

/// Leaves nothing in the caches but the host's agent.
const CLEAR_CACHES: &str = r#"rm -rf "$XDG_CACHE_HOME/titan"; ssh alpha rm -rf .cache; titan map -S alpha true ::: 1"#;
const NO_OP_TASKS: &str = "titan run noop --tasks 200000";
const SYNC_SMALL_FILES: &str = "cd small; titan map -S alpha --sync true ::: 1";

const WORKLOADS: &[Workload] = &[
    workload("startup", "for i in $(seq 10); do titan map true ::: 1; done"),
    workload("commands", "seq 2000 | titan map /bin/true"),
    workload("no-op-tasks", NO_OP_TASKS),
    Workload { setup: NO_OP_TASKS, ..workload("journal-replay", "titan status") },
    workload("image", "titan run mandelbrot --view titan"),
    workload("image-avx2", "export TITAN_SIMD=avx2; titan run mandelbrot --view titan"),
    workload(
        "image-interior",
        "titan run mandelbrot --center -1.7548776662,0 --width 0.04 --iterations 100000 --size 2048x2048",
    ),
    workload("image-deep", "titan run mandelbrot --view starfish --size 1280x720"),
    workload(
        "image-exact-center",
        "titan run mandelbrot --center 0,1 --width 2e-2000 --iterations 20000 --size 640x360",
    ),
    workload(
        "reference-orbit",
        "titan run mandelbrot --center -1.401155,0 --width 1e-1520 --iterations 100000 --size 8x8",
    ),
    workload("ssh-startup", "titan map -S alpha true ::: 1"),
    workload("download", "titan map -S alpha head -c {} /dev/zero ::: 200000000"),
    workload("pipepart", "titan map -S alpha --pipepart -a input wc -l"),
    Workload { setup: CLEAR_CACHES, ..workload("sync-large-files", "cd large; titan map -S alpha --sync true ::: 1") },
    Workload { setup: CLEAR_CACHES, ..workload("sync-small-files", SYNC_SMALL_FILES) },
    Workload { setup: SYNC_SMALL_FILES, ..workload("sync-unchanged", SYNC_SMALL_FILES) },
];

fn main() -> io::Result<ExitCode> {
    let args: Vec<String> = env::args().skip(1).filter(|arg| arg != "--bench").collect();
    let Some((baseline, names)) = args.split_first() else {
        println!("SKIPPED: pass the path of the baseline's titan");
        return Ok(ExitCode::SUCCESS);
    };
    if let Some(name) = names.iter().find(|name| WORKLOADS.iter().all(|workload| workload.name != *name)) {
        return Err(io::Error::other(format!("unknown workload '{name}'")));
    }
    let testbed = Testbed::new(1);
    create_project(&testbed.client().work_dir().join("small"), 10_000, 1_000)?;
    create_project(&testbed.client().work_dir().join("large"), 1_500, 100_000)?;
    run_script(&testbed, titan_path(), "cat large/*/* >input")?;
    println!("| Workload | Time ratio | Memory ratio | Result |");
    let mut exit_code = ExitCode::SUCCESS;
    for workload in
        WORKLOADS.iter().filter(|workload| names.is_empty() || names.iter().any(|name| name == workload.name))
    {
        let [time, memory] = compare(&testbed, workload, Path::new(baseline))?;
        let has_regressed = time.has_regressed() || memory.has_regressed();
        let result = if has_regressed { "REGRESSED" } else { "ok" };
        println!("| {} | {:.2} | {:.2} | {result} |", workload.name, time.median_ratio(), memory.median_ratio());
        if has_regressed {
            exit_code = ExitCode::FAILURE;
        }
    }
    Ok(exit_code)
}

/// Compares the time and the memory of a workload with those of the baseline.
fn compare(testbed: &Testbed, workload: &Workload, baseline: &Path) -> io::Result<[CostComparison; 2]> {
    let measure = |titan: &Path| {
        // Neither build may be slowed by the other's stored batches or pending writes.
        run_script(testbed, titan, &format!("rm -rf \"$XDG_STATE_HOME/titan/batches\"\n{}\nsync", workload.setup))?;
        run_script(testbed, titan, workload.script)
    };
    let (mut time, mut memory) = (CostComparison::default(), CostComparison::default());
    let mut is_baseline_first = false;
    while !(time.is_decided() && memory.is_decided()) {
        // Alternating the order cancels a drift in the machine's speed.
        is_baseline_first = !is_baseline_first;
        let earlier_baseline_cost = is_baseline_first.then(|| measure(baseline));
        let cost = measure(titan_path())?;
        let baseline_cost = earlier_baseline_cost.unwrap_or_else(|| measure(baseline))?;
        time.add(cost.seconds / baseline_cost.seconds);
        memory.add(cost.peak_megabytes / baseline_cost.peak_megabytes);
    }
    Ok([time, memory])
}

fn run_script(testbed: &Testbed, titan: &Path, script: &str) -> io::Result<ScriptCost> {
    let script = format!("titan() {{ \"$0\" \"$@\"; }}; cd \"$1\"\n{script}");
    run_timed(testbed.command(GNU_TIME), &script, &[titan, &testbed.client().work_dir()])
}
