//! Runs a batch in a background process, for `--detach`.
//!
//! The foreground process re-executes itself in a new session. That background process runs the batch and redirects its
//! stdout and stderr to two files in the batch directory, which `titan attach` replays. The foreground process waits
//! until the batch no longer needs the terminal. Until then, a signal stops both processes.
//!
//! Alternatively, a batch is *handed over* to its hosts, which then manage it without the local machine. To show such a
//! batch, a `titan attach` process (the *viewer*) starts a background *download* process. The download fetches the
//! batch's results and fills the same two files.

use std::ffi::{OsStr, OsString};
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, getpid, kill_process};
use titan_config::Error;
use titan_control::client::ReplicaPlacement;
use titan_lifecycle::output_files::{DIRECT_DELIVERY_MARKER, STDERR_FILE, STDOUT_FILE, mark_direct_delivery};
use titan_proto::capture::CaptureChannel;
use titan_spec::hosts::HostSelectionEnv;
use titan_store::detached::DetachRecord;
use titan_store::host_status::HostStatus;
use titan_store::progress::{BatchProgress, WorkerProgress};
use titan_store::saved_pipe::SavedPipe;
use titan_store::shutdown::{self, ShutdownReason};
use titan_store::{BatchStore, StoredBatch};

use crate::exit::{self, CliError};
use crate::options::CommonOptions;
use crate::signals::SignalListener;
use crate::stdio;

/// First argument of a background process.
const BACKGROUND_ARG: &str = "in-background";
/// Name of the symlink that [`save_exit_code`] creates in the batch directory.
const EXIT_CODE_FILE: &str = "exit-code";
/// Interval between checks of whether the batch has started or the background process has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Delay before the user is notified that the batch cannot detach until all piped values have been read.
const INCOMPLETE_INPUT_NOTICE_DELAY: Duration = Duration::from_secs(2);

/// Maximum number of bytes by which a download may get ahead of its viewer.
const MAX_UNVIEWED_BYTES: u64 = 16 << 20;

/// Number of bytes of this process's stdout and stderr, in that order, that its viewer has printed. Both are `u64::MAX`
/// if there is no viewer.
static VIEWED_BYTES: [AtomicU64; 2] = [const { AtomicU64::new(u64::MAX) }; 2];
/// Placement of the manager replicas. Set only if the batch is handed over to its hosts.
static HANDOVER_PLACEMENT: OnceLock<ReplicaPlacement> = OnceLock::new();

/// Decides whether a detached batch is handed over to its hosts, and if so, records the replica placement.
///
/// Returns `false` if the batch must be managed by a local background process instead.
pub(crate) fn try_plan_handover(options: &CommonOptions) -> bool {
    let placement = options.detach.managers.clone().unwrap_or(ReplicaPlacement::Default);
    let selection = HostSelectionEnv::from_process().and_then(|env| options.hosts.to_request().resolve(&env));
    // An invalid host selection is reported later, when the batch is created.
    let can_hand_over = selection.is_ok_and(|selection| {
        // A pool is a group of Slurm nodes or Kubernetes pods that are allocated on demand. Without a login node, only
        // the local machine can allocate them.
        let needs_local_allocator =
            selection.cluster.hosts.iter().any(|host| host.pool().is_some() && host.login_node().is_none());
        // `--managers local` means this machine, unless a host has that name.
        let is_placement_named_local = matches!(&placement, ReplicaPlacement::Hosts(names) if names == &["local"]);
        let is_managed_locally = selection.cluster.is_local()
            || (is_placement_named_local && selection.cluster.find_host("local").is_none());
        !is_managed_locally && !needs_local_allocator
    });
    can_hand_over && HANDOVER_PLACEMENT.set(placement).is_ok()
}

/// Returns the placement of the manager replicas, or `None` if the batch is not handed over to its hosts.
pub(crate) fn handover_placement() -> Option<&'static ReplicaPlacement> {
    HANDOVER_PLACEMENT.get()
}

/// Returns `true` if the batch runs or has run in the background, either locally or on its hosts.
pub(crate) fn is_detached(batch: &StoredBatch) -> bool {
    batch.path.join(STDOUT_FILE).exists() || DetachRecord::read(&batch.path).is_some()
}

/// Saves the exit code of a background run that could not record its outcome in the journal. Any previously saved code
/// is removed, even if `code` is `None`.
///
/// The code is stored as the target of a symlink, which works even if the disk is full.
pub(crate) fn save_exit_code(batch_path: &Path, code: Option<u8>) {
    let _ = std::fs::remove_file(batch_path.join(EXIT_CODE_FILE));
    if let Some(code) = code
        && is_background_process()
    {
        let _ = std::os::unix::fs::symlink(code.to_string(), batch_path.join(EXIT_CODE_FILE));
    }
}

pub(crate) fn saved_exit_code(batch_path: &Path) -> Option<u8> {
    std::fs::read_link(batch_path.join(EXIT_CODE_FILE)).ok()?.to_str()?.parse().ok()
}

/// Starts a background process that downloads a batch's results until the process's stdin is closed.
///
/// `storage_dir` is the value of `--batch-dir`: the directory that contains all batches.
pub(crate) fn spawn_download(batch: &StoredBatch, storage_dir: Option<&Path>) -> io::Result<Child> {
    let mut command = titan_platform::executable::command(std::env::args_os().next().as_deref())?;
    command.args([BACKGROUND_ARG, "attach", batch.id.as_str()]);
    titan_launch::share_logins(&mut command);
    command.args(storage_dir.into_iter().flat_map(|dir| [OsStr::new("--batch-dir"), dir.as_os_str()]));
    command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()
}

/// Reports to a download how many bytes of its stdout and stderr the viewer has printed.
pub(crate) fn report_viewed_bytes(download: &mut Child, viewed_bytes: [u64; 2]) {
    // This fails only if the download has exited.
    let _ = download.stdin.as_mut().map(|stdin| stdin.write_all(viewed_bytes.map(u64::to_le_bytes).as_flattened()));
}

/// Returns `true` if this process is a download that must wait for its viewer before it appends to `file`.
pub(crate) fn is_ahead_of_viewer(channel: CaptureChannel, file: &File) -> bool {
    let limit = VIEWED_BYTES[usize::from(channel == CaptureChannel::Stderr)]
        .load(Ordering::Relaxed)
        .checked_add(MAX_UNVIEWED_BYTES);
    limit.is_some_and(|limit| file.metadata().is_ok_and(|metadata| metadata.len() > limit))
}

/// Spawns a thread that reads the viewer's reports from stdin, and sends SIGTERM to this process when the viewer exits.
pub(crate) fn monitor_viewer() -> io::Result<()> {
    let store_viewed_bytes = |bytes: [u64; 2]| {
        for (viewed, bytes) in VIEWED_BYTES.iter().zip(bytes) {
            viewed.store(bytes, Ordering::Relaxed);
        }
    };
    store_viewed_bytes([0; 2]);
    let read_reports = move || {
        let mut report = [[0; 8]; 2];
        while io::stdin().read_exact(report.as_flattened_mut()).is_ok() {
            store_viewed_bytes(report.map(u64::from_le_bytes));
        }
        store_viewed_bytes([u64::MAX; 2]);
        let _ = kill_process(getpid(), Signal::TERM);
    };
    std::thread::Builder::new().name("stdin".to_owned()).spawn(read_reports).map(drop)
}

/// Returns `true` if this process was started as a background process.
pub(crate) fn is_background_process() -> bool {
    std::env::args_os().nth(1).is_some_and(|arg| arg == BACKGROUND_ARG)
}

/// Returns the program name and the user's arguments, without [`BACKGROUND_ARG`].
pub(crate) fn user_args() -> impl Iterator<Item = OsString> {
    let mut args = std::env::args_os();
    let program = args.next();
    program.into_iter().chain(args.skip(usize::from(is_background_process())))
}

/// Runs the current command in a background process, and waits until the batch no longer needs the terminal.
pub(crate) fn start(is_quiet: bool) -> Result<u8, CliError> {
    titan_engine::runtime::block_on(async {
        // Install the handlers before spawning. Otherwise, a signal would kill this process and leave the child
        // running.
        let signals = SignalListener::install()?;
        let (child, stdout) = spawn_background_process().map_err(|error| background_error(&error))?;
        match (BackgroundProcess { signals, child }).wait_for_startup(stdout).await? {
            StartupOutcome::Exited(code) => Ok(code),
            StartupOutcome::Started(batch) => {
                stdio::print(format!("{}\n", batch.id))?;
                if !is_quiet {
                    stdio::print_stderr(&format_next_steps(&batch));
                }
                Ok(exit::SUCCESS)
            }
        }
    })
}

/// Formats the message that lists the commands to follow or cancel a background batch.
fn format_next_steps(batch: &StoredBatch) -> String {
    let attach = batch.command("attach");
    let status = batch.command("status");
    let cancel = batch.command("cancel");
    match titan_store::lock::batch_holder(&batch.path) {
        None => format!("titan: batch {} has already finished; get its output and exit code with: {attach}", batch.id),
        Some(_) => format!(
            "titan: batch {} is running in the background; the local machine must stay on\n  \
             show output:    {attach}\n  show progress:  {status}\n  cancel:         {cancel}",
            batch.id,
        ),
    }
}

enum StartupOutcome {
    /// The batch no longer needs the terminal. It may already have finished.
    Started(StoredBatch),
    /// The background process has exited with this code, and has already reported the reason.
    Exited(u8),
}

/// The foreground process's handle to the background process.
struct BackgroundProcess {
    /// Signals received by the foreground process, which are forwarded to the child.
    signals: SignalListener,
    child: Child,
}

/// A pipe that carries a copy of the background process's messages.
///
/// The saved stderr is not suitable, because it also contains task output, which only `titan attach` should show.
struct MessagePipe(BufReader<ChildStdout>);

impl MessagePipe {
    /// Copies the messages that have arrived so far to stderr.
    fn forward_to_stderr(&mut self) {
        let mut text = Vec::new();
        // The pipe is nonblocking, so this fails once it is empty.
        let _ = self.0.read_to_end(&mut text);
        let _ = io::stderr().write_all(&text);
    }
}

/// Spawns the background process. On its stdout, the child sends the batch's path, a NUL byte, and then its messages.
fn spawn_background_process() -> io::Result<(Child, ChildStdout)> {
    let mut args = user_args();
    let program = args.next().unwrap_or_else(|| "titan".into());
    let (mut command, kill_delay_after_logout) = titan_agent::serve::logout_resistant_command(&program)?;
    if let Some(delay) = kill_delay_after_logout {
        stdio::print_stderr(&format!(
            "titan: this machine kills background processes {} s after you log out; \
             to prevent that, run: loginctl enable-linger",
            delay.as_secs_f32()
        ));
    }
    let mut child = command.arg(BACKGROUND_ARG).args(args).stdout(Stdio::piped()).spawn()?;
    let stdout = child.stdout.take().ok_or_else(|| io::Error::other("the background process has no stdout"))?;
    Ok((child, stdout))
}

impl BackgroundProcess {
    /// Waits until all piped values have been read, and the batch has a host that is healthy or is queued for an
    /// allocation. Forwards messages and signals in the meantime.
    async fn wait_for_startup(&mut self, stdout: ChildStdout) -> Result<StartupOutcome, CliError> {
        let mut read_path_task = tokio::task::spawn_blocking(move || {
            let mut path = Vec::new();
            let mut stdout = BufReader::new(stdout);
            stdout.read_until(0, &mut path)?;
            rustix::io::ioctl_fionbio(stdout.get_ref(), true)?;
            Ok((path, MessagePipe(stdout)))
        });
        let (mut path, mut messages) = loop {
            tokio::select! {
                result = &mut read_path_task => {
                    break result.map_err(io::Error::other).flatten().map_err(|error| background_error(&error))?;
                }
                reason = self.signals.next() => self.forward_signal(reason),
            }
        };
        // Without the NUL byte, the child has closed its stdout before sending the batch's path.
        if path.pop() != Some(0) {
            return self.wait_for_exit(messages).await;
        }
        let path = PathBuf::from(OsString::from_vec(path));
        let started = Instant::now();
        let mut reported_incomplete_input = false;
        let batch_id = path.file_name().unwrap_or_default().to_string_lossy();
        // A batch that fails to start removes its directory.
        let Ok(batch) = BatchStore::new(path.parent().unwrap_or(&path)).resolve(&batch_id) else {
            return self.wait_for_exit(messages).await;
        };
        loop {
            let exit_status = self.child.try_wait().map_err(|error| background_error(&error))?;
            messages.forward_to_stderr();
            match exit_status.map(shell_exit_code) {
                // A short batch may have finished already. `titan attach` reports its exit code.
                Some(exit::SUCCESS | exit::TASKS_FAILED) => return Ok(StartupOutcome::Started(batch)),
                Some(code) => return Ok(StartupOutcome::Exited(code)),
                None => {}
            }
            let is_healthy_or_queued = |worker: &WorkerProgress| {
                matches!(
                    worker.state,
                    HostStatus::Healthy | HostStatus::Draining | HostStatus::Drained | HostStatus::Queued
                )
            };
            let has_usable_host =
                BatchProgress::read(&path).is_some_and(|progress| progress.workers.iter().any(is_healthy_or_queued));
            if has_usable_host && !SavedPipe::is_incomplete(&path) {
                return Ok(StartupOutcome::Started(batch));
            }
            if has_usable_host && started.elapsed() > INCOMPLETE_INPUT_NOTICE_DELAY && !reported_incomplete_input {
                reported_incomplete_input = true;
                stdio::print_stderr(
                    "titan: the batch is running and will move to the background once Titan has read all values",
                );
            }
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                reason = self.signals.next() => self.forward_signal(reason),
            }
        }
    }

    /// Forwards a signal to the background process, which handles it as a foreground run would.
    fn forward_signal(&self, reason: ShutdownReason) {
        if let Some(signal) = reason.signal() {
            let _ = kill_process(Pid::from_child(&self.child), signal);
        }
    }

    async fn wait_for_exit(&mut self, mut messages: MessagePipe) -> Result<StartupOutcome, CliError> {
        loop {
            let exit_status = self.child.try_wait().map_err(|error| background_error(&error))?;
            messages.forward_to_stderr();
            match exit_status {
                Some(status) => return Ok(StartupOutcome::Exited(shell_exit_code(status))),
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }
}

/// In a background process, starts a new session and redirects stdout and stderr to files in the batch directory.
///
/// In a foreground process, only marks any such files from an earlier run as incomplete, because they will lack this
/// run's output.
///
/// `has_printed` is `true` if an earlier run of the batch has printed task output.
pub(crate) fn detach_from_terminal(batch_path: &Path, has_printed: bool) -> Result<(), Error> {
    let detach = || -> io::Result<()> {
        if !is_background_process() {
            return mark_direct_delivery(batch_path);
        }
        // A process that recovers a batch runs it twice.
        static HAS_DETACHED: AtomicBool = AtomicBool::new(false);
        if HAS_DETACHED.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        // If an earlier run printed output without saving it, mark the saved output as incomplete.
        if has_printed && !batch_path.join(STDOUT_FILE).exists() {
            fs_err::File::create(batch_path.join(DIRECT_DELIVERY_MARKER))?;
        }
        // Remove the progress of an earlier run, which the foreground process would mistake for this run's.
        BatchProgress::remove(batch_path);
        let open =
            |file_name| OpenOptions::new().append(true).create(true).mode(0o600).open(batch_path.join(file_name));
        let stdout_file = open(STDOUT_FILE)?;
        let stderr_file = open(STDERR_FILE)?;
        shutdown::expect_forwarded_signals();
        // This fails only if the process is already a session leader, which is fine.
        let _ = rustix::process::setsid();
        if io::stdin().is_terminal() {
            rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
        }
        let mut parent_pipe = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        parent_pipe.write_all(&[batch_path.as_os_str().as_bytes(), b"\0"].concat())?;
        stdio::redirect_stderr(stderr_file, parent_pipe)?;
        Ok(rustix::stdio::dup2_stdout(stdout_file)?)
    };
    detach().map_err(|error| background_error(&error))
}

/// Converts an exit status to the code that a shell would report: 128 plus the signal number for a killed process.
pub(crate) fn shell_exit_code(status: ExitStatus) -> u8 {
    let code = status.code().unwrap_or_else(|| i32::from(exit::SIGNAL_BASE) + status.signal().unwrap_or_default());
    u8::try_from(code).unwrap_or(exit::BUG)
}

fn background_error(error: &io::Error) -> Error {
    Error::local(format!("cannot run titan in the background: {error}"))
}
