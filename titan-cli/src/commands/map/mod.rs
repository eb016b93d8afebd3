//! `titan map COMMAND`: runs a command once for each value.
//!
//! # Layout
//! - [`args`]: the options; this file: from them to a batch.
//! - [`sources`], [`lists`]: where the values come from, and how they are read.
//! - [`split`]: chunks of a stream instead of values.
//! - [`job`]: what is run for each of them.
//! - [`staged`]: looks for files that were forgotten. [`collisions`]: for outputs that several tasks would write.
//! - [`logged`]: skips tasks that a job log has already. [`unlogged`]: and those that have finished without reaching it.
//! - [`gnu`]: options of GNU parallel that are refused, or change nothing.
//! - [`checks`], [`dry_run`]: checks and output before anything starts.

pub(crate) mod args;
pub(crate) mod checks;
mod collisions;
mod dry_run;
mod gnu;
pub(crate) mod job;
pub(crate) mod lists;
mod logged;
pub(crate) mod sources;
mod split;
mod staged;
mod unlogged;

use std::io::{self, IsTerminal};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use titan_config::Error;
use titan_config::pattern::Pattern;
use titan_config::pattern::language::{Language, Plus};
use titan_config::pattern::packing::Packing;
use titan_config::values::combine::Tasks;
use titan_config::values::header::Header;
use titan_engine::tasks::spec::workdir;
use titan_lifecycle::{NewBatch, OpenBatch, StartOptions};
use titan_proto::command::{Word, Workdir};
use titan_spec::batch::job::words_of;
use titan_spec::batch::printing::{Destination, Order, Tag, TaskOutput};
use titan_spec::batch::{Batch, Job, Kind, Lists, Printing, Rules, Source, SourceKind, Stdin, Values};
use titan_store::dir::BatchDir;
use titan_store::values;

use super::frontend;
use crate::exit::{self, Failure};
use crate::tell::warnings;
use args::{MAX_COMMAND_BYTES, MapArgs};
use unlogged::Unlogged;

pub(crate) fn run(args: &MapArgs) -> Result<u8, Failure> {
    let mut batch = with_options(args, args.common.new_batch("map", Kind::Command)?);
    checks::check(args)?;
    let options = &args.values;
    job::check_texts(options)?;
    let separator = options.arg_sep.clone().unwrap_or_else(|| ":::".into());
    let (command, after_command) = sources::split(&args.words, &separator, options.arg_file_sep.as_deref());
    job::check_command(&command, !after_command.is_empty(), args, &batch)?;
    gnu::warn_of_shell_syntax(&command, args);
    let sources = all_sources(args, after_command)?;
    let chunk = args.split.stdin(&sources)?;
    let slots = batch.cluster.hosts.iter().map(|host| host.guessed_slots() as usize).sum();
    let (mut lists, intake) = lists::of(args, sources, slots)?;
    if let Some(intake) = intake.as_ref().filter(|_| args.printing.dry_run) {
        intake.set_dry_run();
    }
    // The lists are opened again when the batch runs, and warnings about them are shown then.
    let mut tasks = values::open(&lists, &batch.folder, intake.as_ref(), &warnings(args.printing.dry_run))?;
    let names: Vec<_> = tasks.headers.iter().flat_map(Header::names).cloned().collect();
    let language = Language {
        whole: options.replace.as_deref().map_or(b"{}", OsStrExt::as_bytes),
        names: &names,
        values: tasks.width,
        headers: &tasks.headers,
        renamed: &args.gnu.renamed,
        plus: options.plus.then(|| Plus { total: tasks.total.filter(|_| !options.is_packed()) }),
    };
    if let Some(text) = &args.printing.tagstring {
        batch.printing.tasks = task_output(args, Some(job::tag(text, &language)?));
    }
    let env = checks::variables(&args.process.env)?;
    let mut job = job::job(args, &batch, &command, &language, env, chunk)?;
    if let Some(mode) = options.pack_mode() {
        let max_bytes = options.max_chars.unwrap_or(MAX_COMMAND_BYTES) as usize;
        let packing = job.pack(mode, max_bytes, slots).map_err(Error::from)?;
        lists.packing = Some(Packing { max_rows: options.max_args.map(|count| count.max(1) as usize), ..packing });
    }
    tasks = lists.packed(tasks);
    job.values = Values::Lists(Lists { names: names.clone(), ..lists });
    if let Some(error) = tasks.problem.take() {
        return Err(Error::from(error).into());
    }
    set_jobs(args, &mut batch, job)?;
    check(args, &batch, &mut tasks)?;
    let done = logged::done(&args.printing)?;
    if args.printing.dry_run {
        return dry_run::dry_run(&batch, tasks.values, &done);
    }
    let batch_dir = args.common.state.batch_dir.as_deref();
    let adds_to_logs = args.printing.resume || args.printing.resume_failed;
    let unlogged = adds_to_logs.then(|| Unlogged::find(&batch, batch_dir, args.printing.resume_failed)).flatten();
    let options = StartOptions { appends_to_logs: adds_to_logs, ..frontend::start_options(&args.common.state) };
    let mut new = NewBatch::create(batch, options, frontend::terminal())?;
    let OpenBatch { batch, directory, past, .. } = &mut new.0;
    if let Some(intake) = intake {
        let cannot =
            |error| Failure::plain(exit::CANNOT_WRITE, format!("cannot save the values read from the pipe: {error}"));
        directory.take_in(intake).map_err(cannot)?;
    }
    if batch.jobs.iter().any(|job| job.stdin == Stdin::Kept) {
        keep_stdin(directory)?;
    }
    logged::leave_out(&done, unlogged.as_ref(), batch, directory, past)?;
    drop(unlogged);
    Ok(crate::batch::run(new.open()?, &args.common.state)?)
}

/// Adds what `titan map` alone has options for.
pub(crate) fn with_options(args: &MapArgs, batch: Batch) -> Batch {
    let process = &args.process;
    let printing = &args.printing;
    Batch {
        rules: Rules {
            halt: process.halt,
            start_delay: process.delay.unwrap_or_default(),
            max_load: process.load,
            min_free_memory_bytes: process.memfree,
            kill_after: process.kill_after,
            ..batch.rules
        },
        printing: Printing {
            tasks: task_output(args, None),
            results: printing.results.clone(),
            joblog: printing.joblog.clone(),
            ..batch.printing
        },
        ..batch
    }
}

fn task_output(args: &MapArgs, tag_pattern: Option<Pattern>) -> TaskOutput {
    let options = &args.printing;
    let order = if options.keep_order { Order::Input } else { Order::Completion };
    let has_tag = options.tag || args.process.each_host;
    let tag = tag_pattern.map_or(if has_tag { Tag::Values } else { Tag::None }, Tag::Pattern);
    // Clap rejects the combinations of these options, except --json with --no-output.
    if args.common.noise.json {
        TaskOutput::Json { order, is_mute: options.no_output }
    } else if options.line_buffer {
        TaskOutput::Lines { tag }
    } else if options.no_output {
        TaskOutput::Grouped { order, tag, destination: Destination::Nowhere }
    } else if options.to_files {
        let directory = options.tmpdir.clone().unwrap_or_else(std::env::temp_dir);
        let destination = Destination::Files(std::path::absolute(&directory).unwrap_or(directory));
        TaskOutput::Grouped { order, tag, destination }
    } else {
        TaskOutput::grouped(order, tag)
    }
}

/// Returns all sources of values: those of `-a`, then those after the command. Without any, values come from stdin.
pub(crate) fn all_sources(args: &MapArgs, after_command: Vec<Source>) -> Result<Vec<Source>, Failure> {
    let file = |name: PathBuf| Source { kind: SourceKind::File(name), is_linked: false };
    let mut sources: Vec<Source> = args.values.arg_files.iter().map(|name| file(name.into())).collect();
    sources.extend(after_command);
    if args.process.each_host {
        if !sources.is_empty() {
            let problem = "--each-host takes no values: the command runs once on every host";
            return Err(Failure::hinted(exit::USAGE, problem, "remove either the values or --each-host"));
        }
        sources.push(Source { kind: SourceKind::Values(Vec::new()), is_linked: false });
    }
    if sources.is_empty() {
        if args.common.detach.detach && io::stdin().is_terminal() {
            let problem = "cannot read values from the terminal with --detach";
            return Err(Failure::hinted(
                exit::USAGE,
                problem,
                "pass the values as arguments (titan map … ::: a b c) or in a file (-a FILE)",
            ));
        }
        sources.push(file("-".into()));
    }
    if args.values.no_run_if_empty {
        sources::remove_empty(&mut sources);
    }
    Ok(sources)
}

pub(crate) fn set_jobs(args: &MapArgs, batch: &mut Batch, job: Job) -> Result<(), Error> {
    if args.process.each_host {
        return Ok(batch.run_on_each_host(&job)?);
    }
    batch.jobs = vec![job];
    Ok(())
}

/// Checks the command with the first values, as far as they are known without waiting.
fn check(args: &MapArgs, batch: &Batch, tasks: &mut Tasks) -> Result<(), Failure> {
    let Some(job) = batch.jobs.first() else { return Ok(()) };
    let checks_files = !args.files.no_stage_check && workdir(batch, job) == Workdir::Scratch;
    // With --halt, one task may be meant to write the output.
    let compares_outputs = checks_files && !job.outputs.is_empty() && batch.rules.halt.is_none();
    let count = tasks.total.map_or(0, |_| if compares_outputs { collisions::MAX_TASKS } else { 1 });
    let known: Vec<_> = tasks.values.by_ref().take(count).collect();
    if compares_outputs {
        collisions::check(batch, job, known.iter().flatten())?;
    }
    let first = known.first().and_then(|values| values.as_ref().ok()).cloned();
    let rest = std::mem::replace(&mut tasks.values, Box::new(std::iter::empty()));
    tasks.values = Box::new(known.into_iter().chain(rest));
    let command = match &job.run {
        titan_spec::batch::Run::Command(_) => words_of(&job.run, first.as_deref().unwrap_or_default(), 1),
        _ => Vec::new(),
    };
    let command: Vec<Vec<u8>> = command.iter().map(Word::shown).collect();
    checks::function(&batch.cluster, &command, &job.env)?;
    batch.check_allocations(&job.request).map_err(Error::from)?;
    if checks_files {
        staged::check(batch, job, &command, first.as_ref())?;
    }
    Ok(())
}

/// Copies titan's own stdin to a file that every task reads.
fn keep_stdin(directory: &BatchDir) -> Result<(), Failure> {
    let keep = || {
        let mut file = titan_store::make_file(&directory.path().join("stdin"))?;
        io::copy(&mut io::stdin().lock(), &mut file)?;
        titan_platform::fs::sync(&file)
    };
    keep().map_err(|error: io::Error| {
        Failure::plain(exit::CANNOT_WRITE, format!("cannot save stdin for the tasks: {error}"))
    })
}
