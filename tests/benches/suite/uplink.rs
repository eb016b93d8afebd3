//! Transfers over the one slow link between a laptop and hosts that are fast to each other. [`check_limits`] counts the
//! bytes of all [`CASES`], and [`compare_with_peers`] times some of them against other tools, at each round-trip time.
//!
//! A detached case runs `--detach` and then `titan attach`. The hosts already have the executables.

use std::cell::Cell;
use std::fmt::Write as _;
use std::io::{Seek, Write as _};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use std::{fs, io, panic};

use rustix::process::{Pid, Signal, kill_process_group};
use titan_random::SeededRng;
use titan_tests::program::titan_path;
use titan_tests::test_env::{ProcessOutput, TestProcess};
use titan_tests::testbed::{LinkTraffic, TestHost, Testbed, poll_until, wait_until};

use crate::distance::WIRE_PATH;
use crate::script::Shell;
use crate::suite::{Cost, Quantity, Suite, TIME, TRAFFIC};

pub(crate) const MB: usize = 1_000_000;
const CSV_BYTES: usize = 40 * MB;
const SHORT_CSV_BYTES: usize = 8 * MB;
/// The size of the incompressible file that is edited, or whose transfer is cut.
const RANDOM_BYTES: usize = 20 * MB;
const EDIT_BYTES: usize = 1_000;
const SMALL_FILE_COUNT: usize = 40;
const SMALL_FILE_BYTES: usize = 50_000;
/// The size of the incompressible input that all hosts need.
const SHARED_BYTES: usize = 4 * MB;
const CHAIN_COUNT: usize = 8;
/// The size of each of a chain's two intermediate files.
const INTERMEDIATE_BYTES: usize = 5 * MB;
/// Detects a hang. It is long enough for every case at 1 Mbit/s.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(1_800);

/// Prints the checksum of the input `data`.
const UPLOAD_ARGS: [&str; 6] = ["map", "-i", "{}", "cksum", ":::", "data"];
/// Returns the file `~/data` of a host as the output `copy`.
const DOWNLOAD_ARGS: [&str; 7] = ["map", "-o", "{}", "-s", "cat ~/data > {}", ":::", "copy"];
/// Prints that file instead.
const PRINT_ARGS: [&str; 5] = ["map", "-s", "cat ~/{}", ":::", "data"];

/// Runs a case, verifies its results and returns its limit.
type Case = fn(&mut Run) -> Limit;

const CASES: [(&str, Case); 24] = [
    ("csv-input", csv_input),
    ("csv-output", csv_output),
    ("csv-stdout", csv_stdout),
    ("csv-short-output", |run| short_csv(run, &DOWNLOAD_ARGS)),
    ("csv-short-stdout", |run| short_csv(run, &PRINT_ARGS)),
    ("csv-chunks", csv_chunks),
    ("csv-pipe", csv_pipe),
    ("edit-append", |run| edited_input(run, RANDOM_BYTES, 0)),
    ("edit-overwrite", |run| edited_input(run, RANDOM_BYTES / 3, EDIT_BYTES)),
    ("edit-insert", |run| edited_input(run, RANDOM_BYTES / 3, 0)),
    ("unchanged", unchanged_input),
    ("small-files", small_files),
    ("shared-input", shared_input),
    ("chains", chains),
    ("temporary", temporary_outputs),
    ("rerun", unchanged_rerun),
    ("slow-output", slow_output),
    ("first-task", first_task),
    ("mandelbrot", mandelbrot),
    ("cut-upload-connection", |run| cut_upload(run, Interruption::Connection)),
    ("cut-upload-ctrl-c", |run| cut_upload(run, Interruption::CtrlC)),
    ("cut-download-connection", |run| cut_download(run, Interruption::Connection)),
    ("cut-download-ctrl-c", |run| cut_download(run, Interruption::CtrlC)),
    ("cut-download-early", |run| cut_download(run, Interruption::EarlyCtrlC)),
];

/// A case, and a script that does the same work with another tool, on the files that the case has left.
struct Comparison {
    case_name: &'static str,
    mode: Mode,
    title: &'static str,
    peer_name: &'static str,
    peer_script: &'static str,
    quantities: &'static [Quantity],
}

const SHARED_INPUT: Comparison = Comparison {
    case_name: "shared-input",
    mode: Mode::Attached,
    title: "A 4 MB input for four hosts",
    peer_name: "`parallel --basefile`",
    peer_script: "parallel -S alpha,beta,gamma,delta --basefile data --nonall cksum data",
    quantities: &[TIME],
};

const COMPARISONS: [Comparison; 6] = [
    Comparison {
        case_name: "small-files",
        mode: Mode::Attached,
        title: "40 files of 50 kB to two hosts and back",
        peer_name: "`parallel --trc`",
        peer_script: "parallel -j2 -S alpha,beta --trc {}.out 'sort {} > {}.out' ::: *.csv",
        quantities: &[TIME],
    },
    SHARED_INPUT,
    Comparison { mode: Mode::Detached, title: "The same with `--detach`", ..SHARED_INPUT },
    Comparison {
        case_name: "csv-input",
        mode: Mode::Attached,
        title: "40 MB of CSV as an input",
        peer_name: "`rsync -z`",
        peer_script: "rsync -z data alpha: && ssh alpha cksum data",
        quantities: &[TIME, TRAFFIC],
    },
    Comparison {
        case_name: "csv-output",
        mode: Mode::Attached,
        title: "40 MB of CSV as an output",
        peer_name: "`rsync -z`",
        peer_script: "rm copy; ssh alpha 'cat data > copy' && rsync -z alpha:copy .",
        quantities: &[TIME],
    },
    Comparison {
        case_name: "edit-insert",
        mode: Mode::Attached,
        title: "1 kB inserted into an input of 20 MB",
        peer_name: "`rsync -z`",
        peer_script: "rsync -z data alpha: && ssh alpha cksum data",
        quantities: &[TIME, TRAFFIC],
    },
];

/// Lets other tools log in only once to each host, as Titan does.
const SHARED_CONNECTIONS: &str = "Host *\n    ControlMaster auto\n    ControlPath ~/.ssh/%h\n    ControlPersist 60\n";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Attached,
    Detached,
}

#[derive(Clone, Copy)]
enum Direction {
    Up,
    Down,
    Both,
}

impl Direction {
    fn bytes(self, traffic: LinkTraffic) -> usize {
        (match self {
            Self::Up => traffic.sent_bytes,
            Self::Down => traffic.received_bytes,
            Self::Both => traffic.sent_bytes + traffic.received_bytes,
        }) as usize
    }
}

/// The maximum number of bytes in a direction.
struct Limit(Direction, usize);

#[derive(Clone, Copy)]
enum Interruption {
    /// The hosts' ssh sessions are killed. Titan must continue by itself.
    Connection,
    /// The user presses Ctrl-C, and then runs the command that continues the batch.
    CtrlC,
    /// The same at 30% of the transfer, when the agent has not even read the rest of the file.
    EarlyCtrlC,
}

pub(crate) fn check_limits(suite: &mut Suite<'_>) -> io::Result<()> {
    for &round_trip_ms in &suite.options.round_trips_ms {
        check_limits_at(suite, round_trip_ms);
    }
    Ok(())
}

fn check_limits_at(suite: &mut Suite<'_>, round_trip_ms: u64) {
    let mbit_per_second = suite.options.mbit_per_second;
    for (case_name, case) in CASES {
        for (mode_name, mode) in [("attached", Mode::Attached), ("detached", Mode::Detached)] {
            if !suite.selects(case_name) && !suite.selects(mode_name) {
                continue;
            }
            let name = format!("{case_name}, {mode_name}, {round_trip_ms} ms");
            let measure = || {
                let mut run = Run::new(mode, mbit_per_second, round_trip_ms);
                let Limit(direction, limit_bytes) = case(&mut run);
                (direction, direction.bytes(run.final_traffic.unwrap_or_else(|| run.traffic())), limit_bytes)
            };
            // A failed case has printed its reason, and must not hide the results of the others.
            let Ok((direction, bytes, limit_bytes)) = panic::catch_unwind(measure) else {
                suite.add_failure(&name);
                continue;
            };
            let counted = match direction {
                Direction::Up => "sent",
                Direction::Down => "received",
                Direction::Both => "in total",
            };
            suite.add_limited(&format!("{name}, {counted}"), "MB", &[to_megabytes(bytes)], to_megabytes(limit_bytes));
        }
    }
}

pub(crate) fn compare_with_peers(suite: &mut Suite<'_>) -> io::Result<()> {
    for &round_trip_ms in &suite.options.round_trips_ms {
        compare_with_peers_at(suite, round_trip_ms)?;
    }
    Ok(())
}

fn compare_with_peers_at(suite: &mut Suite<'_>, round_trip_ms: u64) -> io::Result<()> {
    for Comparison { case_name, mode, title, peer_name, peer_script, quantities } in COMPARISONS {
        if !suite.selects(case_name) {
            continue;
        }
        let (_, case) = CASES.into_iter().find(|(name, _)| *name == case_name).expect("the case exists");
        let runs = suite.repeat(|| {
            let mut run = Run::new(mode, suite.options.mbit_per_second, round_trip_ms);
            case(&mut run);
            let seconds = (run.batch_end.get() - run.start.0).as_secs_f64();
            let titan_cost = Cost { seconds, link_megabytes: run.total_megabytes(), ..Cost::default() };
            run.testbed.client().prepend_ssh_config(SHARED_CONNECTIONS);
            let peer_cost = run.testbed.run_script(peer_script)?;
            Ok((titan_cost, Cost { link_megabytes: run.total_megabytes() - titan_cost.link_megabytes, ..peer_cost }))
        })?;
        suite.add_costs(&format!("{round_trip_ms} ms: {title}"), peer_name, quantities, &runs);
    }
    Ok(())
}

fn to_megabytes(bytes: usize) -> f64 {
    bytes as f64 / MB as f64
}

/// One case in one mode.
struct Run {
    testbed: Testbed,
    mode: Mode,
    /// Number of the testbed's hosts that batches use.
    host_count: usize,
    kbit_per_second: u32,
    round_trip: Duration,
    /// The time and the traffic at the start of the measurement.
    start: (Instant, LinkTraffic),
    /// The measured traffic, if the measurement has ended before the case.
    final_traffic: Option<LinkTraffic>,
    /// When the latest batch ended, which is before the case verifies its results.
    batch_end: Cell<Instant>,
}

impl Run {
    fn new(mode: Mode, mbit_per_second: f64, round_trip_ms: u64) -> Self {
        let testbed = Testbed::new(4);
        let start = (Instant::now(), testbed.client().traffic());
        // One host makes the bytes of an attached batch independent of placement. A detached batch has three replicas.
        let host_count = if mode == Mode::Attached { 1 } else { 3 };
        let kbit_per_second = (mbit_per_second * 1e3) as u32;
        let round_trip = Duration::from_millis(round_trip_ms);
        Self {
            testbed,
            mode,
            host_count,
            kbit_per_second,
            round_trip,
            start,
            final_traffic: None,
            batch_end: Cell::new(start.0),
        }
    }

    /// Installs the executables on the hosts, then limits the link and starts counting.
    fn start_measuring(&mut self) {
        self.run_batch(&["map", "--each-host", "true"]);
        self.testbed.client().limit_bandwidth(self.kbit_per_second);
        self.testbed.client().add_latency(self.round_trip, WIRE_PATH);
        self.start = (Instant::now(), self.testbed.client().traffic());
    }

    fn traffic(&self) -> LinkTraffic {
        let (now, start) = (self.testbed.client().traffic(), self.start.1);
        LinkTraffic {
            sent_bytes: now.sent_bytes - start.sent_bytes,
            received_bytes: now.received_bytes - start.received_bytes,
        }
    }

    fn total_megabytes(&self) -> f64 {
        to_megabytes(Direction::Both.bytes(self.traffic()))
    }

    fn hosts(&self) -> &[TestHost] {
        &self.testbed.hosts()[..self.host_count]
    }

    fn titan(&self, args: &[&str]) -> Command {
        let mut command = self.testbed.shell_command(&titan_path().to_string_lossy());
        // A terminal sends Ctrl-C to the whole process group.
        command.args(args).stdin(Stdio::null()).process_group(0);
        command
    }

    /// Returns the command that starts the batch `args` on the hosts.
    fn start_command(&self, args: &[&str]) -> Command {
        let host_names: Vec<&str> = self.hosts().iter().map(TestHost::name).collect();
        let mut command = self.titan(&[args[0], "-j2", "--hosts", &host_names.join(",")]);
        command.args((self.mode == Mode::Detached).then_some("--detach")).args(&args[1..]);
        command
    }

    /// Runs a batch to its end, and returns the stdout of its tasks.
    fn run_batch(&self, args: &[&str]) -> Vec<u8> {
        self.finish_batch(run_checked(self.start_command(args)))
    }

    /// Returns the stdout of a batch's tasks, given that of the command that started it.
    fn finish_batch(&self, stdout: Vec<u8>) -> Vec<u8> {
        let stdout = match self.mode {
            Mode::Attached => stdout,
            Mode::Detached => run_checked(self.titan(&["attach"])),
        };
        self.batch_end.set(Instant::now());
        stdout
    }

    /// Runs `command`, and interrupts it when a part of [`RANDOM_BYTES`] has crossed the link. After Ctrl-C, runs
    /// `continuation`. Returns the stdout of both.
    fn run_interrupted(
        &self,
        mut command: Command,
        direction: Direction,
        interruption: Interruption,
        continuation: Command,
    ) -> Vec<u8> {
        let mut process = TestProcess::spawn(&mut command);
        wait_until(COMMAND_TIMEOUT, "most of the file is transferred", || {
            assert!(!process.has_exited(), "titan exited before the interruption: {}", process.stderr());
            let percent = if let Interruption::EarlyCtrlC = interruption { 30 } else { 90 };
            direction.bytes(self.traffic()) >= RANDOM_BYTES / 100 * percent
        });
        match interruption {
            Interruption::Connection => {
                // The hosts are independent, and the transfer would finish while they are handled in turn.
                std::thread::scope(|scope| {
                    for host in self.hosts() {
                        scope.spawn(|| host.kill_ssh_sessions());
                    }
                });
                wait(process).assert_exit_code(0).stdout
            }
            Interruption::CtrlC | Interruption::EarlyCtrlC => {
                let group = Pid::from_raw(process.pid() as i32).expect("a child has a pid");
                kill_process_group(group, Signal::INT).expect("titan is running");
                let output = wait(process);
                // Titan may complete the transfer before it stops.
                if output.exit_code == 0 { output.stdout } else { [output.stdout, run_checked(continuation)].concat() }
            }
        }
    }

    fn write(&self, name: &str, content: &[u8]) {
        fs::write(self.testbed.client().work_dir().join(name), content).expect("the testbed directory is writable");
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.testbed.client().work_dir().join(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
    }

    /// Writes `~/data` on the hosts.
    fn write_on_hosts(&self, content: &[u8]) {
        for host in self.hosts() {
            fs::write(host.home_source().join("data"), content).expect("the testbed directory is writable");
        }
    }

    /// Runs a task with `content` as its input, and checks that the task has read it.
    fn upload(&self, content: &[u8]) {
        self.write("data", content);
        assert_checksum(&self.run_batch(&UPLOAD_ARGS), content);
    }
}

fn wait(mut process: TestProcess) -> ProcessOutput {
    assert!(poll_until(COMMAND_TIMEOUT, || process.has_exited()), "titan hangs: {}", process.stderr());
    process.wait()
}

/// Runs a command that must succeed, and returns its stdout.
fn run_checked(mut command: Command) -> Vec<u8> {
    let output = wait(TestProcess::spawn(&mut command));
    assert_eq!(output.exit_code, 0, "{command:?}: {}", output.stderr);
    output.stdout
}

/// Returns the stdout of a local shell script that reads `input`.
fn filter(script: &str, input: &[u8]) -> Vec<u8> {
    let mut file = tempfile::tempfile().expect("the temporary directory is writable");
    file.write_all(input).and_then(|()| file.rewind()).expect("the temporary directory has space");
    let mut command = Command::new("sh");
    command.args(["-c", script]).stdin(file);
    run_checked(command)
}

/// Checks that `stdout` starts with what `cksum` prints for `content`.
fn assert_checksum(stdout: &[u8], content: &[u8]) {
    let expected = filter("cksum", content);
    assert!(stdout.starts_with(expected.trim_ascii_end()), "wrong checksum: {}", String::from_utf8_lossy(stdout));
}

/// A table of sensor readings, and its size after `gzip -6`.
static CSV: LazyLock<(Vec<u8>, usize)> = LazyLock::new(|| {
    let mut rng = SeededRng::new(1);
    let mut csv = String::new();
    let mut row = 0;
    while csv.len() < CSV_BYTES {
        let time =
            format!("2026-03-{:02}T{:02}:{:02}:{:02}", 1 + row / 86_400, row / 3_600 % 24, row / 60 % 60, row % 60);
        let site = rng.pick(&["amsterdam", "berlin", "lisbon", "madrid", "oslo", "vienna"]);
        let (sensor, reading) = (rng.between(0, 99), rng.between(0, 99_999) as f64 / 100.0);
        let status = rng.pick(&["ok", "ok", "ok", "warning"]);
        writeln!(csv, "{row},{time},{site},sensor-{sensor},{reading},{status}").expect("a string can grow");
        row += 1;
    }
    let gzip_bytes = filter("gzip -6", csv.as_bytes()).len();
    (csv.into_bytes(), gzip_bytes)
});

/// Returns the table, and the limit for its transfer.
fn csv_with_limit() -> (&'static [u8], Limit) {
    (&CSV.0, Limit(Direction::Both, CSV.1 * 3 / 2))
}

fn random_file() -> Vec<u8> {
    SeededRng::new(2).bytes(RANDOM_BYTES)
}

fn csv_input(run: &mut Run) -> Limit {
    let (csv, limit) = csv_with_limit();
    run.start_measuring();
    run.upload(csv);
    limit
}

fn csv_output(run: &mut Run) -> Limit {
    let (csv, limit) = csv_with_limit();
    run.write_on_hosts(csv);
    run.start_measuring();
    run.run_batch(&DOWNLOAD_ARGS);
    assert!(run.read("copy") == csv, "the output differs");
    limit
}

fn csv_stdout(run: &mut Run) -> Limit {
    let (csv, limit) = csv_with_limit();
    run.write_on_hosts(csv);
    run.start_measuring();
    assert!(run.run_batch(&PRINT_ARGS) == csv, "stdout differs");
    limit
}

/// A short transfer is compressed well only if compression starts at once.
fn short_csv(run: &mut Run, args: &[&str]) -> Limit {
    let csv = &CSV.0[..SHORT_CSV_BYTES];
    run.write_on_hosts(csv);
    run.start_measuring();
    let stdout = run.run_batch(args);
    assert!(if stdout.is_empty() { run.read("copy") } else { stdout } == csv, "the result differs");
    Limit(Direction::Down, filter("gzip -6", csv).len() * 3 / 2)
}

fn csv_chunks(run: &mut Run) -> Limit {
    split_csv(run, &["map", "--pipepart", "-a", "data", "--block", "4M", "-k", "cksum"])
}

fn csv_pipe(run: &mut Run) -> Limit {
    split_csv(run, &["map", "--pipe", "-k", "cksum"])
}

/// Runs the batch `args`, which prints the checksum of each chunk of the file `data` or of stdin.
fn split_csv(run: &mut Run, args: &[&str]) -> Limit {
    let (csv, limit) = csv_with_limit();
    run.write("data", csv);
    run.start_measuring();
    let mut command = run.start_command(args);
    command.stdin(fs::File::open(run.testbed.client().work_dir().join("data")).expect("the file was written"));
    let stdout = run.finish_batch(run_checked(command));
    let mut rest = csv;
    for line in String::from_utf8_lossy(&stdout).lines() {
        let chunk_bytes = line.split_once(' ').and_then(|(_, size)| size.parse().ok()).expect("cksum prints a size");
        assert_checksum(line.as_bytes(), rest.split_off(..chunk_bytes).expect("the chunks fit in the file"));
    }
    assert!(rest.is_empty(), "chunks are missing");
    limit
}

/// Uploads an input again after `replaced_bytes` at `offset` were replaced with [`EDIT_BYTES`] new ones.
fn edited_input(run: &mut Run, offset: usize, replaced_bytes: usize) -> Limit {
    let mut content = random_file();
    run.upload(&content);
    // This is the old version for rsync.
    run.write_on_hosts(&content);
    content.splice(offset..offset + replaced_bytes, SeededRng::new(3).bytes(EDIT_BYTES));
    run.start_measuring();
    run.upload(&content);
    Limit(Direction::Both, 3 * MB / 10)
}

/// Counts only the command that uploads. The logins of a later `titan attach` cost the same with and without inputs.
fn unchanged_input(run: &mut Run) -> Limit {
    let content = random_file();
    run.upload(&content);
    run.start_measuring();
    let stdout = run_checked(run.start_command(&UPLOAD_ARGS));
    run.final_traffic = Some(run.traffic());
    assert_checksum(&run.finish_batch(stdout), &content);
    Limit(Direction::Both, MB / 10)
}

fn small_files(run: &mut Run) -> Limit {
    let files: Vec<_> =
        (0..SMALL_FILE_COUNT).map(|index| format!("{index}.csv")).zip(CSV.0.chunks(SMALL_FILE_BYTES)).collect();
    let mut args = vec!["map", "--trc", "{}.out", "-s", "sort {} > {}.out", ":::"];
    for (name, content) in &files {
        run.write(name, content);
        args.push(name);
    }
    run.host_count = run.host_count.max(2);
    run.start_measuring();
    run.run_batch(&args);
    for (name, content) in &files {
        assert!(run.read(&format!("{name}.out")).len() >= content.len(), "the output of {name} is incomplete");
    }
    Limit(Direction::Both, SMALL_FILE_COUNT * SMALL_FILE_BYTES)
}

fn shared_input(run: &mut Run) -> Limit {
    let content = SeededRng::new(2).bytes(SHARED_BYTES);
    run.write("data", &content);
    run.host_count = 4;
    run.start_measuring();
    let stdout = run.run_batch(&["map", "--base", "data", "--each-host", "cksum", "data"]);
    // Each line starts with the host's name.
    for line in String::from_utf8_lossy(&stdout).lines() {
        assert_checksum(line.split_once('\t').unwrap_or_default().1.as_bytes(), &content);
    }
    // The hosts of a detached batch copy the input from each other.
    let upload_count = if run.mode == Mode::Attached { run.host_count } else { 1 };
    Limit(Direction::Up, upload_count * SHARED_BYTES + 3 * MB / 2)
}

fn chains(run: &mut Run) -> Limit {
    const TRANSFORM: &str = "tr a-z A-Z";
    let array = format!("array = {{ n = {{ range = [1, {CHAIN_COUNT}] }} }}");
    let batch_file = format!(
        "[[job]]\nname = 'a'\n{array}\nshell = 'head -c {INTERMEDIATE_BYTES} /dev/urandom > a{{n}}'\noutputs = ['a{{n}}']\n\
         [[job]]\nname = 'b'\n{array}\nshell = '{TRANSFORM} < a{{n}} > b{{n}}'\noutputs = ['b{{n}}']\n\
         inputs = ['a{{n}}']\nafter = [{{ job = 'a', each = true }}]\n\
         [[job]]\nname = 'c'\n{array}\nshell = 'cksum b{{n}} > c{{n}}'\noutputs = ['c{{n}}']\n\
         inputs = ['b{{n}}']\nafter = [{{ job = 'b', each = true }}]\n"
    );
    run.write("chains.toml", batch_file.as_bytes());
    run.host_count = 4;
    run.start_measuring();
    run.run_batch(&["batch", "chains.toml"]);
    for chain in 1..=CHAIN_COUNT {
        let [a, b, c] = ["a", "b", "c"].map(|job| run.read(&format!("{job}{chain}")));
        assert!(a.len() == INTERMEDIATE_BYTES && b == filter(TRANSFORM, &a), "chain {chain} has wrong files");
        assert_checksum(&c, &b);
    }
    Limit(Direction::Up, 20 * MB)
}

/// Only a small result is needed from 40 MB of intermediate files. An attached batch downloads them all the same.
fn temporary_outputs(run: &mut Run) -> Limit {
    let array = format!("array = {{ n = {{ range = [1, {CHAIN_COUNT}] }} }}");
    let batch_file = format!(
        "[[job]]\nname = 'a'\n{array}\nshell = 'head -c {INTERMEDIATE_BYTES} /dev/urandom > a{{n}}'\n\
         outputs = ['a{{n}}']\ntemporary = true\n\
         [[job]]\nname = 'b'\n{array}\nshell = 'wc -c < a{{n}} > b{{n}}'\noutputs = ['b{{n}}']\n\
         inputs = [{{ job = 'a', by = ['n'] }}]\n"
    );
    run.write("temporary.toml", batch_file.as_bytes());
    run.start_measuring();
    run.run_batch(&["batch", "temporary.toml"]);
    for chain in 1..=CHAIN_COUNT {
        assert_eq!(run.read(&format!("b{chain}")).trim_ascii(), INTERMEDIATE_BYTES.to_string().as_bytes());
        assert!(!run.testbed.client().work_dir().join(format!("a{chain}")).exists(), "a{chain} remains");
    }
    match run.mode {
        Mode::Attached => Limit(Direction::Both, CHAIN_COUNT * INTERMEDIATE_BYTES + 5 * MB),
        Mode::Detached => Limit(Direction::Both, 3 * MB),
    }
}

/// The first run is local, so the hosts have none of the files.
fn unchanged_rerun(run: &mut Run) -> Limit {
    let batch_file = "[[job]]\nname = 'a'\ninputs = ['data']\nshell = 'echo a; cp data copy'\noutputs = ['copy']\n\
                      [[job]]\nname = 'b'\ninputs = [{ job = 'a' }]\nshell = 'echo b; cksum copy > sum'\noutputs = ['sum']\n";
    run.write("data", &random_file());
    run.write("rerun.toml", batch_file.as_bytes());
    run_checked(run.titan(&["batch", "--local", "rerun.toml"]));
    run.start_measuring();
    assert!(run.run_batch(&["batch", "--reuse", "rerun.toml"]).is_empty(), "a task has run");
    Limit(Direction::Both, 3 * MB / 2)
}

/// The download of one task's output takes much longer than the other tasks, which must not cause a second attempt.
fn slow_output(run: &mut Run) -> Limit {
    let content = random_file();
    run.host_count = 3;
    run.write_on_hosts(&content);
    run.start_measuring();
    let size = RANDOM_BYTES.to_string();
    run.run_batch(&["map", "-o", "{}", "-s", "head -c {} ~/data > {}", ":::", "1", "2", "3", &size]);
    assert!(run.read(&size) == content, "the output differs");
    Limit(Direction::Down, 22 * MB)
}

/// All hosts need the same input. The count ends when the first task starts, which must not wait for the other uploads.
fn first_task(run: &mut Run) -> Limit {
    run.write("data", &random_file());
    run.host_count = 4;
    run.start_measuring();
    let args = ["map", "--base", "data", "--each-host", "-s", "touch ~/started"];
    let _process = TestProcess::spawn(&mut run.start_command(&args));
    wait_until(COMMAND_TIMEOUT, "a task has started", || {
        run.hosts().iter().any(|host| host.home_source().join("started").exists())
    });
    // On a distant link, TCP takes seconds to use the share that another upload has given up.
    let max_percent = if run.round_trip < Duration::from_millis(100) { 150 } else { 250 };
    Limit(Direction::Up, RANDOM_BYTES / 100 * max_percent)
}

fn mandelbrot(run: &mut Run) -> Limit {
    const RENDER_ARGS: [&str; 7] = ["run", "mandelbrot", "--size", "1920x1080", "--tiles", "4x4", "-o"];
    run_checked(run.titan(&[&RENDER_ARGS[..], &["local.png", "--local"]].concat()));
    run.host_count = 3;
    run.start_measuring();
    let hosts = run.hosts().iter().map(TestHost::name).collect::<Vec<_>>().join(",");
    let mut command = run.titan(&[&RENDER_ARGS[..], &["remote.png", "--hosts", &hosts]].concat());
    command.args((run.mode == Mode::Detached).then_some("--detach"));
    run.finish_batch(run_checked(command));
    let local_image = run.read("local.png");
    assert!(run.read("remote.png") == local_image, "the images differ");
    Limit(Direction::Down, 3 * local_image.len())
}

fn cut_upload(run: &mut Run, interruption: Interruption) -> Limit {
    let content = random_file();
    run.write("data", &content);
    run.start_measuring();
    let continuation = match run.mode {
        Mode::Attached => run.titan(&["resume"]),
        Mode::Detached => run.start_command(&UPLOAD_ARGS),
    };
    let stdout = run.run_interrupted(run.start_command(&UPLOAD_ARGS), Direction::Up, interruption, continuation);
    assert_checksum(&run.finish_batch(stdout), &content);
    Limit(Direction::Up, 22 * MB)
}

fn cut_download(run: &mut Run, interruption: Interruption) -> Limit {
    let content = random_file();
    run.write_on_hosts(&content);
    run.start_measuring();
    let (command, continuation) = match run.mode {
        Mode::Attached => (run.start_command(&DOWNLOAD_ARGS), run.titan(&["resume"])),
        Mode::Detached => {
            run_checked(run.start_command(&DOWNLOAD_ARGS));
            (run.titan(&["attach"]), run.titan(&["attach"]))
        }
    };
    run.run_interrupted(command, Direction::Down, interruption, continuation);
    assert!(run.read("copy") == content, "the output differs");
    Limit(Direction::Down, 22 * MB)
}
