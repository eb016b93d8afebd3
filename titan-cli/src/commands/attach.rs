//! `titan attach`: shows the output and progress of a detached batch as if it were running in the foreground.
//!
//! The *viewer* ([`BatchViewer`]) prints the output that is saved in the batch directory. If the batch is on remote
//! hosts, the viewer also spawns a *download process*: a second `titan attach` that fetches the results and appends to
//! that saved output.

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
use titan_control::client;
use titan_lifecycle::output_files::DIRECT_DELIVERY_MARKER;
use titan_lifecycle::{BatchHandle, LifecycleError, RecoveryGoal, ResumeOptions, ResumeOutcome};
use titan_store::detached::DetachRecord;
use titan_store::end_marker::{BatchLifecycle, EndMarker};
use titan_store::lock::LockHolder;
use titan_store::view::BatchView;
use titan_store::{BatchStore, StoredBatch, lock, saved_output};
use tokio::sync::oneshot;

use super::status::report_still_running;
use super::{frontend, target};
use crate::exit::{self, CliError};
use crate::host_options::HostOptions;
use crate::options::StorageOptions;
use crate::output::replay::OutputReplay;
use crate::progress::AttachedProgress;
use crate::signals::SignalListener;
use crate::{background, stdio};

/// Attach to a detached batch: show its output and progress, and download its results
#[derive(Debug, Args)]
#[command(after_help = ATTACH_EXAMPLES)]
pub(crate) struct AttachArgs {
    /// Batch ID, ID prefix or name [default: the most recent detached batch of this directory]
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
    storage: StorageOptions,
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

/// Interval between checks for new output.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time to wait for a titan process to exit after it has released the batch lock.
const PROCESS_EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const PROCESS_EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum time to wait, after a signal, for the viewer to finish its current write.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);
/// The viewer reports how much output it has printed in steps of this size. The download process uses these reports to
/// avoid getting too far ahead.
const REPORT_STEP_BYTES: u64 = 1 << 20;

pub(super) fn run(args: &AttachArgs) -> Result<u8, CliError> {
    let batch_dir = args.storage.batch_dir.as_deref();
    let store = BatchStore::locate_existing(batch_dir)?;
    let last_locked_at =
        |batch: &StoredBatch| std::fs::metadata(batch.path.join("lock")).and_then(|metadata| metadata.modified()).ok();
    let batch = match &args.batch {
        _ if !args.hosts.is_empty() => {
            let cluster = HostOptions { hosts: args.hosts.clone(), ..HostOptions::default() }.select()?.cluster;
            BatchHandle::adopt(&store, &cluster, args.batch.as_deref().unwrap_or_default(), frontend::terminal())?
                .stored
        }
        Some(selector) => target::resolve(&store, selector)?,
        // Default to the detached batch that was started or resumed most recently.
        None => {
            let mut batches: Vec<StoredBatch> = store.list().into_iter().filter(background::is_detached).collect();
            batches.sort_by_cached_key(|batch| std::cmp::Reverse(last_locked_at(batch)));
            target::choose(&batches, "detached batch")?.ok_or_else(|| {
                let hint = format!("start one with --detach, or list all batches with: {}", store.command("batches"));
                CliError::with_hint(exit::USAGE, "no detached batch found", hint)
            })?
        }
    };
    // A `titan attach` in the background is the download process of another viewer.
    if background::is_background_process() {
        return download(&frontend::batch_handle(batch));
    }
    if args.batch.is_none() && args.hosts.is_empty() {
        announce_skipped_batch(&store, &batch, args.quiet);
    }
    if !background::is_detached(&batch) {
        let message = format!("cannot attach to batch {}: it is not detached", batch.id);
        let hint = format!(
            "follow its progress with: {}; show a task's output with: {} TASK",
            batch.command("status -f"),
            batch.command("logs")
        );
        return Err(CliError::with_hint(exit::USAGE, message, hint));
    }
    // This marker file exists if some output was printed directly to a terminal instead of being saved.
    if batch.path.join(DIRECT_DELIVERY_MARKER).exists() {
        stdio::print_stderr(&format!(
            "titan: part of batch {} ran without --detach, so the output of that part is not shown; view that output \
             with: {} TASK",
            batch.id,
            batch.command("logs")
        ));
    }
    if titan_launch::prompt::is_enabled() && DetachRecord::read(&batch.path).is_some() {
        // The download process has no terminal, so connect now to trigger any SSH prompts.
        titan_engine::runtime::block_on(async { client::BatchClient::new(&batch).status().await.map(drop) })?;
    }
    let progress = (!args.quiet && io::stderr().is_terminal()).then(|| {
        let batch_name = batch.header.as_ref().map_or("", |header| header.name.as_str());
        Arc::new(Mutex::new(AttachedProgress::new(batch_name)))
    });
    let viewer = BatchViewer {
        batch,
        batch_dir: batch_dir.map(Path::to_owned),
        is_quiet: args.quiet,
        progress,
        should_stop: Arc::default(),
    };
    titan_engine::runtime::block_on(run_viewer(viewer))
}

/// Names the default batch if a newer one is not detached, so that old results are not mistaken for new ones. An
/// unfinished batch may be one whose `--detach` was interrupted, which matters even with `--quiet`.
fn announce_skipped_batch(store: &BatchStore, batch: &StoredBatch, is_quiet: bool) {
    let mut newer_batches =
        store.list().into_iter().take_while(|other| other.id != batch.id).filter(target::is_in_current_dir);
    let is_skipped =
        |other: &StoredBatch| !background::is_detached(other) && (!is_quiet || EndMarker::read(&other.path).is_none());
    if let Some(skipped) = newer_batches.find(is_skipped) {
        stdio::print_stderr(&format!(
            "titan: attaching to the older batch {}, because batch {} is not detached; check it with: {}",
            batch.id,
            skipped.id,
            skipped.command("status")
        ));
    }
}

/// Downloads the results of a detached batch. Runs in a child process of the viewer, and stops when the viewer exits.
fn download(handle: &BatchHandle) -> Result<u8, CliError> {
    background::monitor_viewer().map_err(|error| stdio::stdout_error(&error))?;
    let needs_recovery = handle.has_stopped_old_daemons()?;
    let original_stderr = io::stderr().as_fd().try_clone_to_owned().map_err(|error| stdio::stdout_error(&error))?;
    let result = if needs_recovery {
        recover_and_resume(handle)
    } else {
        let Some(open_batch) = handle.attach()? else { return Ok(exit::SUCCESS) };
        crate::batch::run(open_batch)
    };
    if result.is_err() && handle.is_detached() {
        // Report the error on the original stderr instead of saving it with the batch's output. Later viewers must not
        // replay the error, and the disk may be full.
        let _ = rustix::stdio::dup2_stderr(original_stderr);
    }
    Ok(result?)
}

/// Downloads what the hosts have, and runs the remaining tasks with a manager in this process.
fn recover_and_resume(handle: &BatchHandle) -> Result<u8, LifecycleError> {
    handle.recover(&[], RecoveryGoal::Resume, &|open_batch| crate::batch::run(open_batch).map(drop))?;
    match handle.resume(ResumeOptions::default(), &|_| Ok(()))? {
        ResumeOutcome::Finished(end_marker) => Ok(end_marker.exit_code),
        ResumeOutcome::Open(open_batch) => crate::batch::run(*open_batch),
    }
}

/// Replays the saved output of a detached batch and follows new output.
#[derive(Clone)]
struct BatchViewer {
    batch: StoredBatch,
    /// The value of `--batch-dir`, which is passed on to the download process.
    batch_dir: Option<PathBuf>,
    is_quiet: bool,
    /// The progress display. `None` with `--quiet`, or if stderr is not a terminal.
    progress: Option<Arc<Mutex<AttachedProgress>>>,
    /// Set when a signal arrives.
    should_stop: Arc<AtomicBool>,
}

/// Runs the viewer until the batch finishes or a signal arrives, and returns the exit code.
async fn run_viewer(viewer: BatchViewer) -> Result<u8, CliError> {
    let mut signals = SignalListener::install()?;
    let BatchViewer { batch, progress, should_stop, .. } = viewer.clone();
    let (result_sender, mut result_receiver) = oneshot::channel();
    // Use a dedicated thread, because writes to the terminal can block.
    let follow_and_send_result = move || drop(result_sender.send(viewer.follow()));
    thread::Builder::new()
        .name("follow".to_owned())
        .spawn(follow_and_send_result)
        .map_err(|error| stdio::stdout_error(&error))?;
    tokio::select! {
        result = &mut result_receiver => result.unwrap_or(Ok(None)).map(|code| code.unwrap_or(exit::BUG)),
        reason = signals.next() => {
            should_stop.store(true, Ordering::Relaxed);
            // The batch may finish before the viewer stops. In that case, its exit code takes precedence.
            if let Ok(Ok(Ok(Some(code)))) = tokio::time::timeout(STOP_TIMEOUT, result_receiver).await {
                return Ok(code);
            }
            if let Some(Ok(progress)) = progress.as_ref().map(|progress| progress.try_lock()) {
                progress.finish();
            }
            if BatchView::load(&batch).is_ok_and(|view| view.last_exit.is_some()) {
                stdio::print_stderr(&format!(
                    "titan: batch {} has finished; get its remaining output with: {}",
                    batch.id,
                    batch.command("attach")
                ));
            } else {
                report_still_running(&batch);
            }
            Ok(exit::for_shutdown(reason))
        }
    }
}

impl BatchViewer {
    /// Prints output until the batch exits, and returns its exit code. Returns `None` if the viewer is stopped first.
    fn follow(&self) -> Result<Option<u8>, CliError> {
        let Self { batch, is_quiet, progress, .. } = self;
        let (mut replay, messages) =
            OutputReplay::open(&batch.path, *is_quiet).map_err(|error| stdio::stdout_error(&error))?;
        for message in &messages {
            stdio::print_stderr(message);
        }
        let with_progress = |update: &dyn Fn(&mut AttachedProgress)| {
            if let Some(Ok(mut progress)) = progress.as_ref().map(|progress| progress.lock()) {
                update(&mut progress);
            }
        };
        let mut lock_holder = None;
        let mut download_process = None;
        // The stdout and stderr byte counts that were last reported to the download process.
        let mut reported_bytes = [0; 2];
        loop {
            // Check whether the batch is running before reading its output, so that the last iteration sees all of the
            // output.
            let is_on_hosts = DetachRecord::read(&batch.path).is_some();
            if is_on_hosts && download_process.is_none() && lock::batch_holder(&batch.path).is_none() {
                // The download process exits when this process does, because its stdin is then closed.
                download_process = Some(
                    background::spawn_download(batch, self.batch_dir.as_deref())
                        .map_err(|error| stdio::stdout_error(&error))?,
                );
            }
            // `None` if there is no download process, and `Some(None)` while that process is running.
            let download_status = download_process
                .as_mut()
                .map(Child::try_wait)
                .transpose()
                .map_err(|error| stdio::stdout_error(&error))?;
            let view = BatchView::load(batch)?;
            let is_running = match &download_status {
                Some(exit_status) => exit_status.is_none(),
                None => {
                    is_on_hosts || view.state == BatchLifecycle::Running || lock::batch_holder(&batch.path).is_some()
                }
            };
            if !is_running && let Some(holder) = lock_holder.take() {
                wait_for_process_exit(&holder);
            }
            // Reports the viewer's position to the download process, and returns `false` after a signal.
            let mut should_continue = |replay: &OutputReplay| {
                let viewed_bytes =
                    replay.consumed_bytes().map(|byte_count| byte_count - byte_count % REPORT_STEP_BYTES);
                if viewed_bytes != reported_bytes
                    && let Some(download_process) = download_process.as_mut()
                {
                    background::report_viewed_bytes(download_process, viewed_bytes);
                    reported_bytes = viewed_bytes;
                }
                !self.should_stop.load(Ordering::Relaxed)
            };
            let [stdout_start_offset, _] = replay.consumed_bytes();
            if replay.has_uncopied_output() {
                with_progress(&|progress| progress.erase());
                replay.copy(&mut should_continue).map_err(|error| stdio::stdout_error(&error))?;
            }
            if !should_continue(&replay) {
                return Ok(None);
            }
            if !is_running {
                with_progress(&|progress| progress.finish());
                // If the download process exited before the batch was finished and downloaded, use its exit code.
                let is_incomplete = view.last_exit.is_none() || !view.manager_hosts.is_empty();
                if is_incomplete && let Some(exit_status) = download_status.flatten() {
                    return Ok(Some(background::shell_exit_code(exit_status)));
                }
                // Attaching must work on a full or read-only disk. Without the record, the batch is kept for longer.
                let _ = saved_output::mark_read(&batch.path, replay.consumed_bytes());
                if view.state != BatchLifecycle::Interrupted {
                    // All output has been printed, so the next `titan attach` starts from the beginning again.
                    replay.rewind();
                }
                let code = view
                    .last_exit
                    .map(|last_exit| last_exit.exit_code)
                    .or_else(|| background::saved_exit_code(&batch.path));
                let code = code.unwrap_or(exit::TASKS_FAILED);
                if view.state == BatchLifecycle::Interrupted && view.last_exit.is_none() {
                    let resume_command = batch.resume_command(" --detach");
                    stdio::print_stderr(&format!(
                        "titan: batch {} was interrupted; resume with: {resume_command}",
                        batch.id
                    ));
                }
                let is_output_complete =
                    view.state != BatchLifecycle::Interrupted && !batch.path.join(DIRECT_DELIVERY_MARKER).exists();
                // Incomplete output must not look like success.
                return Ok(Some(if is_output_complete { code } else { code.max(exit::TASKS_FAILED) }));
            }
            lock_holder = lock::batch_holder(&batch.path);
            with_progress(&|progress| progress.update(&view.progress));
            let [stdout_end_offset, _] = replay.consumed_bytes();
            // Skip the sleep while output is arriving quickly, so that the viewer does not throttle the download.
            if stdout_end_offset - stdout_start_offset < REPORT_STEP_BYTES {
                thread::sleep(POLL_INTERVAL);
            }
        }
    }
}

/// Waits for the process that last held the batch lock to exit, because that process may still write a final error
/// message.
fn wait_for_process_exit(lock_holder: &LockHolder) {
    let Some(pid) = i32::try_from(lock_holder.pid).ok().and_then(Pid::from_raw) else { return };
    let is_local = rustix::system::uname().nodename().to_string_lossy() == lock_holder.host;
    let deadline = Instant::now() + PROCESS_EXIT_TIMEOUT;
    while is_local && Instant::now() < deadline && test_kill_process(pid).is_ok() {
        thread::sleep(PROCESS_EXIT_POLL_INTERVAL);
    }
}
