//! Measures what declaring inputs and outputs costs, beside tools that run the same commands in place.

use std::fmt::Write;
use std::io;

use titan_prerequisites::require_programs;
use titan_tests::test_env::TestEnv;
use titan_tests::test_env::shell_hosts::write_shell_cluster;

use crate::script::Shell;
use crate::suite::{Suite, TIME};

const READER_COUNT: u32 = 64;
const STEP_COUNT: u32 = 4;
const CHAIN_LENGTH: u32 = 100;
/// Snakemake is measured only up to this many tasks, because it is slow to start them.
const MAX_SNAKEMAKE_TASKS: u32 = 200;
/// Makes each run start without outputs or records, and with nothing in the host's cache but its agent.
const CLEAN: &str = "rm -rf out .snakemake ~/.local/state/titan; find ~ -name blobs -prune -exec rm -r {} +";

/// The name of a tool, and its script.
type Tool = (&'static str, String);

/// Work that several tools do in one directory, where it creates `out`.
struct Comparison {
    name: String,
    /// The name by which the command line selects the case.
    case: &'static str,
    /// Creates the inputs.
    setup: String,
    files: Vec<(&'static str, String)>,
    /// The arguments of `titan`, in which `PLACE` stands for the options that select the hosts.
    titan_args: String,
    baselines: Vec<Tool>,
}

pub(crate) fn measure(suite: &mut Suite<'_>) -> io::Result<()> {
    if !require_programs(&["make", "snakemake"]) {
        return Ok(());
    }
    let comparisons = [
        shared_input("input", suite.scaled(1_024), "-i"),
        shared_input("read-only", suite.scaled(1_024), "--read-only"),
        single_copy(suite.scaled(1_024)),
        outputs("large-outputs", suite.scaled(32), "64 MiB", "head -c 64M /dev/zero"),
        outputs("small-outputs", suite.scaled(5_000), "one line", "echo {}"),
        steps("large-steps", suite.scaled(16), "64 MiB", 64 << 20),
        steps("small-steps", suite.scaled(1_000), "4 bytes", 4),
        chain(),
    ];
    for comparison in comparisons {
        if suite.selects(comparison.case) {
            compare(suite, &comparison)?;
        }
    }
    Ok(())
}

fn compare(suite: &mut Suite<'_>, comparison: &Comparison) -> io::Result<()> {
    let env = TestEnv::new();
    let slots = std::thread::available_parallelism()?.get();
    write_shell_cluster(&env, &["alpha"], slots as u32);
    for (name, text) in &comparison.files {
        env.write(name, text);
    }
    env.run_script(&format!("titan map --cluster c.toml true ::: 1; {}", comparison.setup))?;
    let on = |place: &str| format!("titan {}", comparison.titan_args.replace("PLACE", place));
    // Titan syncs each output, so the other tools must do that at least at their end.
    let baselines = comparison.baselines.iter().map(|(_, script)| format!("mkdir out; {script}; sync -f ."));
    let scripts: Vec<String> = [on("--local"), on("--cluster c.toml")].into_iter().chain(baselines).collect();
    let measure = |script: &String| {
        // An agent removes its files after `titan` has exited.
        env.wait_for_cleanup();
        env.measure(CLEAN, script)
    };
    let runs = suite.repeat(|| scripts.iter().map(measure).collect::<io::Result<Vec<_>>>())?;
    let pairs =
        |titan: usize, baseline: usize| runs.iter().map(|run| (run[titan], run[2 + baseline])).collect::<Vec<_>>();
    for (index, (tool, _)) in comparison.baselines.iter().enumerate() {
        suite.add_costs(if index == 0 { &comparison.name } else { "The same" }, tool, &[TIME], &pairs(0, index));
    }
    suite.add_costs("The same on a host", comparison.baselines[0].0, &[TIME], &pairs(1, 0));
    Ok(())
}

fn xargs(task_count: u32, script: &str) -> Tool {
    ("xargs", format!("seq {task_count} | xargs -P\"$(nproc)\" -I{{}} sh -c '{script}'"))
}

fn make_and_snakemake(task_count: u32) -> Vec<Tool> {
    let mut tools = vec![("`make -j`", "make -j\"$(nproc)\"".to_owned())];
    if task_count <= MAX_SNAKEMAKE_TASKS {
        tools.push(("Snakemake", "snakemake --cores all --scheduler greedy 2>snakemake.log".to_owned()));
    }
    tools
}

fn shared_input(case: &'static str, mebibytes: u32, option: &str) -> Comparison {
    let script = "head -c 1M ref | cksum >out/{}";
    Comparison {
        name: format!("{READER_COUNT} tasks read 1 MiB of {mebibytes} MiB, `{option}`"),
        case,
        setup: format!("head -c {mebibytes}M /dev/urandom >ref"),
        files: Vec::new(),
        titan_args: format!("map -q PLACE {option} ref -o out/{{}} -s '{script}' ::: $(seq {READER_COUNT})"),
        baselines: vec![xargs(READER_COUNT, script)],
    }
}

fn single_copy(mebibytes: u32) -> Comparison {
    Comparison {
        name: format!("{mebibytes} MiB through `cp`"),
        case: "copy",
        setup: format!("head -c {mebibytes}M /dev/urandom >ref"),
        files: Vec::new(),
        titan_args: "map -q PLACE -i ref -o {} cp ref {} ::: out/ref".to_owned(),
        baselines: vec![("`cp`", "cp ref out/ref".to_owned())],
    }
}

fn outputs(case: &'static str, task_count: u32, size: &str, command: &str) -> Comparison {
    let script = format!("{command} >out/{{}}");
    Comparison {
        name: format!("{task_count} outputs of {size}"),
        case,
        setup: String::new(),
        files: Vec::new(),
        titan_args: format!("map -q PLACE -o out/{{}} -s '{script}' ::: $(seq {task_count})"),
        baselines: vec![xargs(task_count, &script)],
    }
}

/// Writes one pipeline for all three tools. Each step transforms the files of the step before it.
fn pipeline(case: &'static str, name: String, row_count: u32, step_count: u32, file_bytes: u64) -> Comparison {
    let targets: Vec<String> = (1..=row_count).map(|row| format!("out/{step_count}/{row}")).collect();
    let mut batch_file = String::new();
    let mut makefile = format!("all: {}\n.SECONDARY:\n", targets.join(" "));
    let mut snakefile = format!("rule all:\n    input: {targets:?}\n");
    for step in 1..=step_count {
        let (source, input) = match step - 1 {
            0 => ("in".to_owned(), "'in/{n}'".to_owned()),
            previous => (format!("out/{previous}"), format!("{{ job = 'step{previous}', by = ['n'] }}")),
        };
        let command = "tr a-y b-z";
        let result = writeln!(
            batch_file,
            "[[job]]\nname = 'step{step}'\narray = {{ n = {{ range = [1, {row_count}] }} }}\ninputs = [{input}]\n\
             outputs = ['out/{step}/{{n}}']\ninterpreter = 'sh'\nshell = '{command} <{{inputs}} >{{outputs}}'"
        )
        .and(writeln!(makefile, "out/{step}/%: {source}/%\n\tmkdir -p $(@D); {command} <$< >$@"))
        .and(writeln!(
            snakefile,
            "rule step{step}:\n    input: '{source}/{{n}}'\n    output: 'out/{step}/{{n}}'\n    shell: '{command} <{{input}} >{{output}}'"
        ));
        result.expect("writing to a string cannot fail");
    }
    Comparison {
        name,
        case,
        setup: format!("mkdir in; for n in $(seq {row_count}); do head -c {file_bytes} /dev/urandom >in/$n; done"),
        files: vec![("b.toml", batch_file), ("Makefile", makefile), ("Snakefile", snakefile)],
        titan_args: "batch -q PLACE b.toml".to_owned(),
        baselines: make_and_snakemake(row_count * step_count),
    }
}

fn steps(case: &'static str, row_count: u32, size: &str, file_bytes: u64) -> Comparison {
    pipeline(case, format!("{STEP_COUNT} steps over {row_count} files of {size}"), row_count, STEP_COUNT, file_bytes)
}

fn chain() -> Comparison {
    pipeline(
        "chain",
        format!("A chain of {CHAIN_LENGTH} steps"),
        /* row_count */ 1,
        CHAIN_LENGTH,
        /* file_bytes */ 4,
    )
}
