//! `titan attach`: shows a batch that runs without a terminal, as if it ran here.

use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use rustix::process::{Pid, test_kill_process};
use titan_control::client::{self};
use titan_lifecycle::BatchHandle;
use titan_lifecycle::output_files::ELSEWHERE;
use titan_store::detached::Detached;
use titan_store::ended::BatchState;
use titan_store::lock::Holder;
use titan_store::view::View;
use titan_store::{Store, Stored, lock};
use tokio::sync::oneshot;

use super::frontend;
use super::status::tell_that_it_runs;
use crate::exit::{self, Failure};
use crate::host_options::HostOptions;
use crate::options::StateArgs;
use crate::output::replay::Replay;
use crate::progress::Watched;
use crate::signals::Signals;
use crate::{background, tell};

/// Attach to a detached batch: show its output and progress, and download its results
#[derive(Debug, Args)]
#[command(after_help = ATTACH_EXAMPLES)]
pub(crate) struct AttachArgs {
    /// Batch ID, ID prefix or name [default: the most recent detached batch]
    #[arg(value_name = "BATCH")]
    batch: Option<String>,
    /// Print only task output, without progress or messages
    #[arg(short, long, help_heading = "Output")]
    quiet: bool,
    /// Hosts on which to look for the batch, such as ann@render1:2222. Use this option if the batch was started from
    /// another machine
    #[arg(short = 'S', long, value_name = "LIST", help_heading = "Where to run")]
    hosts: Vec<String>,
    #[command(flatten)]
    state: StateArgs,
}

const ATTACH_EXAMPLES: &str = "\
Examples:
  id=$(titan map --detach ./simulate {} ::: *.conf)
  titan attach $id                    Show all output so far, then follow until the batch finishes
  titan attach > results              Save the output of the most recent detached batch
  titan attach --hosts render1 k3f9   Attach to a batch that was started from another machine

You can attach any number of times, even after the batch has finished. Ctrl-C detaches
without stopping the batch. If the output is redirected, the next titan attach then continues
where this one stopped. titan attach exits with the exit code of the batch.";

/// Time between two looks for more.
const LOOK_SPAN: Duration = Duration::from_millis(100);
/// Longest time between the end of a batch and that of its titan, and between two looks for that.
const LAST_SPAN: Duration = Duration::from_secs(2);
const LAST_LOOK_SPAN: Duration = Duration::from_millis(5);
/// Time that an interrupted viewer gets to finish a write to a terminal or a disk.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// A download hears of the viewer's progress in steps of this size.
const REPORT_BYTES: u64 = 1 << 20;

pub(super) fn run(args: &AttachArgs) -> Result<u8, Failure> {
    let batch_dir = args.state.batch_dir.as_deref();
    let store = Store::existing(batch_dir)?;
    let last_taken = |batch: &Stored| std::fs::metadata(batch.path.join("lock")).and_then(|data| data.modified()).ok();
    let batch = match &args.batch {
        _ if !args.hosts.is_empty() => {
            let cluster = HostOptions { hosts: args.hosts.clone(), ..HostOptions::default() }.select()?.cluster;
            BatchHandle::adopt(&store, &cluster, args.batch.as_deref().unwrap_or_default(), frontend::terminal())?
                .stored
        }
        Some(word) => store.named(word)?,
        // The one that a titan has begun or gone on with last.
        None => store.list().into_iter().filter(background::is_detached).max_by_key(last_taken).ok_or_else(|| {
            let hint = "start one with 'titan map --detach', or list all batches with 'titan batches'";
            Failure::hinted(exit::USAGE, "no detached batch found", hint)
        })?,
    };
    if background::is_here() {
        return download(&frontend::handle(batch), &args.state);
    }
    if !background::is_detached(&batch) {
        let problem = format!("cannot attach to batch {}: it was not started with --detach", batch.id);
        let hint = format!(
            "follow its progress with '{}', or show task output with '{} TASK'",
            batch.command("status -f"),
            batch.command("logs")
        );
        return Err(Failure::hinted(exit::USAGE, problem, hint));
    }
    if batch.path.join(ELSEWHERE).exists() {
        tell::to_stderr(&format!(
            "titan: part of batch {0} ran without --detach, so the output of that part is not shown; view that output \
             with: titan logs {0} TASK",
            batch.id
        ));
    }
    if titan_launch::prompt::is_enabled() && io::stderr().is_terminal() && Detached::of(&batch.path).is_some() {
        // The download runs without a terminal, so any prompt has to come first.
        titan_engine::runtime::block_on(async { client::Client::new(&batch).status().await.map(drop) })?;
    }
    let progress = (!args.quiet && io::stderr().is_terminal()).then(|| {
        let name = batch.heading.as_ref().map_or("", |heading| heading.name.as_str());
        Arc::new(Mutex::new(Watched::new(name)))
    });
    let watch = Watch {
        batch,
        batch_dir: batch_dir.map(Path::to_owned),
        is_quiet: args.quiet,
        progress,
        is_stopped: Arc::default(),
    };
    titan_engine::runtime::block_on(show(watch))
}

/// Downloads and delivers the results of a detached batch, as long as the process that started this one is attached.
fn download(batch: &BatchHandle, state: &StateArgs) -> Result<u8, Failure> {
    background::follow_viewer().map_err(|error| tell::failure(&error))?;
    let Some(open) = batch.attach()? else { return Ok(exit::SUCCESS) };
    let stderr = io::stderr().as_fd().try_clone_to_owned().map_err(|error| tell::failure(&error))?;
    let result = crate::batch::run(open, state);
    if result.is_err() && batch.is_on_hosts() {
        // The error is not part of the batch's output: later viewers must not replay it, and the disk may have no room for it.
        let _ = rustix::stdio::dup2_stderr(stderr);
    }
    Ok(result?)
}

/// A batch that is looked at.
#[derive(Clone)]
struct Watch {
    batch: Stored,
    /// Folder that was chosen for batches.
    batch_dir: Option<PathBuf>,
    is_quiet: bool,
    progress: Option<Arc<Mutex<Watched>>>,
    is_stopped: Arc<AtomicBool>,
}

/// Shows a batch until it ends, or a signal says that the user has seen enough.
async fn show(watch: Watch) -> Result<u8, Failure> {
    let mut signals = Signals::listen()?;
    let Watch { batch, progress, is_stopped, .. } = watch.clone();
    let (sender, mut ended) = oneshot::channel();
    // A thread of its own, because a terminal can block it.
    let follow = move || drop(sender.send(watch.follow()));
    thread::Builder::new().name("follow".to_owned()).spawn(follow).map_err(|error| tell::failure(&error))?;
    tokio::select! {
        ended = &mut ended => ended.unwrap_or(Ok(None)).map(|code| code.unwrap_or(exit::BUG)),
        ending = signals.next() => {
            is_stopped.store(true, Ordering::Relaxed);
            if let Ok(Ok(Ok(Some(code)))) = tokio::time::timeout(STOP_TIMEOUT, ended).await {
                return Ok(code);
            }
            if let Some(Ok(progress)) = progress.as_ref().map(|progress| progress.try_lock()) {
                progress.leave(ending);
            }
            if View::of(&batch).is_ok_and(|view| view.end.is_some()) {
                tell::to_stderr(&format!("titan: batch {} has finished; get its remaining output with: {}", batch.id, batch.command("attach")));
            } else {
                tell_that_it_runs(&batch);
            }
            Ok(exit::of_ending(ending))
        }
    }
}

impl Watch {
    /// Returns the exit code, or `None` if it was stopped.
    fn follow(&self) -> Result<Option<u8>, Failure> {
        let Self { batch, is_quiet, progress, .. } = self;
        let (mut replay, messages) = Replay::open(&batch.path, *is_quiet).map_err(|error| tell::failure(&error))?;
        messages.iter().for_each(|message| tell::to_stderr(message));
        let with = |act: &dyn Fn(&mut Watched)| {
            if let Some(Ok(mut progress)) = progress.as_ref().map(|progress| progress.lock()) {
                act(&mut progress);
            }
        };
        let mut holder = None;
        let mut fetcher = None;
        let mut reported = [0; 2];
        loop {
            // Looked at first: what was written before the end is read after it.
            let is_detached = Detached::of(&batch.path).is_some();
            if is_detached && fetcher.is_none() && lock::holder(&batch.path).is_none() {
                // It ends with this process, which holds its stdin.
                fetcher =
                    Some(background::fetch(batch, self.batch_dir.as_deref()).map_err(|error| tell::failure(&error))?);
            }
            let fetched = fetcher.as_mut().map(Child::try_wait).transpose().map_err(|error| tell::failure(&error))?;
            let view = View::of(batch)?;
            let is_running = match &fetched {
                Some(ended) => ended.is_none(),
                None => is_detached || view.state == BatchState::Running || lock::holder(&batch.path).is_some(),
            };
            if !is_running {
                holder.take().iter().for_each(wait_for_last_words);
            }
            let mut continues = |replay: &Replay| {
                let viewed = replay.consumed_bytes().map(|bytes| bytes - bytes % REPORT_BYTES);
                if let Some(fetcher) = fetcher.as_mut().filter(|_| viewed != reported) {
                    background::report_viewed(fetcher, viewed);
                    reported = viewed;
                }
                !self.is_stopped.load(Ordering::Relaxed)
            };
            let before = replay.consumed_bytes()[0];
            if replay.has_more() {
                with(&|progress| progress.make_room());
                replay.copy(&mut continues).map_err(|error| tell::failure(&error))?;
            }
            if !continues(&replay) {
                return Ok(None);
            }
            if !is_running {
                with(&|progress| progress.end());
                if let Some(ended) = fetched.flatten().filter(|_| view.end.is_none() || !view.managers.is_empty()) {
                    return Ok(Some(background::code(ended)));
                }
                if view.state != BatchState::Interrupted {
                    replay.rewind();
                }
                let code = view.end.map(|end| end.exit_code).or_else(|| background::saved_exit_code(&batch.path));
                let code = code.unwrap_or(exit::TASKS_FAILED);
                if view.state == BatchState::Interrupted && view.end.is_none() {
                    let way = batch.way_on(" --detach");
                    tell::to_stderr(&format!("titan: batch {} was interrupted; resume with: {way}", batch.id));
                }
                let is_whole = view.state != BatchState::Interrupted && !batch.path.join(ELSEWHERE).exists();
                return Ok(Some(if is_whole { code } else { code.max(exit::TASKS_FAILED) }));
            }
            holder = lock::holder(&batch.path);
            with(&|progress| progress.show(&view.live));
            // A fast download would have to wait for this viewer.
            if replay.consumed_bytes()[0] - before < REPORT_BYTES {
                thread::sleep(LOOK_SPAN);
            }
        }
    }
}

/// Waits until a titan that has left its batch has ended: its last words may be an error.
fn wait_for_last_words(holder: &Holder) {
    let Some(pid) = i32::try_from(holder.pid).ok().and_then(Pid::from_raw) else { return };
    let is_here = rustix::system::uname().nodename().to_string_lossy() == holder.host;
    let until = Instant::now() + LAST_SPAN;
    while is_here && Instant::now() < until && test_kill_process(pid).is_ok() {
        thread::sleep(LAST_LOOK_SPAN);
    }
}
