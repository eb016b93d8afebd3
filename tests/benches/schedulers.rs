//! Compares Titan with using Slurm or Kubernetes directly. Pass `slurm` or `kubernetes` to run only that comparison.
//! Needs root.

use std::fs;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use titan_tests::benchmark::median;
use titan_tests::kubernetes_cluster::KubernetesCluster;
use titan_tests::slurm_cluster::SlurmCluster;
use titan_tests::test_env::{ProcessOutput, TestEnv, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

/// Number of short tasks in the Slurm comparison.
const TASK_COUNT: usize = 1_000;
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(3_600);
const RUN_COUNT: usize = 5;
/// Target for the maximum time by which Titan's first task may start later than a pod that `kubectl run` creates.
const MAX_EXTRA_SECONDS: f64 = 1.0;

fn main() -> ExitCode {
    let selected_names: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with('-')).collect();
    let is_selected =
        |name: &str| selected_names.is_empty() || selected_names.iter().any(|selected_name| selected_name == name);
    if let Some(slurm) = is_selected("slurm").then(|| SlurmCluster::start(2)).flatten() {
        bench_short_tasks(&slurm);
    }
    let kubernetes = is_selected("kubernetes").then(KubernetesCluster::start).flatten();
    // The target is an absolute time, so allow for slow machines.
    match kubernetes.map(|kubernetes| measure_extra_start_seconds(&kubernetes)) {
        Some(extra_seconds) if extra_seconds > 2.0 * MAX_EXTRA_SECONDS => ExitCode::FAILURE,
        _ => ExitCode::SUCCESS,
    }
}

fn run_for_stdout(command: &mut Command) -> String {
    ProcessOutput::from(command.output().expect("the command can be started")).assert_exit_code(0).stdout_text()
}

/// Compares Titan with a Slurm job array. Each task creates a file, and the time is measured from submission until all
/// files exist.
fn bench_short_tasks(slurm: &SlurmCluster) {
    let time_script = |script: String| {
        slurm.run_sh("rm -rf done; mkdir done").assert_exit_code(0);
        slurm.wait_for_no_jobs();
        let started_at = Instant::now();
        run_for_stdout(slurm.command("sh").args(["-c", &script]));
        let is_done = || fs::read_dir(slurm.env().path("done")).map_or(0, Iterator::count) == TASK_COUNT;
        wait_until(COMPLETION_TIMEOUT, "all tasks have run", is_done);
        started_at.elapsed().as_secs_f64()
    };
    // `SlurmCluster::command` sets `$titan` to the path of the binary.
    let time_titan = || time_script(format!("seq {TASK_COUNT} | $titan map --slurm='-c 2 -N 2' touch done/{{}}"));
    let titan_seconds = median((0..RUN_COUNT).map(|_| time_titan()).collect());
    let array_seconds =
        time_script(format!("sbatch -a 1-{TASK_COUNT} -o /dev/null --wrap 'touch done/$SLURM_ARRAY_TASK_ID'"));
    println!(
        "{TASK_COUNT} short tasks: Titan {titan_seconds:.2} s, Slurm job array {array_seconds:.1} s, ratio {:.4}",
        titan_seconds / array_seconds
    );
}

/// Returns how many seconds later Titan's first task starts than a pod that `kubectl run` creates.
///
/// Both the task and the pod print `/proc/uptime`. A pod shares this machine's kernel, so that value is its start time.
fn measure_extra_start_seconds(kubernetes: &KubernetesCluster) -> f64 {
    let env = TestEnv::new();
    let image = KubernetesCluster::IMAGE;
    let parse_uptime = |text: &str| {
        text.split(' ').next().and_then(|field| field.parse::<f64>().ok()).expect("the text starts with an uptime")
    };
    let measure_start_seconds = |run: &dyn Fn() -> String| {
        wait_until(WAIT_TIMEOUT, "no pod is left", || kubernetes.kubectl(&["get", "pods", "--output=name"]).is_empty());
        let submitted_at_seconds = parse_uptime(&fs::read_to_string("/proc/uptime").expect("/proc/uptime is readable"));
        parse_uptime(&run()) - submitted_at_seconds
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
    // The first run is a warm-up.
    let (titan_times, bare_times): (Vec<f64>, Vec<f64>) = (0..=RUN_COUNT)
        .map(|_| (measure_start_seconds(&run_titan), measure_start_seconds(&run_bare_pod)))
        .skip(1)
        .unzip();
    let extra_seconds = median(titan_times.iter().zip(&bare_times).map(|(titan, bare)| titan - bare).collect());
    println!("first task, s: Titan {titan_times:.2?}, kubectl run {bare_times:.2?}");
    println!(
        "median: Titan {:.2} s, kubectl run {:.2} s, {extra_seconds:.2} s more (target {MAX_EXTRA_SECONDS} s)",
        median(titan_times),
        median(bare_times)
    );
    extra_seconds
}
