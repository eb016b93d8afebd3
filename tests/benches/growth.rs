//! Measures how the manager's cost per event scales, from 10 to 10,000 workers and from 10,000 to a million tasks. The
//! manager is real; workers and time are simulated.
//!
//! `cargo bench --workspace --bench growth [-- ../docs/growth.svg]` prints a table to stdout. If a path is given, it
//! also writes the plot for docs/benchmarks.md. Each batch runs in a separate process, so that its memory use can be
//! measured in isolation.
//!
//! `cargo bench --workspace --bench growth -- jobs` measures Titan's overhead per job for batch files of several sizes.
//! It runs the real binary, once with independent jobs and once with dependent jobs.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::env;
use std::fmt::Write as _;
use std::fs;
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use titan_manager::{HostId, JobSpec, Manager, ManagerConfig, ManagerEffect, ManagerEvent, WorkerCapacity, WorkerId};
use titan_proto::id::AttemptId;
use titan_proto::message::{AttemptOutcome, JobPayload, ResultSummary, ToAgent, ToManager};
use titan_proto::time::Timestamp;
use titan_tests::test_env::TestEnv;

const WORKER_COUNTS: [u32; 4] = [10, 100, 1_000, 10_000];
const TASK_COUNTS: [u32; 3] = [10_000, 100_000, 1_000_000];
/// Argument that makes this program measure a single batch and print only the raw measurements.
const CHILD_ARG: &str = "alone";
/// Argument that selects the benchmark of large batch files.
const JOBS_ARG: &str = "jobs";
/// Sizes of the benchmarked batch files.
const JOB_COUNTS: [u32; 3] = [1_000, 10_000, 100_000];
/// Interval at which a process's memory use and CPU time are sampled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const SLOTS_PER_WORKER: u32 = 4;

/// How the jobs of a benchmarked batch file depend on each other.
#[derive(Clone, Copy, PartialEq, Eq)]
enum JobLayout {
    Independent,
    /// Chains of three jobs.
    Chained,
}

/// Measured cost of one batch.
struct BatchCost {
    worker_count: u32,
    task_count: u32,
    /// Mean time that the manager takes to handle an event.
    mean_event_time: Duration,
    /// 99.9th percentile of the time to handle an event.
    p999_event_time: Duration,
    /// Resident memory per task, sampled when half of the tasks have completed.
    bytes_per_task: f64,
}

/// A simulated worker.
#[derive(Default)]
struct SimWorker {
    running_count: u32,
    /// Attempts that are waiting for a free slot.
    queue: VecDeque<AttemptId>,
}

/// The real manager, driven by simulated workers.
struct ManagerSimulation {
    manager: Manager,
    now: Timestamp,
    workers: Vec<SimWorker>,
    /// The finish time, worker index and ID of each running attempt, earliest first.
    completions: BinaryHeap<Reverse<(Timestamp, u32, AttemptId)>>,
    /// Messages that the manager has not handled yet, each with the index of the worker that sent it.
    inbox: VecDeque<(u32, ToManager)>,
    /// Real time that the manager took to handle each event.
    event_times_ns: Vec<u32>,
    completed_count: u32,
    is_finished: bool,
}

fn main() {
    let args: Vec<String> = env::args().skip(1).filter(|arg| arg != "--bench").collect();
    if let [CHILD_ARG, worker_count, task_count] = &args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        let parse_count = |arg: &str| arg.parse().expect("the parent passes numeric arguments");
        println!("{}", measure_batch(parse_count(worker_count), parse_count(task_count)).to_line());
        return;
    }
    if args.first().is_some_and(|arg| arg == JOBS_ARG) {
        return measure_jobs();
    }
    let mut costs = Vec::new();
    println!("| workers | tasks | mean per event | p99.9 | memory per task at 50% |");
    println!("|---|---|---|---|---|");
    for task_count in TASK_COUNTS {
        for worker_count in WORKER_COUNTS {
            let cost = measure_in_child(worker_count, task_count);
            println!(
                "| {worker_count} | {task_count} | {:.2} µs | {:.1} µs | {:.0} bytes |",
                to_micros(cost.mean_event_time),
                to_micros(cost.p999_event_time),
                cost.bytes_per_task
            );
            costs.push(cost);
        }
    }
    if let Some(plot_path) = args.first() {
        fs::write(plot_path, render_plot(&costs)).expect("the plot can be written");
    }
}

/// Measures batch files whose jobs run `true`, either independently or in chains of three.
fn measure_jobs() {
    println!("| jobs | check time | time per job | with `after` | peak memory |");
    println!("|---|---|---|---|---|");
    for job_count in JOB_COUNTS {
        let env = TestEnv::new();
        env.write("alone.toml", format_batch_file(job_count, JobLayout::Independent));
        env.write("after.toml", format_batch_file(job_count, JobLayout::Chained));
        let (check_time, _) = measure_program(env.titan_command("batch --check after.toml"));
        let (independent_time, _) = measure_program(env.titan_command("batch -q alone.toml"));
        let (chained_time, peak_bytes) = measure_program(env.titan_command("batch -q after.toml"));
        let micros_per_job = |duration: Duration| to_micros(duration) / f64::from(job_count);
        println!(
            "| {job_count} | {:.2} s | {:.0} µs | {:.0} µs | {} MB |",
            check_time.as_secs_f64(),
            micros_per_job(independent_time),
            micros_per_job(chained_time),
            peak_bytes / 1_000_000
        );
    }
}

fn format_batch_file(job_count: u32, layout: JobLayout) -> String {
    (0..job_count).fold(String::new(), |mut text, index| {
        let _ = writeln!(text, "[[job]]\nname = \"step{index}\"\ncommand = [\"true\"]");
        if layout == JobLayout::Chained && !index.is_multiple_of(3) {
            let _ = writeln!(text, "after = [\"step{}\"]", index - 1);
        }
        text
    })
}

/// Runs a program to completion. Returns its CPU time, excluding child processes, and its peak memory in bytes.
fn measure_program(mut command: Command) -> (Duration, u64) {
    let mut child = command.stderr(Stdio::null()).spawn().expect("titan can be started");
    let read_proc_file = |name: &str| fs::read_to_string(format!("/proc/{}/{name}", child.id())).unwrap_or_default();
    let mut peak_kib = 0;
    let cpu_ticks = loop {
        let status = read_proc_file("status");
        let peak_field = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
        peak_kib = peak_field.and_then(|kib| kib.parse().ok()).unwrap_or(peak_kib);
        // Skip past the parenthesized command name. Field 0 is then the state, and fields 11 and 12 are `utime` and
        // `stime`.
        let stat = read_proc_file("stat");
        let fields: Vec<&str> = stat.rsplit(") ").next().unwrap_or_default().split(' ').collect();
        // A zombie has exited, but its final CPU times remain readable until it is reaped.
        if fields[0] == "Z" {
            break fields[11..13]
                .iter()
                .map(|ticks| ticks.parse::<u64>().expect("CPU times are integers"))
                .sum::<u64>();
        }
        thread::sleep(POLL_INTERVAL);
    };
    assert!(child.wait().expect("the child can be waited for").success(), "titan failed");
    (Duration::from_secs(cpu_ticks) / rustix::param::clock_ticks_per_second() as u32, peak_kib * 1024)
}

/// Measures one batch in a child process.
fn measure_in_child(worker_count: u32, task_count: u32) -> BatchCost {
    let mut command = Command::new(env::current_exe().expect("the path of this executable is known"));
    let output = command
        .args([CHILD_ARG, &worker_count.to_string(), &task_count.to_string()])
        .output()
        .expect("the child can be started");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let stdout = String::from_utf8_lossy(&output.stdout);
    let numbers: Vec<f64> =
        stdout.split_whitespace().map(|field| field.parse().expect("the child prints numbers")).collect();
    let to_duration = |nanos: f64| Duration::from_nanos(nanos as u64);
    BatchCost {
        worker_count,
        task_count,
        mean_event_time: to_duration(numbers[0]),
        p999_event_time: to_duration(numbers[1]),
        bytes_per_task: numbers[2],
    }
}

impl BatchCost {
    /// Formats the measurements as one line for the parent process to parse.
    fn to_line(&self) -> String {
        format!("{} {} {}", self.mean_event_time.as_nanos(), self.p999_event_time.as_nanos(), self.bytes_per_task)
    }
}

fn measure_batch(worker_count: u32, task_count: u32) -> BatchCost {
    let initial_bytes = resident_bytes();
    let mut simulation = ManagerSimulation::new(worker_count, task_count);
    let mut halfway_bytes = 0;
    while !simulation.is_finished {
        simulation.step();
        if halfway_bytes == 0 && simulation.completed_count >= task_count / 2 {
            // Exclude the memory that holds the timing samples.
            let overhead_bytes = size_of_val(simulation.event_times_ns.as_slice()) as u64;
            halfway_bytes = resident_bytes().saturating_sub(initial_bytes + overhead_bytes);
        }
    }
    assert_eq!(simulation.completed_count, task_count);
    let mean_ns = simulation.event_times_ns.iter().map(|&nanos| u64::from(nanos)).sum::<u64>()
        / simulation.event_times_ns.len() as u64;
    simulation.event_times_ns.sort_unstable();
    let p999_ns = simulation.event_times_ns[simulation.event_times_ns.len() * 999 / 1000];
    BatchCost {
        worker_count,
        task_count,
        mean_event_time: Duration::from_nanos(mean_ns),
        p999_event_time: Duration::from_nanos(p999_ns.into()),
        bytes_per_task: halfway_bytes as f64 / f64::from(task_count),
    }
}

impl ManagerSimulation {
    fn new(worker_count: u32, task_count: u32) -> Self {
        let mut simulation = Self {
            manager: Manager::new(ManagerConfig::default()),
            now: Timestamp::default(),
            workers: (0..worker_count).map(|_| SimWorker::default()).collect(),
            completions: BinaryHeap::new(),
            inbox: VecDeque::new(),
            event_times_ns: Vec::with_capacity(task_count as usize * 3),
            completed_count: 0,
            is_finished: false,
        };
        for index in 0..worker_count {
            simulation.handle(ManagerEvent::HostStarting { host: HostId(index) });
        }
        let capacity = WorkerCapacity {
            slots: SLOTS_PER_WORKER,
            cores: SLOTS_PER_WORKER,
            memory_bytes: 16 << 30,
            ..WorkerCapacity::default()
        };
        for index in 0..worker_count {
            let host = HostId(index);
            let worker = WorkerId(index);
            let capacity = capacity.clone();
            simulation.handle(ManagerEvent::WorkerJoined {
                host,
                worker,
                capacity,
                is_host_clean: true,
                held_attempts: Vec::new(),
            });
        }
        simulation.handle(ManagerEvent::Submit(vec![noop_job(task_count)]));
        simulation
    }

    fn handle(&mut self, event: ManagerEvent) {
        let mut effects = Vec::new();
        let started_at = Instant::now();
        self.manager.handle(self.now, event, &mut effects);
        self.event_times_ns.push(started_at.elapsed().as_nanos().min(u32::MAX.into()) as u32);
        for effect in effects {
            match effect {
                ManagerEffect::Send { worker, message } => self.deliver_to_worker(worker.0, &message),
                ManagerEffect::Finished(_) => self.is_finished = true,
                _ => {}
            }
        }
    }

    fn deliver_to_worker(&mut self, worker_index: u32, message: &ToAgent) {
        let sim_worker = &mut self.workers[worker_index as usize];
        match *message {
            ToAgent::Start { attempt, .. } => {
                sim_worker.queue.push_back(attempt);
                self.start_queued_attempts(worker_index);
            }
            ToAgent::Recall { attempt } => {
                let queue_position = sim_worker.queue.iter().position(|queued| *queued == attempt);
                self.inbox.push_back(match queue_position {
                    Some(index) => {
                        sim_worker.queue.remove(index);
                        (worker_index, ToManager::Recalled { attempt })
                    }
                    None => (worker_index, ToManager::AlreadyStarted { attempt }),
                });
            }
            _ => {}
        }
    }

    /// Starts queued attempts until all of the worker's slots are busy. Each task takes about a second.
    fn start_queued_attempts(&mut self, worker_index: u32) {
        let sim_worker = &mut self.workers[worker_index as usize];
        while sim_worker.running_count < SLOTS_PER_WORKER {
            let Some(attempt) = sim_worker.queue.pop_front() else { return };
            sim_worker.running_count += 1;
            let jitter_ms = titan_random::SeededRng::new(attempt.number.into()).between(0, 1_023);
            self.completions.push(Reverse((self.now + Duration::from_millis(500 + jitter_ms), worker_index, attempt)));
            self.inbox.push_back((worker_index, ToManager::Started { attempt }));
        }
    }

    /// Processes the next pending message or, if there is none, finishes the next running attempt.
    fn step(&mut self) {
        if let Some((worker_index, message)) = self.inbox.pop_front() {
            self.handle(ManagerEvent::Message { worker: WorkerId(worker_index), message });
            return;
        }
        let Reverse((finished_at, worker_index, attempt)) =
            self.completions.pop().expect("an unfinished batch has a running attempt");
        self.now = finished_at;
        self.completed_count += 1;
        self.workers[worker_index as usize].running_count -= 1;
        let summary = ResultSummary { size_bytes: 0, crc: 0, run_time_us: 1_000_000 };
        let message = ToManager::Finished { attempt, outcome: AttemptOutcome::Completed(summary), process: None };
        self.start_queued_attempts(worker_index);
        self.inbox.push_back((worker_index, message));
    }
}

fn noop_job(task_count: u32) -> JobSpec {
    let payload = JobPayload::Kernel { name: "noop".to_owned(), params: Vec::new(), timeout_ms: 0 };
    JobSpec::new("noop", payload, task_count)
}

fn to_micros(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e6
}

/// Returns the resident memory of this process.
fn resident_bytes() -> u64 {
    let text = fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages: u64 = text.split(' ').nth(1).and_then(|pages| pages.parse().ok()).unwrap_or_default();
    pages * rustix::param::page_size() as u64
}

/// Renders a log-log SVG plot of the mean time per event against the worker count, with one line per task count.
fn render_plot(costs: &[BatchCost]) -> String {
    const COLORS: [&str; 3] = ["#888888", "#c0672b", "#2b6cc0"];
    let to_plot_x = |worker_count: u32| 70.0 + (f64::from(worker_count).log10() - 1.0) * 150.0;
    let to_plot_y = |micros: f64| 220.0 - (micros.max(0.1).log10() + 1.0) * 60.0;
    let mut svg = String::from(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 640 270\" font-family=\"sans-serif\" font-size=\"12\">\n\
         <rect width=\"640\" height=\"270\" fill=\"white\"/>\n",
    );
    for (value, label) in [(0.1, "0.1 µs"), (1.0, "1 µs"), (10.0, "10 µs"), (100.0, "100 µs")] {
        let grid_y = to_plot_y(value);
        let _ = writeln!(svg, "<line x1=\"70\" x2=\"520\" y1=\"{grid_y}\" y2=\"{grid_y}\" stroke=\"#dddddd\"/>");
        let _ = writeln!(svg, "<text x=\"62\" y=\"{}\" text-anchor=\"end\">{label}</text>", grid_y + 4.0);
    }
    for worker_count in WORKER_COUNTS {
        let _ = writeln!(
            svg,
            "<text x=\"{}\" y=\"240\" text-anchor=\"middle\">{worker_count}</text>",
            to_plot_x(worker_count)
        );
    }
    svg +=
        "<text x=\"295\" y=\"260\" text-anchor=\"middle\">mean manager time per event, by number of workers</text>\n";
    for (&task_count, color) in TASK_COUNTS.iter().zip(COLORS) {
        let series: Vec<&BatchCost> = costs.iter().filter(|cost| cost.task_count == task_count).collect();
        let points: String = series.iter().fold(String::new(), |mut points, cost| {
            let _ = write!(
                points,
                "{:.1},{:.1} ",
                to_plot_x(cost.worker_count),
                to_plot_y(to_micros(cost.mean_event_time))
            );
            points
        });
        let _ = writeln!(
            svg,
            "<polyline points=\"{}\" fill=\"none\" stroke=\"{color}\" stroke-width=\"2\"/>",
            points.trim()
        );
        let legend_row = TASK_COUNTS.iter().position(|other| *other == task_count).unwrap_or_default() as f64;
        let _ = writeln!(
            svg,
            "<text x=\"530\" y=\"{}\" fill=\"{color}\">{task_count} tasks</text>",
            80.0 + legend_row * 18.0
        );
    }
    svg + "</svg>\n"
}
