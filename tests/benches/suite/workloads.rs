//! Workloads that are shell scripts on a testbed, whose first host is `alpha`. Each is compared with another tool, with
//! a variant of itself, or with another build of Titan.

use std::path::Path;
use std::{fs, io};

use titan_bench::workloads::{
    COMMAND_COUNT, COMMANDS, FIRST_OUTPUT, NOOP_TASK_COUNT, ONE_COMMAND, TITAN_VIEW, noop_tasks, numbered_lines,
    single_task, with_options,
};
use titan_bench::{MetricSpec, Threshold};
use titan_tests::benchmark::{CostComparison, MAX_COST_RATIO, create_project};
use titan_tests::program::titan_path;
use titan_tests::testbed::Testbed;

use crate::script::Shell;
use crate::suite::{Cost, MEMORY, Quantity, Suite, TIME};

/// The directory of a project, its number of files, and the size of each.
type Project = (&'static str, u32, u64);

const SMALL_FILES: Project = ("small", 10_000, 1_000);
/// The file `input` is the concatenation of these.
const LARGE_FILES: Project = ("large", 1_500, 100_000);
/// Leaves nothing in the caches but the host's agent.
const CLEAR_CACHES: &str = r#"rm -rf "$XDG_CACHE_HOME/titan"; ssh alpha rm -rf .cache; titan map -S alpha true ::: 1"#;
const REMOTE_PIPEPART: &str = "titan map -S alpha --pipepart -a input wc -l";

struct Workload {
    /// Runs before each measurement.
    setup: String,
    script: String,
}

impl Workload {
    fn new(script: impl Into<String>) -> Self {
        Self { setup: String::new(), script: script.into() }
    }

    fn titan(args: &str) -> Self {
        Self::new(format!("titan {args}"))
    }

    fn after(self, setup: &str) -> Self {
        Self { setup: setup.to_owned(), ..self }
    }

    /// Measures the second of two runs.
    fn repeated(self) -> Self {
        Self { setup: self.script.clone(), ..self }
    }

    fn measure(&self, testbed: &Testbed, titan: &Path) -> io::Result<Cost> {
        let select_build = format!("titan='{}'", titan.display());
        // No run may be slowed by the stored batches of another.
        let setup = format!("{select_build}; rm -rf \"$XDG_STATE_HOME/titan/batches\"\n{}", self.setup);
        testbed.measure(&setup, &format!("{select_build}\n{}", self.script))
    }
}

fn sync((directory, ..): Project) -> Workload {
    Workload::new(format!("cd {directory}; titan map -S alpha --sync true ::: 1")).after(CLEAR_CACHES)
}

fn rsync((directory, ..): Project) -> Workload {
    Workload::new(format!("rsync -a {directory}/ alpha:{directory}")).after(&format!("ssh alpha rm -rf {directory}"))
}

fn create_inputs(suite: &Suite<'_>) -> io::Result<Testbed> {
    let testbed = Testbed::new(1);
    for (directory, file_count, file_bytes) in [SMALL_FILES, LARGE_FILES] {
        create_project(&testbed.client().work_dir().join(directory), suite.scaled(file_count) as usize, file_bytes)?;
    }
    fs::write(testbed.client().work_dir().join("numbers"), numbered_lines(suite.scaled(COMMAND_COUNT)))?;
    testbed.run_script("cat large/*/* >input")?;
    Ok(testbed)
}

/// Alternates between a workload and its baseline, each of which has a name.
fn compare(
    suite: &mut Suite<'_>,
    testbed: &Testbed,
    quantities: &[Quantity],
    (name, workload): (&str, Workload),
    (baseline_name, baseline): (&str, Workload),
) -> io::Result<()> {
    let runs =
        suite.repeat(|| Ok((workload.measure(testbed, titan_path())?, baseline.measure(testbed, titan_path())?)))?;
    suite.add_costs(name, baseline_name, quantities, &runs);
    Ok(())
}

pub(crate) fn measure_files(suite: &mut Suite<'_>) -> io::Result<()> {
    let testbed = create_inputs(suite)?;
    for project @ (_, file_count, file_bytes) in [SMALL_FILES, LARGE_FILES] {
        let name = format!("`--sync` of {} files of {} kB", suite.scaled(file_count), file_bytes / 1000);
        compare(suite, &testbed, &[TIME], (&name, sync(project)), ("`rsync -a`", rsync(project)))?;
        let unchanged = ("The same, unchanged", sync(project).repeated());
        compare(suite, &testbed, &[TIME], unchanged, ("`rsync -a`", rsync(project).repeated()))?;
    }
    let input_megabytes = fs::metadata(testbed.client().work_dir().join("input"))?.len() / 1_000_000;
    for (option, script) in
        [("--pipe", "cat input | MAP --pipe wc -l"), ("--pipepart", "MAP --pipepart -a input wc -l")]
    {
        let [titan, parallel] = ["titan map", "parallel"].map(|program| Workload::new(script.replace("MAP", program)));
        let name = format!("`{option} wc -l` on {input_megabytes} MB, local");
        compare(suite, &testbed, &[TIME], (&name, titan), ("GNU parallel", parallel))?;
    }
    let pipepart = ("The same on a host", Workload::new(REMOTE_PIPEPART).after(CLEAR_CACHES));
    compare(suite, &testbed, &[TIME], pipepart, ("`ssh HOST wc -l`", Workload::new("ssh alpha wc -l <input")))
}

pub(crate) fn measure_detach(suite: &mut Suite<'_>) -> io::Result<()> {
    let testbed = Testbed::new(3);
    let task_count = suite.scaled(COMMAND_COUNT);
    fs::write(testbed.client().work_dir().join("numbers"), numbered_lines(task_count))?;
    let attached = with_options(COMMANDS, "-S alpha,beta,gamma -j1");
    // Upload the executables.
    testbed.run_script(&format!(
        "echo | titan {attached}; echo | titan {}; titan attach",
        with_options(&attached, "--detach")
    ))?;
    for manager_count in [1, 3] {
        let detached = with_options(&attached, &format!("--detach --managers {manager_count}"));
        let name = format!("{task_count} commands, `--detach --managers {manager_count}`");
        let workload = Workload::titan(&format!("{detached} <numbers; titan attach"));
        compare(
            suite,
            &testbed,
            &[TIME],
            (&name, workload),
            ("attached", Workload::titan(&format!("{attached} <numbers"))),
        )?;
    }
    Ok(())
}

pub(crate) fn measure_scalability(suite: &mut Suite<'_>) -> io::Result<()> {
    let testbed = Testbed::new(1);
    let (task_count, agent_count) = (suite.scaled(NOOP_TASK_COUNT), suite.scaled(100));
    let on_agents = |count| Workload::titan(&with_options(&noop_tasks(task_count), &format!("--local={count} -j2")));
    let name = format!("{task_count} no-op tasks on {agent_count} local agents");
    compare(suite, &testbed, &[TIME, MEMORY], (&name, on_agents(agent_count)), ("one agent", on_agents(1)))?;
    let [large, small] = [16_384, 4_096].map(|side| suite.scaled(side)).map(|side| {
        (
            format!("{side} × {side}"),
            Workload::titan(&format!("run mandelbrot --size {side}x{side}")).after("rm -f *.png"),
        )
    });
    compare(suite, &testbed, &[TIME, MEMORY], (&format!("A PNG of {}", large.0), large.1), (&small.0, small.1))
}

/// Fails if a workload takes a quarter more time or memory than with `--baseline`.
///
/// Titan's ratios to other programs differ by more than a quarter between CPUs, so no fixed limit on them can detect
/// such a regression. Two builds that alternate on one machine can.
pub(crate) fn compare_with_baseline(suite: &mut Suite<'_>) -> io::Result<()> {
    let baseline = suite.options.baseline.as_deref().ok_or_else(|| io::Error::other("pass --baseline=PATH"))?;
    let testbed = create_inputs(suite)?;
    let noop = || Workload::titan(&noop_tasks(NOOP_TASK_COUNT));
    let render = |options| Workload::titan(&format!("run mandelbrot {options}"));
    let on_host = |workload| Workload::titan(&with_options(workload, "-S alpha"));
    let large_download = single_task("head -c 200000000 /dev/zero");
    let workloads = [
        ("startup", Workload::new(format!("for i in $(seq 10); do titan {ONE_COMMAND}; done"))),
        ("commands", Workload::titan(&format!("{COMMANDS} <numbers"))),
        ("no-op-tasks", noop()),
        ("journal-replay", Workload::titan("status").after(&noop().script)),
        ("image", Workload::titan(TITAN_VIEW)),
        ("image-avx2", Workload::new(format!("export TITAN_SIMD=avx2; titan {TITAN_VIEW}"))),
        ("image-interior", render("--center -1.7548776662,0 --width 0.04 --iterations 100000 --size 2048x2048")),
        ("image-deep", render("--view starfish --size 1280x720")),
        ("image-exact-center", render("--center 0,1 --width 2e-2000 --iterations 20000 --size 640x360")),
        ("reference-orbit", render("--center -1.401155,0 --width 1e-1520 --iterations 100000 --size 8x8")),
        ("ssh-startup", on_host(FIRST_OUTPUT)),
        ("download", on_host(&large_download)),
        ("pipepart", Workload::new(REMOTE_PIPEPART)),
        ("large-input", Workload::titan("map -i input -s 'head -c 1M input; : {}' ::: $(seq 16)")),
        ("large-output", Workload::titan("map -o {} -s 'head -c 200000000 /dev/zero >{}' ::: out").after("rm -f out")),
        ("large-output-on-host", on_host("map -o {} -s 'head -c 200000000 /dev/zero >{}' ::: out").after("rm -f out")),
        ("sync-large-files", sync(LARGE_FILES)),
        ("sync-small-files", sync(SMALL_FILES)),
        ("sync-unchanged", sync(SMALL_FILES).repeated()),
    ];
    for (name, workload) in workloads {
        if suite.selects(name) {
            for (quantity, comparison) in compare_builds(&testbed, &workload, baseline)? {
                let threshold = Threshold::AtMost(MAX_COST_RATIO, 1.0);
                let name = format!("{name}{}", quantity.name_suffix);
                suite.add(MetricSpec::new(name, quantity.unit, "other build", threshold), comparison.samples());
            }
        }
    }
    Ok(())
}

/// Measures both builds until the comparisons of time and memory are decided.
fn compare_builds(
    testbed: &Testbed,
    workload: &Workload,
    baseline: &Path,
) -> io::Result<[(Quantity, CostComparison); 2]> {
    let mut comparisons = [TIME, MEMORY].map(|quantity| (quantity, CostComparison::default()));
    let mut is_baseline_first = false;
    while !comparisons.iter().all(|(_, comparison)| comparison.is_decided()) {
        // Alternating the order cancels a drift in the machine's speed.
        is_baseline_first = !is_baseline_first;
        let earlier_baseline_cost = is_baseline_first.then(|| workload.measure(testbed, baseline));
        let cost = workload.measure(testbed, titan_path())?;
        let baseline_cost = earlier_baseline_cost.unwrap_or_else(|| workload.measure(testbed, baseline))?;
        for (Quantity { select, .. }, comparison) in &mut comparisons {
            comparison.add(select(&cost), select(&baseline_cost));
        }
    }
    Ok(comparisons)
}
