//! Runs one attempt from its spawn to its end. It reads the task's output, watches the time, the memory and the order to stop,
//! and ends the whole tree. A task has ended when its own process has: what that left behind goes with it.

use std::io::{self, PipeReader, Read};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::io::{ioctl_fionread, read, retry_on_intr};
use rustix::process::Signal;
use titan_platform::Exhausted;
use titan_platform::cgroup::TaskCgroup;
use titan_platform::spawn::{Process, Program, Used};
use titan_proto::capture::Channel;
use titan_proto::command::PROJECT_DIRECTORY;
use titan_proto::message::{Outcome, ToManager};
use titan_proto::service::Service;

use super::attempt::Attempt;
use super::checkpoint::Periodic;
use super::checks::Checks;
use super::chunk::ChunkWriter;
use super::directory::TaskDirectory;
use super::ending::{Ending, RunSummary, conclude};
use super::output::PIECE_BYTES;
use super::outputs::{self, Unsent};
use super::service::Replica;
use super::start::Unspawned;
use super::stop::{Order, is_stopped};
use super::tree::Tree;
use super::{command, limits, setup, start};
use crate::core::Computed;
use crate::executor::AttemptEvent;
use crate::poll::wait;
use crate::suspension::Stopwatch;

/// Longest wait between two looks at what no descriptor tells, such as the memory. Without cgroups the memory is
/// polled, because an rlimit would count reserved addresses and not used memory.
const LOOK_SPAN: Duration = Duration::from_millis(100);
/// Longest wait between two looks while output waits on the disk.
const BACKLOG_SPAN: Duration = Duration::from_millis(20);
/// Time for which the other pipe isn't read after one was closed: a process that closes one usually exits, and that is told at once.
const CLOSING_SPAN: Duration = Duration::from_millis(1);
/// Time for processes that a task left running to end by themselves.
const SETTLE_SPAN: Duration = Duration::from_millis(50);
/// Time for such processes if they are at work: ending takes longer where all cores are taken.
const BUSY_SETTLE_SPAN: Duration = Duration::from_millis(500);
/// Time between two looks whether they have ended.
const SETTLE_LOOK_SPAN: Duration = Duration::from_millis(2);
/// Time between stopping a task and the end of the host's allocation, for sending its checkpoint.
const CHECKPOINT_MARGIN: Duration = Duration::from_secs(60);
/// Channels that a task writes to.
const CHANNELS: [Channel; 2] = [Channel::Stdout, Channel::Stderr];

/// Runs an attempt to its end.
///
/// # Errors
/// The attempt couldn't begin and had no effect: the machine has too little of something that others give back.
pub(super) fn run(attempt: &mut Attempt) -> io::Result<Computed> {
    let Some(stopped) = attempt.stop.begin()? else { return Ok(Computed::Cancelled) };
    let ended = run_until(attempt, &stopped);
    attempt.stop.end();
    ended
}

fn run_until(attempt: &mut Attempt, stopped: &PipeReader) -> io::Result<Computed> {
    if let Some(service) = &attempt.job.spec.service {
        match Replica::new(service, attempt.task, &attempt.host.name) {
            Ok(replica) => attempt.replica = Some(replica),
            Err(outcome) => return Ok(Computed::ended(outcome)),
        }
    }
    let mut directory = None;
    let (computed, has_run) = match prepare(attempt, stopped, &mut directory) {
        Ok(running) => (Ok(running.finish(attempt, stopped, directory.as_mut())), true),
        Err(Unspawned::NoRoom(error)) => (Err(error), false),
        Err(Unspawned::NoFormat(outcome) | Unspawned::Failed(outcome)) => (Ok(Computed::ended(outcome)), false),
    };
    if let Some(mut directory) = directory {
        if !matches!(computed, Ok(Computed::Ended { outcome: Outcome::Completed(_), .. })) {
            directory.sent.clear();
        }
        // A service's files are its temporary state, unless outputs that it has declared were not sent.
        let has_work = attempt.replica.is_none() || (!attempt.command.outputs.is_empty() && directory.sent.is_empty());
        directory.release(attempt, has_run && has_work);
    }
    computed
}

/// A spawned process.
struct Running {
    /// The process. Its pipes are those of [`CHANNELS`], until nothing more comes.
    process: Process,
    /// One of its pipes has just been closed.
    is_closing: bool,
    tree: Tree,
    begun: Instant,
    /// Folder that the task runs in. None: the agent's own.
    folder: Option<PathBuf>,
    /// Reason to end that somebody else has given.
    told: Option<Ending>,
    checkpoints: Option<Periodic>,
    chunk: Option<ChunkWriter>,
    _share: limits::Share,
    /// The thread that looks whether a service is well.
    _checks: Option<Checks>,
}

fn prepare(
    attempt: &Attempt,
    stopped: &PipeReader,
    directory: &mut Option<TaskDirectory>,
) -> Result<Running, Unspawned> {
    let mut folder = command::folder(attempt)?;
    let mut environment = attempt.task_environment(setup::environment(attempt, stopped)?)?;
    let share = attempt.take_share(&environment, || is_stopped(stopped))?;
    share.tell(&mut environment);
    if command::has_scratch(attempt) {
        let path = directory.insert(TaskDirectory::prepare(attempt, stopped)?).path();
        environment.set("PWD", path);
        folder = Some(path.to_owned());
    }
    if attempt.job.spec.venv.is_some() {
        environment.set(
            PROJECT_DIRECTORY,
            std::path::absolute(folder.as_deref().unwrap_or(Path::new("."))).unwrap_or_default(),
        );
    }
    let checkpoint = attempt.command.checkpoint.as_ref().zip(folder.as_deref());
    let checkpoints = checkpoint.map(|(checkpoint, root)| Periodic::start(attempt, root, checkpoint));
    let checkpoints = checkpoints.transpose().map_err(Unspawned::NoRoom)?;
    let words = &attempt.command.words;
    let program = command::build(attempt, words, &environment, folder.as_deref(), false)?;
    // This thread is the attempt's own. The task inherits its settings, and if there are any, the thread ends with the attempt.
    share.apply();
    // The cgroup is made before the spawn: the agent may be moved for it, and only a process that starts where the agent then is
    // can be moved on to the task's cgroup.
    let cgroup = attempt.host.shares.bound_memory(attempt.id, attempt.job.spec.memory_bytes, &attempt.host.scratch);
    let spawn = |mut program: Program<'_>| {
        let (chunk, stdin) = ChunkWriter::start(&attempt.staged)?.unzip();
        program.stdin = stdin.or(program.stdin);
        program.cgroup = cgroup.as_ref().and_then(|cgroup| cgroup.procs().ok());
        start::start(&program, attempt).map(|process| (process, chunk))
    };
    let (process, chunk) = match spawn(program) {
        // A script that names no interpreter is run by sh, as shells do.
        Err(Unspawned::NoFormat(_)) => spawn(command::build(attempt, words, &environment, folder.as_deref(), true)?),
        spawned => spawned,
    }?;
    let cgroup = cgroup.filter(|_| process.is_in_cgroup);
    let tree = Tree::new(process.pid, environment.marks(), cgroup);
    let checks = match &attempt.job.spec.service {
        Some(service) => Checks::begin(attempt, service, &environment, folder.as_deref()),
        None => Ok(None),
    };
    let (checks, told) = match checks {
        Ok(checks) => (checks, None),
        Err(problem) => (None, Some(Ending::Unwell { problem: reason_of(&problem) })),
    };
    Ok(Running {
        process,
        is_closing: false,
        tree,
        begun: Instant::now(),
        folder,
        told,
        checkpoints,
        chunk,
        _share: share,
        _checks: checks,
    })
}

impl Running {
    fn finish(
        mut self,
        attempt: &mut Attempt,
        stopped: &PipeReader,
        directory: Option<&mut TaskDirectory>,
    ) -> Computed {
        let timeout_ms = attempt.job.spec.timeout_ms;
        let stopwatch = (timeout_ms > 0).then(Stopwatch::start);
        let next_deadline = |attempt: &Attempt| {
            let timeout = stopwatch.and_then(|stopwatch| stopwatch.reaches(Duration::from_millis(timeout_ms)));
            let deadlines = [(timeout, Ending::TimedOut), (preemption(attempt), Ending::Preempted)];
            deadlines.into_iter().filter_map(|(at, ending)| Some((at?, ending))).min_by_key(|(at, _)| *at)
        };
        let mut deadline = next_deadline(attempt);
        let mut ending = None;
        let mut kill_at = None;
        while !self.step(attempt, stopped, ending.is_some(), kill_at.or(deadline.as_ref().map(|(at, _)| *at))) {
            let now = Instant::now();
            if ending.is_none() {
                deadline = next_deadline(attempt);
                ending = self.find_ending(attempt, deadline.as_ref(), now);
                if ending.is_some() {
                    match &attempt.job.spec.service {
                        Some(service) => self.tree.ask_root(signal_of(service)),
                        None => self.tree.terminate(),
                    }
                    kill_at = Some(now + Duration::from_millis(attempt.job.spec.kill_after_ms));
                }
            } else if kill_at.is_some_and(|at| now >= at) {
                self.tree.kill();
                kill_at = Some(now + LOOK_SPAN);
            }
        }
        let wall = self.begun.elapsed();
        let is_alone = self.settle(attempt, stopped, ending.is_none());
        // A part of the output is no result, however well the task ended.
        let mut is_whole = self.drain(attempt, stopped);
        // The process is waited for only after this: until then nobody else gets its pid, or its group's.
        if !is_alone {
            if ending.is_none()
                && let Some(names) = self.tree.names()
            {
                attempt.reporter.report(AttemptEvent::Message(ToManager::Left { task: attempt.task, names }), true);
            }
            self.tree.end_rest(Duration::from_millis(attempt.job.spec.kill_after_ms));
        }
        let used = self.process.wait().ok();
        ending = ending.or_else(|| self.ended_for_memory(attempt, used.as_ref()));
        ending = ending.or_else(|| Some(Ending::Incomplete { problem: self.chunk.as_ref()?.problem()? }));
        let has_ended_well = match &ending {
            None => used.as_ref().is_some_and(|used| used.status.success()),
            Some(ending) => *ending == Ending::Retired,
        };
        if is_whole
            && has_ended_well
            && let Some(directory) = directory
        {
            match outputs::send(attempt, directory, || is_stopped(stopped)) {
                Ok(()) => {}
                Err(Unsent::Failed(error)) => ending = Some(Ending::Incomplete { problem: error.to_string() }),
                Err(Unsent::Stopped) => ending = Some(Ending::Stopped),
            }
        }
        is_whole = is_whole && (ending == Some(Ending::Stopped) || attempt.sink.flush_waiting(|| is_stopped(stopped)));
        if !is_whole {
            ending = Some(Ending::Stopped);
        } else if attempt.sink.is_lost() && ending != Some(Ending::Stopped) {
            ending = Some(Ending::OutputLost);
        }
        let has_failed = !has_ended_well || ending.is_some();
        let saved = self.checkpoints.take().map(|checkpoints| checkpoints.finish(has_failed)).unwrap_or_default();
        conclude(attempt, self.folder.as_deref(), ending.as_ref(), &RunSummary { wall, saved, used })
    }

    /// Finds out whether the kernel has killed the task for want of memory, and whose memory that was.
    fn ended_for_memory(&self, attempt: &Attempt, used: Option<&Used>) -> Option<Ending> {
        match self.tree.cgroup.as_ref().map(TaskCgroup::ended_for) {
            Some(Some(Exhausted::Task)) => Some(Ending::TooLarge { used_bytes: attempt.job.spec.memory_bytes }),
            Some(Some(Exhausted::Machine)) => Some(Ending::MachineFull),
            Some(None) => None,
            None => (used.is_some_and(was_killed) && attempt.host.shares.exhaustion.was_just_now())
                .then_some(Ending::MachineFull),
        }
    }

    /// Returns true if nothing else of the task runs after its exit. If the rest `may` go on for a moment, processes that end in
    /// that time still belong to the task, and so does what they write: `tee` in `> >(tee log)`, or a helper that cleans up.
    fn settle(&mut self, attempt: &mut Attempt, stopped: &PipeReader, may: bool) -> bool {
        let exited = Instant::now();
        while !self.tree.processes.is_gone() {
            let goes_on = match exited.elapsed() {
                _ if !may => false,
                span if span < SETTLE_SPAN => true,
                span => span < BUSY_SETTLE_SPAN && self.tree.processes.is_busy(),
            };
            if !goes_on || !self.drain(attempt, stopped) {
                return false;
            }
            std::thread::sleep(SETTLE_LOOK_SPAN);
        }
        true
    }

    /// Waits until something happens, and reads the output that is there. True: the process has exited.
    fn step(&mut self, attempt: &mut Attempt, stopped: &PipeReader, is_ending: bool, next: Option<Instant>) -> bool {
        let until = next.map_or(Duration::MAX, |at| at.saturating_duration_since(Instant::now()));
        // Room comes as the manager takes what was sent. It is waited for here, since the poll doesn't see it.
        let has_room = attempt.sink.has_room(until.min(LOOK_SPAN));
        let span = match has_room {
            false => Duration::ZERO,
            // Output that waits on the disk is passed on when there is room.
            true if !attempt.sink.is_flushed() => until.min(BACKLOG_SPAN),
            true if self.is_watched(attempt) => until.min(LOOK_SPAN),
            true => until,
        };
        let (reads, span) = match std::mem::take(&mut self.is_closing) {
            true => (false, span.min(CLOSING_SPAN)),
            false => (has_room, span),
        };
        let wanted = self.process.pipes.each_ref().map(|pipe| pipe.as_ref().filter(|_| reads).map(AsFd::as_fd));
        let stop = (!is_ending).then(|| stopped.as_fd());
        let ready = wait([Some(self.process.exited.as_fd()), stop, wanted[0], wanted[1]], span);
        if ready[1] {
            self.told = Some(hear(stopped, attempt));
        }
        for number in [0, 1] {
            if ready[2 + number] {
                self.read(number, PIECE_BYTES, attempt);
            }
        }
        ready[0]
    }

    fn find_ending(&mut self, attempt: &Attempt, deadline: Option<&(Instant, Ending)>, now: Instant) -> Option<Ending> {
        if let Some(ending) = self.told.take() {
            return Some(ending);
        }
        if let Some((_, ending)) = deadline.filter(|(at, _)| now >= *at) {
            return Some(ending.clone());
        }
        let most = attempt.job.spec.memory_bytes;
        let measured = self.is_watched(attempt).then(|| self.tree.processes.resident_bytes())?;
        let used_bytes =
            measured.inspect_err(|error| attempt.warn(format!("memory limits are not enforced: {error}"))).ok()?;
        (used_bytes > most).then_some(Ending::TooLarge { used_bytes })
    }

    /// Returns true if the task's memory has to be looked at, because the kernel doesn't limit it.
    fn is_watched(&self, attempt: &Attempt) -> bool {
        attempt.job.spec.memory_bytes > 0 && self.tree.cgroup.is_none()
    }

    /// Reads what is in the pipes after the exit. What others write later doesn't count. False: the attempt was told to stop
    /// before everything was taken.
    fn drain(&mut self, attempt: &mut Attempt, stopped: &PipeReader) -> bool {
        for number in [0, 1] {
            let waits = self.process.pipes[number].as_ref().and_then(|pipe| ioctl_fionread(pipe).ok());
            let mut left = waits.unwrap_or(0) as usize;
            while left > 0 {
                if !attempt.sink.wait_for_room(|| is_stopped(stopped)) {
                    return false;
                }
                match self.read(number, left, attempt) {
                    0 => break,
                    length => left = left.saturating_sub(length),
                }
            }
        }
        true
    }

    /// Reads one piece of at most `most` bytes from a pipe, and returns its length.
    ///
    /// Not inlined, so that the buffer is on the stack no longer than needed.
    #[inline(never)]
    fn read(&mut self, number: usize, most: usize, attempt: &mut Attempt) -> usize {
        let Some(pipe) = &mut self.process.pipes[number] else { return 0 };
        // The buffer isn't zeroed: that would take longer than reading what most tasks write.
        let mut room = [MaybeUninit::uninit(); PIECE_BYTES];
        let room = &mut room[..most.min(PIECE_BYTES)];
        let length = retry_on_intr(|| {
            let (piece, _) = read(&*pipe, &mut *room)?;
            if !piece.is_empty() && !attempt.take_words(piece) {
                attempt.sink.take(CHANNELS[number], piece);
            }
            Ok(piece.len())
        });
        match length {
            Ok(length @ 1..) => length,
            _ => {
                self.process.pipes[number] = None;
                self.is_closing = true;
                0
            }
        }
    }
}

/// Reads why the attempt is to end: a byte stands for an order, and a closed pipe for a stop.
fn hear(mut stopped: &PipeReader, attempt: &Attempt) -> Ending {
    let has_order = stopped.read(&mut [0]).is_ok_and(|length| length > 0);
    match attempt.stop.ordered().filter(|_| has_order) {
        Some(Order::Retire) => Ending::Retired,
        Some(Order::End(problem)) => Ending::Unwell { problem },
        None => Ending::Stopped,
    }
}

fn signal_of(service: &Service) -> Signal {
    titan_platform::signals::from_linux_number(service.stop_signal).unwrap_or(Signal::TERM)
}

fn reason_of(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Failed { reason, .. } => reason.clone(),
        _ => "cannot run the health check".to_owned(),
    }
}

/// Returns when a task with a checkpoint has to be stopped, so that the checkpoint is saved before the allocation ends.
fn preemption(attempt: &Attempt) -> Option<Instant> {
    let (end, length) = attempt.host.allocation.filter(|_| attempt.command.checkpoint.is_some())?;
    end.checked_sub((Duration::from_millis(attempt.job.spec.kill_after_ms) + CHECKPOINT_MARGIN).min(length / 3))
}

/// Returns true if the process was killed by SIGKILL, or says, as shells do, that its command was.
fn was_killed(used: &Used) -> bool {
    let kill = Signal::KILL.as_raw();
    used.status.signal() == Some(kill) || used.status.code() == Some(128 + kill)
}
