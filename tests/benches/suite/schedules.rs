//! Compares the schedules of Titan, Snakemake and HyperQueue with the best possible ones, on mixes of sleeping tasks.

use std::io;

use titan_bench::{MetricSpec, Threshold};
use titan_prerequisites::require_programs;
use titan_tests::test_env::TestEnv;

use crate::script::Shell;
use crate::suite::Suite;

const TASK_SECONDS: f64 = 2.0;
const MAX_RATIO: f64 = 1.15;

/// What a task needs. Each host has one device and 8 GB of memory, and only the first has the label.
#[derive(Clone, Copy, PartialEq)]
enum Need {
    Cores(u32),
    MemoryGb(u32),
    Device,
    Label,
}

#[derive(Clone, Copy)]
struct Job {
    task_count: u32,
    need: Need,
    /// Whether each task waits for the same row of the previous job.
    follows: bool,
}

struct Mix {
    name: &'static str,
    /// The cores of each host.
    hosts: &'static [u32],
    jobs: Vec<Job>,
    /// The length of the best schedule, in tasks.
    best_length: u32,
    /// Whether the time ends with the first task of the last job, instead of with the batch.
    ends_at_first_row: bool,
}

/// Writes a tool's files, and returns the script that runs the mix. Returns `None` if the tool cannot express it.
type Tool = fn(&Mix, &TestEnv) -> Option<&'static str>;

fn mixes() -> [Mix; 8] {
    let needing = |task_count, need| Job { task_count, need, follows: false };
    let plain = |task_count| needing(task_count, Need::Cores(1));
    let step = |task_count| Job { follows: true, ..plain(task_count) };
    let mix = |name, hosts, jobs| Mix { name, hosts, jobs, best_length: 8, ends_at_first_row: false };
    let pipeline = |row_count| vec![plain(row_count), step(row_count), step(row_count)];
    [
        mix("uniform", &[6], vec![plain(48)]),
        mix("device", &[3], vec![plain(16), needing(8, Need::Device)]),
        mix("memory", &[3], vec![needing(8, Need::MemoryGb(5)), needing(16, Need::MemoryGb(1))]),
        mix("cores", &[5], vec![plain(16), needing(8, Need::Cores(3))]),
        mix("label", &[2, 3], vec![plain(24), needing(16, Need::Label)]),
        mix("chain", &[4], [vec![plain(24), plain(1)], vec![step(1); 7]].concat()),
        mix("pipeline", &[3], pipeline(8)),
        Mix { best_length: 3, ends_at_first_row: true, ..mix("first-row", &[3], pipeline(9)) },
    ]
}

pub(crate) fn measure(suite: &mut Suite<'_>) -> io::Result<()> {
    if !require_programs(&["snakemake", "python3"]) {
        return Ok(());
    }
    for mix in mixes() {
        if !suite.selects(mix.name) {
            continue;
        }
        let Some(seconds) = run(&mix, titan)? else { continue };
        let spec = |baseline_name, threshold| MetricSpec::new(format!("`{}`", mix.name), "s", baseline_name, threshold);
        let best_seconds = f64::from(mix.best_length) * TASK_SECONDS;
        suite.add(spec("best schedule", Threshold::AtMost(MAX_RATIO, 1.0)), &[(seconds, best_seconds)]);
        for (peer_name, peer) in [("Snakemake", snakemake as Tool), ("HyperQueue", hyperqueue)] {
            if let Some(peer_seconds) = run(&mix, peer)? {
                suite.add(spec(peer_name, Threshold::Informational), &[(seconds, peer_seconds)]);
            }
        }
    }
    Ok(())
}

/// Returns the seconds from the start of the first task, so that the tool's own startup does not count.
fn run(mix: &Mix, tool: Tool) -> io::Result<Option<f64>> {
    let env = TestEnv::new();
    let Some(script) = tool(mix, &env) else { return Ok(None) };
    env.run_script(script)?;
    let mut end_times: Vec<Vec<f64>> = Vec::new();
    for (index, job) in mix.jobs.iter().enumerate() {
        let end_time = |row| env.read_text(&format!("j{index}.{row}")).trim().parse().map_err(io::Error::other);
        end_times.push((1..=job.task_count).map(end_time).collect::<io::Result<_>>()?);
    }
    let earliest = |times: &[f64]| times.iter().copied().fold(f64::MAX, f64::min);
    let all_times = end_times.concat();
    let start = earliest(&all_times) - TASK_SECONDS;
    let end = if mix.ends_at_first_row {
        earliest(&end_times[mix.jobs.len() - 1])
    } else {
        all_times.into_iter().fold(0.0, f64::max)
    };
    Ok(Some(end - start))
}

/// Returns the script of a task, which writes its end time to its output.
fn task_script(output: &str) -> String {
    format!("sleep {TASK_SECONDS}; date +%s.%N > {output}")
}

fn titan(mix: &Mix, env: &TestEnv) -> Option<&'static str> {
    let host = |(index, cores)| {
        format!(
            "[[host]]\nname = 'h{index}'\ncommand = ['sh']\nslots = {cores}\nmemory = '8GB'\nresources = {{ device = 1 }}\n"
        )
    };
    env.write_cluster(mix.hosts.iter().enumerate().map(host).collect::<String>());
    let mut lines = Vec::new();
    for (index, job) in mix.jobs.iter().enumerate() {
        let output = format!("j{index}.{{n}}");
        lines.push(format!("[[job]]\nname = 'j{index}'\narray = {{ n = {{ range = [1, {}] }} }}", job.task_count));
        lines.push(format!("shell = '{}'\noutputs = ['{output}']", task_script(&output)));
        lines.push(match job.need {
            Need::Cores(cores) => format!("cpus = {cores}"),
            Need::MemoryGb(size) => format!("memory = '{size}GB'"),
            Need::Device => "resources = { device = 1 }".to_owned(),
            Need::Label => "where = 'name=h0'".to_owned(),
        });
        if job.follows {
            lines.push(format!("inputs = [{{ job = 'j{}', by = ['n'] }}]", index - 1));
        }
    }
    env.write("batch.toml", lines.join("\n"));
    // A host has at least as many cores as slots, so one real core gives it exactly that many.
    Some("taskset -c 0 \"$titan\" batch -q --cluster c.toml batch.toml")
}

fn snakemake(mix: &Mix, env: &TestEnv) -> Option<&'static str> {
    let [cores] = mix.hosts else { return None };
    let mut lines = vec!["rule all:\n  input:".to_owned()];
    for (index, job) in mix.jobs.iter().enumerate() {
        lines.extend((1..=job.task_count).map(|row| format!("    'j{index}.{row}',")));
    }
    for (index, job) in mix.jobs.iter().enumerate() {
        lines.push(format!("rule j{index}:\n  output: 'j{index}.{{n}}'"));
        lines.push(match job.need {
            Need::Cores(cores) => format!("  threads: {cores}"),
            Need::MemoryGb(size) => format!("  resources: mem_mb={size}000"),
            Need::Device => "  resources: device=1".to_owned(),
            Need::Label => return None,
        });
        if job.follows {
            lines.push(format!("  input: 'j{}.{{n}}'", index - 1));
        }
        lines.push(format!("  shell: '{}'\n", task_script("{output}")));
    }
    env.write("Snakefile", lines.join("\n"));
    env.write("cores", cores.to_string());
    Some("snakemake --cores $(cat cores) --resources device=1 mem_mb=8000")
}

fn hyperqueue(mix: &Mix, env: &TestEnv) -> Option<&'static str> {
    let mut tasks = Vec::new();
    for (index, job) in mix.jobs.iter().enumerate() {
        // The workers of the Python package can be given only a number of cores.
        let Need::Cores(cores) = job.need else { return None };
        for row in 1..=job.task_count {
            let name = format!("j{index}.{row}");
            let dependency = job.follows.then(|| format!("j{}.{row}", index - 1));
            tasks.push((task_script(&name), name, cores, dependency));
        }
    }
    env.write("mix.json", serde_json::json!({ "hosts": mix.hosts, "tasks": tasks }).to_string());
    env.write("mix.py", include_str!("hyperqueue_mix.py"));
    Some("python3 mix.py < mix.json")
}
