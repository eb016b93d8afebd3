//! `titan logs`: shows the events of a batch, the output of one of its tasks, or the log of a service.
//!
//! # Layout
//! - this file: the arguments, and the output of a task; [`attempts`]: that of its attempts that did not complete.
//! - [`events`]: the events of a batch.
//! - [`services`], [`managers`]: the logs of services and of manager replicas.

mod attempts;
mod events;
mod managers;
mod services;

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use titan_collections::SortedMap;
use titan_config::text::printable;
use titan_control::client::{Client, Snapshot};
use titan_manager::Record;
use titan_manager::journal::{Entry, Past};
use titan_proto::capture::{Channel, Splitter};
use titan_proto::id::{AttemptId, TaskId};
use titan_store::live::Live;
use titan_store::owner::Owner;
use titan_store::spool::{StoredResult, kept};
use titan_store::view::label;
use titan_store::{Store, Stored, view};

use self::services::Logs;
use super::frontend;
use super::status::looks_again;
use crate::exit::{self, Failure};
use crate::options::StateArgs;
use crate::signals::Signals;

/// Show the event log of a batch, or the stdout and stderr of a task or service
#[derive(Debug, Args)]
#[command(after_help = LOGS_EXAMPLES)]
pub(crate) struct LogsArgs {
    /// Batch ID, ID prefix or name
    #[arg(value_name = "BATCH")]
    batch: String,
    /// Task number, JOB:NUMBER or service name [default: show the event log]
    #[arg(value_name = "TASK")]
    task: Option<String>,
    /// Keep printing new events or output until the batch finishes
    #[arg(short, long)]
    follow: bool,
    /// Show the output of every attempt of the task, not only of the last one
    #[arg(long, requires = "task", conflicts_with = "follow")]
    all_attempts: bool,
    /// Show the diagnostic log of each manager replica of a detached batch
    #[arg(long, conflicts_with_all = ["task", "follow"])]
    managers: bool,
    #[command(flatten)]
    state: StateArgs,
    /// Print one JSON object per line
    #[arg(long, help_heading = "Output")]
    json: bool,
}

const LOGS_EXAMPLES: &str = "\
Examples:
  titan logs k3f9            Show the events of batch k3f9, including each failure's exit code
  titan logs -f k3f9         Follow the events until the batch finishes
  titan logs k3f9 17         Show the stdout and stderr of task 17
  titan logs video stamp:7   Show the output of task 7 of job 'stamp' in batch 'video'
  titan logs -f k3f9 db      Follow the log of service 'db'

'titan status' shows the most recent batch's ID and failed tasks; 'titan batches' lists
all batches. Retry failed tasks with 'titan resume BATCH --retry-failed'.";

/// Time between two looks at the batch with `-f`, and between two questions to hosts that run it.
const LOOK_SPAN: Duration = Duration::from_millis(300);
const ASK_SPAN: Duration = Duration::from_secs(2);
const READ_BYTES: usize = 64 << 10;

pub(super) fn run(args: &LogsArgs) -> Result<u8, Failure> {
    let store = Store::existing(args.state.batch_dir.as_deref())?;
    let batch = store.named(&args.batch).map_err(|error| match (&args.task, args.batch.parse::<u32>()) {
        (None, Ok(task)) => {
            error.with_hint(format!("to show task {task}, also specify its batch: titan logs BATCH {task}"))
        }
        _ => error,
    })?;
    if args.managers {
        return titan_engine::runtime::block_on(managers::show(&batch, args.json));
    }
    let source = Source::of(batch)?;
    match &args.task {
        Some(task) => titan_engine::runtime::block_on(written(args, source, task)),
        None => titan_engine::runtime::block_on(events::print(args, source)),
    }
}

/// A batch that is read: where it is, or as its hosts have told of it.
struct Source {
    batch: Stored,
    snapshot: Option<Snapshot>,
}

impl Source {
    fn of(batch: Stored) -> Result<Self, Failure> {
        let snapshot = frontend::handle(batch.clone()).current_state()?.copy;
        Ok(Self { batch, snapshot })
    }

    /// Returns the batch with the directory that tells of it.
    fn seen(&self) -> Stored {
        let path = self.snapshot.as_ref().map_or(&self.batch.path, |snapshot| &snapshot.path);
        Stored { path: path.clone(), ..self.batch.clone() }
    }

    fn is_running(&self) -> bool {
        match &self.snapshot {
            Some(snapshot) => Live::read(&snapshot.path).is_none_or(|live| live.end.is_none()),
            None => !matches!(Owner::of(&self.batch.path), Owner::Nobody),
        }
    }

    /// Waits until there may be more. Returns false if a signal says that the user has seen enough.
    async fn looks_again(&mut self, signals: &mut Signals) -> Result<bool, Failure> {
        let span = if self.snapshot.is_some() { ASK_SPAN } else { LOOK_SPAN };
        if !looks_again(signals, span, &self.batch).await {
            return Ok(false);
        }
        // The old copy is removed first, because the new one has the same path.
        self.snapshot = None;
        self.snapshot = Client::new(&self.batch).snapshot().await?;
        Ok(true)
    }
}

/// Prints the output of a task; with `-f` also what it writes from then on.
async fn written(args: &LogsArgs, mut source: Source, word: &str) -> Result<u8, Failure> {
    let mut signals = Signals::listen()?;
    let past = view::past(&source.seen().path)?;
    let task = find_task(&past, word)?;
    if let Some(logs) = logs_of(&source.seen().path, &past, word, task) {
        return tell_logs(args, source, logs, signals).await;
    }
    let mut has_printed = args.all_attempts && attempts::print(&source, task, usize::MAX, args.json)?;
    let mut sources: SortedMap<String, Tail> = SortedMap::new();
    loop {
        let is_running = source.is_running();
        let batch = source.seen();
        let counted = counted_attempt(&batch, task)?;
        let open = open(&source, task, counted);
        let is_over = open.is_over;
        if let Some((name, file)) = open.file {
            // The output of an attempt may move to another file when the task ends, and hosts tell of it in a new file each time. What was
            // printed from the file before is skipped there.
            let last = sources.values().next_back().filter(|_| is_over).map(|tail| tail.told);
            let before = source.snapshot.as_ref().and_then(|_| sources.remove(&name)).map(|tail| tail.told);
            let told = before.or(last).unwrap_or_default();
            let begin = || Tail { file, splitter: Splitter::default(), told: [0, 0], to_skip: told };
            sources.entry(name).or_insert_with(begin).tell(args.json, task)?;
        }
        if !args.follow || is_over || !is_running {
            has_printed |= !sources.is_empty();
            if !has_printed && (counted.is_some() || !attempts::print(&source, task, 1, args.json)?) {
                explain_nothing(&batch, &past, task);
            }
            return Ok(exit::SUCCESS);
        }
        if !source.looks_again(&mut signals).await? {
            return Ok(exit::SUCCESS);
        }
    }
}

/// Returns the logs that are meant, if the task is a replica of a service: the log of one replica, or of all.
fn logs_of(batch: &Path, past: &Past, word: &str, task: TaskId) -> Option<Logs> {
    let all = (0..past.tasks_of(task.job)).map(|index| TaskId { index, ..task });
    let meant = all.filter(|one| !word.contains(':') || *one == task);
    Logs::of(batch, meant.map(|task| (task, label(&past.names, task))))
}

async fn tell_logs(args: &LogsArgs, mut source: Source, mut logs: Logs, mut signals: Signals) -> Result<u8, Failure> {
    loop {
        let is_last = !args.follow || !source.is_running();
        logs.tell(&source.seen().path, args.json, is_last)?;
        if is_last || !source.looks_again(&mut signals).await? {
            return Ok(exit::SUCCESS);
        }
    }
}

fn explain_nothing(batch: &Stored, past: &Past, task: TaskId) {
    let label = label(&past.names, task);
    let why = match past.is_told(task) {
        true => {
            "has no stored output: either the task printed nothing, or its output exceeded the log size limit (use \
             --results DIR to save all output)"
        }
        false if past.has_ended(task) => "has no output",
        false => "has no output yet",
    };
    crate::tell::to_stderr(&format!("titan: task {} of batch {} {why}", printable(&label), batch.id));
}

/// The output of a task, in the place where it is at the moment.
struct Open {
    /// The file, and a name that stays the same as long as the file does.
    file: Option<(String, StoredResult)>,
    is_over: bool,
}

/// Returns the attempt that brought a task to its end, if that attempt left a result.
fn counted_attempt(batch: &Stored, task: TaskId) -> Result<Option<AttemptId>, Failure> {
    let mut counted = None;
    view::read(&batch.path, |entry| match entry {
        Entry::Manager { record: Record::Ended { end, .. }, .. } if end.task == task => {
            counted = end.attempt.filter(|_| end.has_result);
        }
        Entry::Reopened { task: reopened } if reopened == task => counted = None,
        _ => {}
    })?;
    Ok(counted)
}

fn open(source: &Source, task: TaskId, counted: Option<AttemptId>) -> Open {
    let batch = source.seen();
    let result_in = |directory: &Path| {
        let undelivered = || File::open(directory.join("spool").join(task.to_string())).ok().map(StoredResult::Long);
        kept::open(directory, task, counted).or_else(undelivered)
    };
    // The hosts of a detached batch do not send the results that this machine already has.
    let local = || source.snapshot.as_ref().and(counted).and_then(|_| result_in(&source.batch.path));
    if let Some(file) = result_in(&batch.path).or_else(local) {
        return Open { file: Some(("kept".to_owned(), file)), is_over: true };
    }
    let live = Live::read(&batch.path).unwrap_or_default();
    let mut running = live.workers.iter().flat_map(|worker| &worker.running);
    let attempt = running.find(|running| (running.job, running.task) == (task.job.0, task.index));
    let file = attempt.and_then(|running| {
        Some((running.attempt.clone(), kept::open_discarded(&batch.path, AttemptId::parse(&running.attempt)?)?))
    });
    Open { file, is_over: false }
}

/// A stream of records that may still grow.
struct Tail {
    file: StoredResult,
    splitter: Splitter,
    /// Bytes of stdout and of stderr that are printed (`told`), and that are still to be skipped (`to_skip`).
    told: [usize; 2],
    to_skip: [usize; 2],
}

impl Tail {
    /// Prints what was added since the last call.
    fn tell(&mut self, json: bool, task: TaskId) -> Result<(), Failure> {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let length = self.file.read(&mut buffer).map_err(|error| cannot_read(&error))?;
            if length == 0 {
                return Ok(());
            }
            let mut told = Ok(());
            let Self { splitter, told: counts, to_skip, .. } = self;
            let split = splitter.push(&buffer[..length], |channel, bytes| {
                let stream = match channel {
                    Channel::Stdout => 0,
                    Channel::Stderr => 1,
                    Channel::Entry | Channel::Content => return,
                };
                let skipped = to_skip[stream].min(bytes.len());
                to_skip[stream] -= skipped;
                counts[stream] += bytes.len();
                if told.is_ok() && skipped < bytes.len() {
                    told = tell_piece(stream, &bytes[skipped..], json, task);
                }
            });
            told?;
            split.map_err(|error| cannot_read(&io::Error::other(error)))?;
        }
    }
}

/// Prints a piece of stdout (0) or of stderr (1).
fn tell_piece(stream: usize, bytes: &[u8], json: bool, task: TaskId) -> Result<(), Failure> {
    if json {
        let stream = ["stdout", "stderr"][stream];
        let text = titan_lifecycle::logs::record::text(bytes);
        let object = json!({ "job": task.job.0, "task": task.index, "stream": stream, "text": text });
        return crate::tell::print_json("output", object).map(drop);
    }
    if stream == 1 {
        let _ = io::stderr().write_all(bytes);
        return Ok(());
    }
    crate::tell::print(bytes).map(drop)
}

fn cannot_read(error: &io::Error) -> Failure {
    Failure::plain(exit::CANNOT_WRITE, format!("cannot read the task's output: {error}"))
}

/// Finds the task that is meant by `17`, `JOB` or `JOB:17`.
pub(super) fn find_task(past: &Past, word: &str) -> Result<TaskId, Failure> {
    Ok(view::find_task(&past.names, |job| past.tasks_of(job), word)?)
}
