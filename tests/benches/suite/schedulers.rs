//! Compares Titan with using Slurm or Kubernetes directly.

use std::process::Command;
use std::{fs, io};

use titan_bench::workloads::{COMMANDS, slurm_array_script, with_options};
use titan_tests::kubernetes_cluster::KubernetesCluster;
use titan_tests::slurm_cluster::SlurmCluster;
use titan_tests::test_env::{ProcessOutput, TestEnv, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

use crate::script::Shell;
use crate::suite::{Cost, Suite, TIME};

const SLURM_TASK_COUNT: u32 = 100;
/// Maximum time by which Titan's first task may start later than a pod that `kubectl run` creates.
const MAX_EXTRA_SECONDS: f64 = 2.0;

fn run_for_stdout(command: &mut Command) -> String {
    ProcessOutput::from(command.output().expect("the command can be started")).assert_exit_code(0).stdout_text()
}

/// Compares `--slurm` with a job array, on two nodes with two cores each.
pub(crate) fn measure_slurm(suite: &mut Suite<'_>) -> io::Result<()> {
    let Some(slurm) = SlurmCluster::start(2) else { return Ok(()) };
    let task_count = suite.scaled(SLURM_TASK_COUNT);
    let titan_script = format!("seq {task_count} | titan {}", with_options(COMMANDS, "--slurm='-c 2 -N 2'"));
    let measure = |script: &str| {
        slurm.wait_for_no_jobs();
        slurm.run_script(script)
    };
    let runs = suite.repeat(|| Ok((measure(&titan_script)?, measure(&slurm_array_script(task_count))?)))?;
    suite.add_costs(&format!("{task_count} commands with `--slurm`"), "job array", &[TIME], &runs);
    Ok(())
}

/// Measures how much later Titan's first task starts than a pod that `kubectl run` creates.
///
/// Both the task and the pod print `/proc/uptime`. A pod shares this machine's kernel, so that value is its start time.
pub(crate) fn measure_kubernetes(suite: &mut Suite<'_>) -> io::Result<()> {
    let Some(kubernetes) = KubernetesCluster::start() else { return Ok(()) };
    let env = TestEnv::new();
    let image = KubernetesCluster::IMAGE;
    let parse_uptime = |text: &str| {
        text.split(' ').next().and_then(|field| field.parse::<f64>().ok()).expect("the text starts with an uptime")
    };
    let measure_start = |run: &dyn Fn() -> String| {
        wait_until(WAIT_TIMEOUT, "no pod is left", || kubernetes.kubectl(&["get", "pods", "--output=name"]).is_empty());
        let submitted_at_seconds = parse_uptime(&fs::read_to_string("/proc/uptime").expect("/proc/uptime is readable"));
        Cost { seconds: parse_uptime(&run()) - submitted_at_seconds, ..Cost::default() }
    };
    let run_titan = || {
        run_for_stdout(
            &mut kubernetes.titan_command(&env, &["map", "--kubernetes", image, "cat", "/proc/{}", ":::", "uptime"]),
        )
    };
    let run_bare_pod = || {
        let mut kubectl = kubernetes.command(&env, "kubectl");
        run_for_stdout(kubectl.args(["run", "bare", "--restart=Never", "--image", image, "--", "cat", "/proc/uptime"]));
        kubernetes.kubectl(&["wait", "--for=jsonpath={.status.phase}=Succeeded", "pod/bare"]);
        let log = kubernetes.kubectl(&["logs", "bare"]);
        kubernetes.kubectl(&["delete", "pod", "bare"]);
        log
    };
    let measure_pair = || Ok((measure_start(&run_titan), measure_start(&run_bare_pod)));
    // The first run is a warm-up.
    measure_pair()?;
    let runs = suite.repeat(measure_pair)?;
    suite.add_costs("First task in a new pod", "`kubectl run`", &[TIME], &runs);
    let extra_seconds: Vec<f64> = runs.iter().map(|(titan, bare)| titan.seconds - bare.seconds).collect();
    suite.add_limited("The difference", "s", &extra_seconds, MAX_EXTRA_SECONDS);
    Ok(())
}
