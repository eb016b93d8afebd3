//! Titan beside the scheduler that it runs on. The arguments `slurm` and `kubernetes` select one of the two. Needs root.

use std::fs;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use titan_tests::kubernetes_cluster::Kubernetes;
use titan_tests::slurm_cluster::Slurm;
use titan_tests::test_env::{Desk, Outcome, PATIENCE};
use titan_tests::testbed::wait_until;

const ARRAY_TASKS: usize = 1_000;
const ARRAY_TIMEOUT: Duration = Duration::from_secs(3_600);
const RUNS: usize = 5;
/// By how much Titan's first task may start later than a bare pod.
const MAX_EXTRA_SECONDS: f64 = 1.0;

fn main() -> ExitCode {
    let sections: Vec<String> = std::env::args().skip(1).filter(|argument| !argument.starts_with('-')).collect();
    let is_selected = |name: &str| sections.is_empty() || sections.iter().any(|section| section == name);
    if let Some(slurm) = is_selected("slurm").then(|| Slurm::start(2)).flatten() {
        short_tasks(&slurm);
    }
    let kubernetes = is_selected("kubernetes").then(Kubernetes::start).flatten();
    // Like the other benchmarks, this fails only on a twofold miss.
    match kubernetes.map(|kubernetes| first_task(&kubernetes)) {
        Some(extra_seconds) if extra_seconds > 2.0 * MAX_EXTRA_SECONDS => ExitCode::FAILURE,
        _ => ExitCode::SUCCESS,
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn output(command: &mut Command) -> String {
    Outcome::from(command.output().expect("nsenter was found")).expect(0).text()
}

/// Each task creates a file. The time runs from the submission until all files exist.
fn short_tasks(slurm: &Slurm) {
    let seconds = |line: String| {
        slurm.sh("rm -rf done; mkdir done").expect(0);
        slurm.wait_for_no_jobs();
        let started_at = Instant::now();
        output(slurm.command("sh").args(["-c", &line]));
        let is_done = || fs::read_dir(slurm.desk().path("done")).map_or(0, Iterator::count) == ARRAY_TASKS;
        wait_until(ARRAY_TIMEOUT, "all tasks have run", is_done);
        started_at.elapsed().as_secs_f64()
    };
    let titan = || seconds(format!("seq {ARRAY_TASKS} | $titan map --slurm='-c 2 -N 2' touch done/{{}}"));
    let titan = median((0..RUNS).map(|_| titan()).collect());
    let array = seconds(format!("sbatch -a 1-{ARRAY_TASKS} -o /dev/null --wrap 'touch done/$SLURM_ARRAY_TASK_ID'"));
    println!("{ARRAY_TASKS} short tasks: Titan {titan:.2} s, Slurm job array {array:.1} s, ratio {:.4}", titan / array);
}

/// Both commands print the machine's uptime from inside a new pod. Returns the difference in seconds.
fn first_task(kubernetes: &Kubernetes) -> f64 {
    let desk = Desk::new();
    let image = Kubernetes::IMAGE;
    let uptime = |text: &str| text.split(' ').next().and_then(|it| it.parse::<f64>().ok()).expect("it is an uptime");
    let seconds = |run: &dyn Fn() -> String| {
        wait_until(PATIENCE, "no pod is left", || kubernetes.kubectl(&["get", "pods", "--output=name"]).is_empty());
        let started_at = uptime(&fs::read_to_string("/proc/uptime").expect("this is Linux"));
        uptime(&run()) - started_at
    };
    let titan =
        || output(&mut kubernetes.titan(&desk, &["map", "--kubernetes", image, "cat", "/proc/{}", ":::", "uptime"]));
    let bare = || {
        let mut kubectl = kubernetes.command(&desk, "kubectl");
        output(kubectl.args(["run", "bare", "--restart=Never", "--image", image, "--", "cat", "/proc/uptime"]));
        kubernetes.kubectl(&["wait", "--for=jsonpath={.status.phase}=Succeeded", "pod/bare"]);
        let log = kubernetes.kubectl(&["logs", "bare"]);
        kubernetes.kubectl(&["delete", "pod", "bare"]);
        log
    };
    let (titan, bare): (Vec<f64>, Vec<f64>) = (0..=RUNS).map(|_| (seconds(&titan), seconds(&bare))).skip(1).unzip();
    let extra = median(titan.iter().zip(&bare).map(|(titan, bare)| titan - bare).collect());
    println!("first task, s: Titan {titan:.2?}, kubectl run {bare:.2?}");
    println!(
        "median: Titan {:.2} s, kubectl run {:.2} s, {extra:.2} s more (target {MAX_EXTRA_SECONDS} s)",
        median(titan),
        median(bare)
    );
    extra
}
