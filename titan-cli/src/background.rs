//! Runs titan without the terminal that it was typed in: `--detach`. Titan starts itself once more, in a session of its own. That titan
//! runs the batch, and writes what it would have shown into two files of the batch, which `titan attach` reads. The first titan stays until
//! the batch can do without the terminal; until then a signal ends both, as it ends any titan.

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
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, getpid, kill_process};
use titan_config::Error;
use titan_control::client::Placement;
use titan_engine::tally::HostState;
use titan_lifecycle::output_files::{ELSEWHERE, PRINTED, SAID, mark_direct_delivery};
use titan_proto::capture::Channel;
use titan_spec::hosts::Environment;
use titan_store::detached::Detached;
use titan_store::ending::Ending;
use titan_store::intake::Intake;
use titan_store::live::{Live, LiveWorker};
use titan_store::{Store, Stored};

use crate::exit::{self, Failure};
use crate::options::{CommonOptions, Managers};
use crate::signals::Signals;
use crate::tell;

/// First word of the command line of a titan that runs in the background.
const WORD: &str = "in-background";
/// See [`save_exit_code`].
const EXIT_CODE: &str = "exit-code";
/// Time between two looks whether the batch has begun.
const LOOK_SPAN: Duration = Duration::from_millis(50);
/// Time after which the user is told that titan waits for the end of a pipe.
const PATIENCE: Duration = Duration::from_secs(2);

/// Maximum output that a download saves before its viewer has printed it.
const MAX_UNVIEWED_BYTES: u64 = 16 << 20;

/// How much of this process's stdout and stderr its viewer has printed, or `u64::MAX` if there is none to wait for.
static VIEWED_BYTES: [AtomicU64; 2] = [const { AtomicU64::new(u64::MAX) }; 2];
/// Choice of the hosts that a batch is handed over to.
static HANDED_TO: OnceLock<Placement> = OnceLock::new();

/// Decides whether a batch that is to go on without this terminal is handed over to its hosts. Otherwise this machine runs it.
pub(crate) fn hands_over(options: &CommonOptions) -> bool {
    let placement = match &options.detach.managers {
        Some(Managers::Here) => return false,
        Some(Managers::Hosts(placement)) => placement.clone(),
        None => Placement::Default,
    };
    let place = Environment::of_process().and_then(|surroundings| options.place.request().resolve(&surroundings));
    // What is wrong with the place is told where the batch is made.
    // A pool without a login node needs this machine, which requests its hosts.
    let is_elsewhere = place.is_ok_and(|place| {
        let has_lent = place.cluster.hosts.iter().any(|host| host.pool().is_some() && host.login_node().is_none());
        // `--managers local` means this machine, unless a host has that name.
        let names_local = matches!(&placement, Placement::Hosts(names) if names == &["local"]);
        let is_local = place.cluster.is_local() || (names_local && place.cluster.find_host("local").is_none());
        !is_local && !has_lent
    });
    is_elsewhere && HANDED_TO.set(placement).is_ok()
}

/// Returns the choice of the hosts that this titan's batch is handed over to. None: it isn't.
pub(crate) fn handed_to() -> Option<&'static Placement> {
    HANDED_TO.get()
}

/// True if a titan in the background has shown something of that batch.
pub(crate) fn was_shown(batch: &Path) -> bool {
    batch.join(SAID).exists()
}

/// True if a batch goes on, or went on, without the terminal that it was begun in.
pub(crate) fn is_detached(batch: &Stored) -> bool {
    batch.path.join(PRINTED).exists() || Detached::of(&batch.path).is_some()
}

/// Saves or clears the exit code of a run that could not log its end. It is a symlink's target, which needs no disk space.
pub(crate) fn save_exit_code(batch: &Path, code: Option<u8>) {
    let _ = std::fs::remove_file(batch.join(EXIT_CODE));
    if let Some(code) = code.filter(|_| is_here()) {
        let _ = std::os::unix::fs::symlink(code.to_string(), batch.join(EXIT_CODE));
    }
}

pub(crate) fn saved_exit_code(batch: &Path) -> Option<u8> {
    std::fs::read_link(batch.join(EXIT_CODE)).ok()?.to_str()?.parse().ok()
}

/// Starts a background process that downloads a batch's results until its stdin is closed.
pub(crate) fn fetch(batch: &Stored, batch_dir: Option<&Path>) -> io::Result<Child> {
    let mut command = titan_platform::executable::command(std::env::args_os().next().as_deref())?;
    command.args([WORD, "attach", batch.id.as_str()]);
    titan_launch::share_logins(&mut command);
    command.args(batch_dir.into_iter().flat_map(|folder| [OsStr::new("--batch-dir"), folder.as_os_str()]));
    command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn()
}

/// Tells a download how much of its stdout and stderr has been printed.
pub(crate) fn report_viewed(download: &mut Child, bytes: [u64; 2]) {
    // This fails only if the download has exited.
    let _ = download.stdin.as_mut().map(|stdin| stdin.write_all(bytes.map(u64::to_le_bytes).as_flattened()));
}

/// Returns true if this process is a download that must wait for its viewer before it writes to this file.
pub(crate) fn is_ahead_of_viewer(channel: Channel, file: &File) -> bool {
    let limit =
        VIEWED_BYTES[usize::from(channel == Channel::Stderr)].load(Ordering::Relaxed).checked_add(MAX_UNVIEWED_BYTES);
    limit.is_some_and(|limit| file.metadata().is_ok_and(|data| data.len() > limit))
}

/// Reads the viewer's reports from stdin, and stops this process as a signal would when the viewer exits.
pub(crate) fn follow_viewer() -> io::Result<()> {
    let set = |bytes: [u64; 2]| {
        VIEWED_BYTES.iter().zip(bytes).for_each(|(viewed, bytes)| viewed.store(bytes, Ordering::Relaxed));
    };
    set([0; 2]);
    let end = move || {
        let mut report = [[0; 8]; 2];
        while io::stdin().read_exact(report.as_flattened_mut()).is_ok() {
            set(report.map(u64::from_le_bytes));
        }
        set([u64::MAX; 2]);
        let _ = kill_process(getpid(), Signal::TERM);
    };
    std::thread::Builder::new().name("stdin".to_owned()).spawn(end).map(drop)
}

/// True if this titan runs in the background.
pub(crate) fn is_here() -> bool {
    std::env::args_os().nth(1).is_some_and(|word| word == WORD)
}

/// Returns the words that were typed, with the program's name.
pub(crate) fn words() -> impl Iterator<Item = OsString> {
    let mut words = std::env::args_os();
    let name = words.next();
    name.into_iter().chain(words.skip(usize::from(is_here())))
}

/// Starts this command in the background, and waits until the batch can do without this terminal.
pub(crate) fn start(is_quiet: bool) -> Result<u8, Failure> {
    titan_engine::runtime::block_on(async {
        // Before anything is started: a signal that nobody hears would end this titan alone.
        let signals = Signals::listen()?;
        let (titan, stdout) = spawn().map_err(|error| cannot(&error))?;
        match (Front { signals, titan }).begun(stdout).await? {
            Begun::Ended(code) => Ok(code),
            Begun::GoesOn(batch) => {
                tell::print(format!("{}\n", batch.id))?;
                if !is_quiet {
                    tell::to_stderr(&ways_to(&batch));
                }
                Ok(exit::SUCCESS)
            }
        }
    })
}

/// Lists what can be done about a batch in the background.
fn ways_to(batch: &Stored) -> String {
    let attach = batch.command("attach");
    let status = batch.command("status");
    let cancel = batch.command("cancel");
    match titan_store::lock::holder(&batch.path) {
        None => format!("titan: batch {} has already finished; get its output and exit code with: {attach}", batch.id),
        Some(_) => format!(
            "titan: batch {} is running in the background; the local machine must stay on\n  \
             show output:    {attach}\n  show progress:  {status}\n  cancel:         {cancel}",
            batch.id,
        ),
    }
}

enum Begun {
    GoesOn(Stored),
    /// The titan in the background has ended with this exit code, and has told why.
    Ended(u8),
}

/// The titan that was typed.
struct Front {
    signals: Signals,
    /// The titan in the background.
    titan: Child,
}

/// The messages of the background process. Its stderr also has the output of tasks, which is left to `titan attach`.
struct Messages(BufReader<ChildStdout>);

impl Messages {
    /// Shows those that have arrived.
    fn show(&mut self) {
        let mut text = Vec::new();
        // The pipe is nonblocking, so this fails once it is empty.
        let _ = self.0.read_to_end(&mut text);
        let _ = io::stderr().write_all(&text);
    }
}

/// Starts titan in the background. Its stdout has the path of the batch, a zero byte, and then its messages.
fn spawn() -> io::Result<(Child, ChildStdout)> {
    let mut words = words();
    let name = words.next().unwrap_or_else(|| "titan".into());
    let (mut command, end_after_logout) = titan_agent::serve::lasting(&name)?;
    if let Some(span) = end_after_logout {
        tell::to_stderr(&format!(
            "titan: this machine kills background processes {} s after you log out; \
             to prevent that, run: loginctl enable-linger",
            span.as_secs_f32()
        ));
    }
    let mut titan = command.arg(WORD).args(words).stdout(Stdio::piped()).spawn()?;
    let stdout = titan.stdout.take().ok_or_else(|| io::Error::other("the background process has no stdout"))?;
    Ok((titan, stdout))
}

impl Front {
    /// Waits until a host works on the batch or is queued for it, and all values from a pipe are read. Shows messages meanwhile.
    async fn begun(&mut self, stdout: ChildStdout) -> Result<Begun, Failure> {
        let mut reading = tokio::task::spawn_blocking(move || {
            let mut path = Vec::new();
            let mut stdout = BufReader::new(stdout);
            stdout.read_until(0, &mut path)?;
            rustix::io::ioctl_fionbio(stdout.get_ref(), true)?;
            Ok((path, Messages(stdout)))
        });
        let (mut path, mut messages) = loop {
            tokio::select! {
                read = &mut reading => break read.map_err(io::Error::other).flatten().map_err(|error| cannot(&error))?,
                ending = self.signals.next() => self.pass_on(ending),
            }
        };
        if path.pop() != Some(0) {
            return self.ended(messages).await;
        }
        let path = PathBuf::from(OsString::from_vec(path));
        let since = Instant::now();
        let mut is_told = false;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        // A batch that cannot start leaves no directory.
        let Ok(batch) = Store::at(path.parent().unwrap_or(&path)).named(&name) else {
            return self.ended(messages).await;
        };
        loop {
            let ended = self.titan.try_wait().map_err(|error| cannot(&error))?;
            messages.show();
            match ended.map(code) {
                // A batch may be over that soon. Its exit code is for titan attach.
                Some(exit::SUCCESS | exit::TASKS_FAILED) => return Ok(Begun::GoesOn(batch)),
                Some(code) => return Ok(Begun::Ended(code)),
                None => {}
            }
            let is_well = |worker: &LiveWorker| {
                matches!(HostState::of_word(&worker.state), (HostState::Healthy | HostState::Queued, false))
            };
            let works = Live::read(&path).is_some_and(|live| live.workers.iter().any(is_well));
            if works && !Intake::is_part(&path) {
                return Ok(Begun::GoesOn(batch));
            }
            if works && since.elapsed() > PATIENCE && !std::mem::replace(&mut is_told, true) {
                tell::to_stderr(
                    "titan: the batch is running and will move to the background once Titan has read all values",
                );
            }
            tokio::select! {
                () = tokio::time::sleep(LOOK_SPAN) => {}
                ending = self.signals.next() => self.pass_on(ending),
            }
        }
    }

    /// Sends a signal on to the titan in the background, which ends by it as it would have here.
    fn pass_on(&self, ending: Ending) {
        if let Some(signal) = ending.signal() {
            let _ = kill_process(Pid::from_child(&self.titan), signal);
        }
    }

    async fn ended(&mut self, mut messages: Messages) -> Result<Begun, Failure> {
        loop {
            let ended = self.titan.try_wait().map_err(|error| cannot(&error))?;
            messages.show();
            match ended {
                Some(status) => return Ok(Begun::Ended(code(status))),
                None => tokio::time::sleep(LOOK_SPAN).await,
            }
        }
    }
}

/// Leaves the terminal, if this titan is to run in the background: from here on it writes into files of the batch. `has_printed`: tasks
/// of the batch have printed before.
pub(crate) fn leave_terminal(batch: &Path, has_printed: bool) -> Result<(), Error> {
    let leave = || -> io::Result<()> {
        if !is_here() {
            return mark_direct_delivery(batch);
        }
        if has_printed && !batch.join(PRINTED).exists() {
            File::create(batch.join(ELSEWHERE))?;
        }
        Live::forget(batch);
        let open = |name| OpenOptions::new().append(true).create(true).mode(0o600).open(batch.join(name));
        let printed = open(PRINTED)?;
        let said = open(SAID)?;
        // Fails if this process leads a session already, which is as good.
        let _ = rustix::process::setsid();
        if io::stdin().is_terminal() {
            rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
        }
        rustix::stdio::dup2_stderr(said)?;
        let mut parent = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        parent.write_all(&[batch.as_os_str().as_bytes(), b"\0"].concat())?;
        tell::copy_messages_to(parent);
        Ok(rustix::stdio::dup2_stdout(printed)?)
    };
    leave().map_err(|error| cannot(&error))
}

/// Exit code as a shell has it.
pub(crate) fn code(status: ExitStatus) -> u8 {
    let code = status.code().unwrap_or_else(|| i32::from(exit::SIGNAL) + status.signal().unwrap_or_default());
    u8::try_from(code).unwrap_or(exit::BUG)
}

fn cannot(error: &io::Error) -> Error {
    Error::local(format!("cannot run titan in the background: {error}"))
}
