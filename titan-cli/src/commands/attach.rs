//! `titan attach`: shows a batch that runs without a terminal, as if it ran here.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::Child;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use rustix::process::{Pid, test_kill_process};
use titan_control::client::{self, Origin};
use titan_engine::state::detached::Detached;
use titan_engine::state::dir::Opened;
use titan_engine::state::ended::BatchState;
use titan_engine::state::lock::{self, Holder};
use titan_engine::state::view::View;
use titan_engine::state::{Store, Stored};
use tokio::sync::oneshot;

use super::legacy_format;
use super::status::tell_that_it_runs;
use crate::background;
use crate::batch::Running;
use crate::exit::{self, Failure};
use crate::host_selection::{HostOptions, HostSelection};
use crate::options::StateArgs;
use crate::output_files::{ELSEWHERE, FileTail, PRINTED, SAID};
use crate::progress::Watched;
use crate::signals::{self, Signals};
use crate::tell;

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
without stopping the batch. titan attach exits with the exit code of the batch.";

/// Time between two looks for more.
const LOOK_SPAN: Duration = Duration::from_millis(100);
/// Longest time between the end of a batch and that of its titan, and between two looks for that.
const LAST_SPAN: Duration = Duration::from_secs(2);
const LAST_LOOK_SPAN: Duration = Duration::from_millis(5);

pub(super) fn run(args: &AttachArgs) -> Result<u8, Failure> {
    let batch_dir = args.state.batch_dir.as_deref();
    let store = Store::existing(batch_dir)?;
    let last_taken = |batch: &Stored| std::fs::metadata(batch.path.join("lock")).and_then(|data| data.modified()).ok();
    let batch = match &args.batch {
        _ if !args.hosts.is_empty() => adopt(&store, args)?,
        Some(word) => store.named(word)?,
        // The one that a titan has begun or gone on with last.
        None => store.list().into_iter().filter(background::is_detached).max_by_key(last_taken).ok_or_else(|| {
            let hint = "start one with 'titan map --detach', or list all batches with 'titan batches'";
            Failure::hinted(exit::USAGE, "no detached batch found", hint)
        })?,
    };
    if background::is_here() {
        return download(&store, &batch, batch_dir);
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
    if titan_engine::launch::prompt::is_enabled() && io::stderr().is_terminal() && Detached::of(&batch.path).is_some() {
        // The download runs without a terminal, so any prompt has to come first.
        titan_engine::runtime::block_on(async { client::Client::new(&batch).status().await.map(drop) })?;
    }
    let progress = (!args.quiet && io::stderr().is_terminal()).then(|| {
        let name = batch.heading.as_ref().map_or("", |heading| heading.name.as_str());
        Arc::new(Mutex::new(Watched::new(name)))
    });
    let watch = Watch { batch, batch_dir: batch_dir.map(Path::to_owned), is_quiet: args.quiet, progress };
    titan_engine::runtime::block_on(show(watch))
}

/// Makes a directory for a batch that another machine has begun.
fn adopt(store: &Store, args: &AttachArgs) -> Result<Stored, Failure> {
    let options = HostOptions { hosts: args.hosts.clone(), ..HostOptions::default() };
    let cluster = HostSelection::of(&options)?.cluster;
    let word = args.batch.as_deref().unwrap_or_default();
    let (Origin { id, mut specification, journal }, detached) =
        titan_engine::runtime::block_on(async { Ok::<_, Failure>(client::find(&cluster, word).await?) })?;
    if let Ok(known) = store.named(id.as_str()) {
        return Ok(known);
    }
    // Files go where the user is now.
    let here = std::env::current_dir().map_err(|error| tell::failure(&error))?;
    let batch = &mut specification.batch;
    (batch.folder, batch.root) = (here.clone(), here);
    let stored = store.adopt(&id, &specification, &journal)?;
    detached.write(&stored.path).map_err(|error| tell::failure(&error))?;
    Ok(stored)
}

/// Downloads and delivers the results of a detached batch, as long as the process that started this one is attached.
fn download(store: &Store, stored: &Stored, batch_dir: Option<&Path>) -> Result<u8, Failure> {
    background::end_with_stdin().map_err(|error| tell::failure(&error))?;
    let Opened { directory, specification, past } = store.open_shared(stored, &legacy_format::convert)?;
    // Another process may have finished the download before this one got the lock.
    let Some(detached) = Detached::of(&stored.path) else { return Ok(exit::SUCCESS) };
    Running {
        past,
        is_resumed: true,
        detached: Some(detached),
        ..Running::new(&specification.batch, &directory, batch_dir)
    }
    .run()
}

/// A batch that is looked at.
#[derive(Clone)]
struct Watch {
    batch: Stored,
    /// Folder that was chosen for batches.
    batch_dir: Option<PathBuf>,
    is_quiet: bool,
    progress: Option<Arc<Mutex<Watched>>>,
}

/// Shows a batch until it ends, or a signal says that the user has seen enough.
async fn show(watch: Watch) -> Result<u8, Failure> {
    let mut signals = Signals::listen()?;
    let Watch { batch, progress, .. } = watch.clone();
    let (sender, ended) = oneshot::channel();
    // A thread of its own, which nobody waits for: a reader that doesn't read stops it.
    let follow = move || drop(sender.send(watch.follow()));
    thread::Builder::new().name("follow".to_owned()).spawn(follow).map_err(|error| tell::failure(&error))?;
    tokio::select! {
        ended = ended => ended.unwrap_or(Ok(exit::BUG)),
        ending = signals.next() => {
            if let Some(Ok(progress)) = progress.as_ref().map(|progress| progress.try_lock()) {
                progress.leave(ending);
            }
            tell_that_it_runs(&batch);
            Ok(signals::exit_code(ending))
        }
    }
}

impl Watch {
    fn follow(&self) -> Result<u8, Failure> {
        let Self { batch, is_quiet, progress, .. } = self;
        let (mut printed, mut said) =
            (FileTail::from(&batch.path.join(PRINTED), 0), FileTail::from(&batch.path.join(SAID), 0));
        let with = |act: &dyn Fn(&mut Watched)| {
            if let Some(Ok(mut progress)) = progress.as_ref().map(|progress| progress.lock()) {
                act(&mut progress);
            }
        };
        let (mut holder, mut fetcher) = (None, None);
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
            if printed.has_more() || (!is_quiet && said.has_more()) {
                with(&|progress| progress.make_room());
                printed.pass_on(&mut io::stdout())?;
                if !is_quiet {
                    said.pass_on(&mut io::stderr())?;
                }
            }
            if !is_running {
                with(&|progress| progress.end());
                if let Some(ended) = fetched.flatten().filter(|_| view.end.is_none() || !view.managers.is_empty()) {
                    return Ok(background::code(ended));
                }
                let code = view.end.map_or(exit::TASKS_FAILED, |end| end.exit_code);
                if view.state == BatchState::Interrupted && view.end.is_none() {
                    let way = batch.way_on(" --detach");
                    tell::to_stderr(&format!("titan: batch {} was interrupted; resume with: {way}", batch.id));
                }
                let is_whole = view.state != BatchState::Interrupted && !batch.path.join(ELSEWHERE).exists();
                return Ok(if is_whole { code } else { code.max(exit::TASKS_FAILED) });
            }
            holder = lock::holder(&batch.path);
            with(&|progress| progress.show(&view.live));
            thread::sleep(LOOK_SPAN);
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
