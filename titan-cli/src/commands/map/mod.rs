//! `titan map COMMAND`: runs a command once for each value.
//!
//! This module builds a batch from the options in [`args`], using these submodules:
//!
//! - [`sources`] and [`lists`] parse and open the sources of values.
//! - [`split`] divides a stream into chunks, for `--pipe` and `--pipepart`.
//! - [`job`] builds the job from the command and its options.
//! - [`checks`], [`undeclared_inputs`] and [`collisions`] reject mistakes before any task starts.
//! - [`misplaced_options`], [`command_mistakes`], [`literal_syntax`] and [`unused_stdin`] report input that does not
//!   have its usual effect.
//! - [`gnu`] handles the GNU parallel options that Titan ignores or rejects.
//! - [`dry_run`] prints the commands without running them.

pub(crate) mod args;
pub(crate) mod checks;
mod collisions;
mod command_mistakes;
mod dry_run;
mod gnu;
pub(crate) mod job;
pub(crate) mod lists;
mod literal_syntax;
mod misplaced_options;
pub(crate) mod sources;
mod split;
mod undeclared_inputs;
mod unused_stdin;

use std::io::{self, IsTerminal};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use titan_config::Error;
use titan_config::templates::Template;
use titan_config::templates::packing::PackingLimits;
use titan_config::templates::parser::{PlusOptions, Syntax};
use titan_config::templates::value_scope::ValueScope;
use titan_config::values::combine::TaskInputs;
use titan_config::values::header::TableHeader;
use titan_engine::tasks::feed::ValueObserver;
use titan_engine::tasks::spec::workdir;
use titan_lifecycle::logs::joblog_resume::{self, LoggedTasks};
use titan_lifecycle::logs::previous_batch;
use titan_lifecycle::logs::unlogged_results::UnloggedResults;
use titan_lifecycle::{NewBatch, OpenBatch, StartOptions};
use titan_proto::command::{CommandArg, TaskWorkdir};
use titan_spec::batch::output::{LineTag, OutputDestination, OutputOrder, TaskOutputMode};
use titan_spec::batch::{
    Batch, BatchKind, BatchSettings, Job, JobValues, ListSource, ListSourceKind, OutputSettings, StdinSpec, ValueLists,
};
use titan_store::dir::BatchDir;
use titan_store::values;

use super::frontend;
use crate::exit::{self, CliError};
use crate::stdio::warning_handler;
use args::{MAX_COMMAND_BYTES, MapArgs};

/// Number of tasks whose values are inspected for warnings.
const INSPECTED_ROWS: usize = 100;
/// Number of tasks whose values are validated before the batch starts. A later task with invalid values fails.
const VALIDATED_ROWS: usize = 100_000;

/// Runs `titan map`, and returns the exit code.
pub(crate) fn run(args: &MapArgs) -> Result<u8, CliError> {
    let reporting = &args.common.reporting;
    let value_options = &args.values;
    job::check_nonempty_options(value_options)?;
    let separator = value_options.arg_sep.clone().unwrap_or_else(|| ":::".into());
    let (command, inline_sources) =
        sources::split_command(&args.command_and_sources, &separator, value_options.arg_file_sep.as_deref());
    if !value_options.skip_option_check {
        reporting.warn(misplaced_options::check(&inline_sources)?);
    }
    let mut batch = apply_options(args, args.common.new_batch(&args.name, BatchKind::Command)?);
    checks::check_options(args)?;
    reporting.warn(command_mistakes::find_mistyped_separator(args, !inline_sources.is_empty()));
    job::check_command(&command, !inline_sources.is_empty(), args, &batch)?;
    let sources = collect_sources(args, inline_sources)?;
    let chunk_stdin = args.split.chunk_stdin(&sources)?;
    reporting.warn(unused_stdin::find_warning(args, &command, &sources));
    let slot_count = batch.cluster.hosts.iter().map(|host| host.guessed_slots() as usize).sum();
    let (mut lists, saved_pipe) = lists::build(args, sources, slot_count)?;
    if args.printing.dry_run
        && let Some(saved_pipe) = saved_pipe.as_ref()
    {
        saved_pipe.set_dry_run();
    }
    // Show warnings about the values only in a dry run. A real run opens the lists again later, and shows the warnings
    // then.
    let mut task_inputs =
        values::open(&lists, &batch.working_dir, saved_pipe.as_ref(), &warning_handler(args.printing.dry_run))?;
    // Reading ahead in a pipe could block.
    let can_read_ahead = saved_pipe.is_none() && !args.split.is_active();
    let first_rows = task_inputs.peek(if can_read_ahead { INSPECTED_ROWS } else { 0 });
    let column_names: Vec<_> = task_inputs.headers.iter().flat_map(TableHeader::names).cloned().collect();
    let task_count = if value_options.is_packed() { None } else { task_inputs.task_count };
    let scope = ValueScope {
        syntax: Syntax {
            default_placeholder: value_options.replace.as_deref().map_or(b"{}", OsStrExt::as_bytes),
            custom_placeholders: &args.gnu.custom_placeholders,
            plus: value_options.plus.then_some(PlusOptions { task_count }),
            ..ValueScope::STANDARD.syntax
        },
        column_names: &column_names,
        value_count: task_inputs.values_per_task,
        headers: &task_inputs.headers,
        allows_regex_counts: value_options.replace.is_some() || args.split.is_active(),
    };
    reporting.warn(literal_syntax::find_warnings(args, &scope));
    reporting.warn(command_mistakes::find_misread_braces(args, &command, &scope, first_rows.first()));
    if let Some(text) = &args.printing.tagstring {
        batch.output.mode = task_output_mode(args, Some(job::parse_tagstring(text, &scope)?));
    }
    let env = checks::parse_env_arguments(&args.process.env)?;
    let mut job = job::build(args, &batch, &command, &scope, &env, chunk_stdin)?;
    reporting.warn(gnu::shell_syntax_warning(&command));
    if let Some(mode) = value_options.pack_mode() {
        let max_bytes = value_options.max_chars.unwrap_or(MAX_COMMAND_BYTES) as usize;
        let packing = job.enable_packing(mode, max_bytes, slot_count).map_err(Error::from)?;
        lists.packing =
            Some(PackingLimits { max_rows: value_options.max_args.map(|count| count.max(1) as usize), ..packing });
    }
    task_inputs = lists.apply_packing(task_inputs);
    job.values = JobValues::Lists(ValueLists { column_names: column_names.clone(), ..lists });
    if let Some(error) = task_inputs.early_error.take() {
        return Err(Error::from(error).into());
    }
    if can_read_ahead {
        check_values(&job, &mut task_inputs)?;
    }
    set_jobs(args, &mut batch, job)?;
    let value_observer = check_first_tasks(args, &batch, &mut task_inputs)?;
    let retry_failed = args.printing.resume_failed;
    let append_to_logs = args.printing.resume || retry_failed;
    let logged_tasks = match &args.printing.joblog {
        Some(path) if append_to_logs => joblog_resume::read_logged_tasks(path, retry_failed)?,
        _ => LoggedTasks::new(),
    };
    if args.printing.dry_run {
        return dry_run::dry_run(&batch, task_inputs.values, &logged_tasks);
    }
    let storage_dir = args.common.storage.batch_dir.as_deref();
    let previous =
        if append_to_logs { previous_batch::find(&batch, storage_dir, &*frontend::terminal())? } else { None };
    let unlogged_results = previous
        .as_ref()
        .and_then(|previous| UnloggedResults::load(previous, &batch, retry_failed, &*frontend::terminal()));
    let mut start_options = StartOptions { append_to_logs, ..frontend::start_options(&args.common.storage, &batch) };
    start_options.engine_options.value_observers.extend(value_observer);
    let mut new_batch = NewBatch::create(batch, start_options, frontend::terminal())?;
    let OpenBatch { batch, directory, recovered, .. } = &mut new_batch.0;
    if let Some(saved_pipe) = saved_pipe {
        let save_error =
            |error| CliError::new(exit::CANNOT_WRITE, format!("cannot save the values read from the pipe: {error}"));
        directory.attach_pipe(saved_pipe).map_err(save_error)?;
    }
    if batch.jobs.iter().any(|job| job.stdin == StdinSpec::Saved) {
        save_stdin(directory)?;
    }
    if let Some(warning) = joblog_resume::skip_finished_tasks(
        &logged_tasks,
        previous.as_ref(),
        unlogged_results.as_ref(),
        batch,
        directory,
        recovered,
    )? {
        crate::stdio::print_stderr(&format!("titan: warning: {warning}"));
    }
    // Release the lock on the previous batch's directory before the new batch runs.
    drop(unlogged_results);
    let open_batch = new_batch.open()?;
    if let Some(previous) = previous {
        // The previous batch may have just expired, and then needs no mark.
        let _ = previous.mark_continued();
    }
    Ok(crate::batch::run(open_batch)?)
}

/// Applies the batch settings that only `titan map` has options for.
pub(crate) fn apply_options(args: &MapArgs, batch: Batch) -> Batch {
    let process = &args.process;
    let printing = &args.printing;
    Batch {
        settings: BatchSettings {
            halt: process.halt,
            start_delay: process.delay.unwrap_or_default(),
            max_load: process.load,
            min_free_memory_bytes: process.memfree,
            kill_after: process.kill_after,
            updates_conda: process.update_conda,
            ..batch.settings
        },
        output: OutputSettings {
            mode: task_output_mode(args, None),
            results_dir: printing.results.clone(),
            joblog_path: printing.joblog.clone(),
            ..batch.output
        },
        ..batch
    }
}

fn task_output_mode(args: &MapArgs, tag_template: Option<Template>) -> TaskOutputMode {
    let printing = &args.printing;
    let order = if printing.keep_order { OutputOrder::Input } else { OutputOrder::Completion };
    let has_tag = printing.tag || args.process.each_host;
    let tag = tag_template.map_or(if has_tag { LineTag::Values } else { LineTag::None }, LineTag::Template);
    // Clap rejects any combination of these options, except `--json` with `--no-output`.
    if args.process.embedded {
        TaskOutputMode::LiveJson
    } else if args.common.reporting.json {
        TaskOutputMode::Json { order, is_muted: printing.no_output }
    } else if printing.line_buffer {
        TaskOutputMode::Lines { tag }
    } else if printing.no_output {
        TaskOutputMode::Grouped { order, tag, destination: OutputDestination::Discard }
    } else if printing.to_files {
        let directory = printing.tmpdir.clone().unwrap_or_else(std::env::temp_dir);
        let destination = OutputDestination::Files(std::path::absolute(&directory).unwrap_or(directory));
        TaskOutputMode::Grouped { order, tag, destination }
    } else {
        TaskOutputMode::grouped(order, tag)
    }
}

/// Returns the `-a` files, followed by the sources that come after the command. Defaults to stdin if there are none.
pub(crate) fn collect_sources(args: &MapArgs, inline_sources: Vec<ListSource>) -> Result<Vec<ListSource>, CliError> {
    let file_source = |path: PathBuf| ListSource { kind: ListSourceKind::File(path), is_linked: false };
    let mut sources: Vec<ListSource> = args.values.arg_files.iter().map(|path| file_source(path.into())).collect();
    sources.extend(inline_sources);
    if args.process.each_host {
        if !sources.is_empty() {
            let message = "--each-host takes no values: the command runs once on every host";
            return Err(CliError::with_hint(exit::USAGE, message, "remove either the values or --each-host"));
        }
        // Add an empty source, so that values are not read from stdin.
        sources.push(ListSource { kind: ListSourceKind::Values(Vec::new()), is_linked: false });
    }
    if sources.is_empty() {
        if args.common.detach.detach && io::stdin().is_terminal() {
            let message = "cannot read values from the terminal with --detach";
            return Err(CliError::with_hint(
                exit::USAGE,
                message,
                "pass the values as arguments (titan map … ::: a b c) or in a file (-a FILE)",
            ));
        }
        sources.push(file_source("-".into()));
    }
    if args.values.no_run_if_empty {
        sources::remove_empty_values(&mut sources);
    }
    Ok(sources)
}

/// Sets the batch's jobs to `job`, or to one copy of `job` per host with `--each-host`.
pub(crate) fn set_jobs(args: &MapArgs, batch: &mut Batch, job: Job) -> Result<(), Error> {
    if args.process.each_host {
        return Ok(batch.assign_job_to_each_host(&job)?);
    }
    batch.jobs = vec![job];
    Ok(())
}

/// Rejects the values with which one of the first tasks would fail before it starts.
fn check_values(job: &Job, task_inputs: &mut TaskInputs) -> Result<(), Error> {
    if job.limits.templates.has_placeholders() || job.runs_values() || job.templates().any(Template::rounds_numbers) {
        for (number, values) in (1..).zip(task_inputs.peek(VALIDATED_ROWS)) {
            let for_task = |error: Error| error.map_message(|message| format!("task {number}: {message}"));
            job.check_numbers(&values).map_err(|error| for_task(error.into()))?;
            job.check_value_script(&values).map_err(|error| for_task(error.into()))?;
            job.limits.for_row(&values, number)?;
        }
    }
    Ok(())
}

/// Checks the command and files of the first tasks.
///
/// If the number of tasks is unknown, as with a pipe, no values are read, because reading could block.
fn check_first_tasks(
    args: &MapArgs,
    batch: &Batch,
    task_inputs: &mut TaskInputs,
) -> Result<Option<ValueObserver>, CliError> {
    let Some(job) = batch.jobs.first() else { return Ok(None) };
    let should_check_files = !args.files.skip_file_checks && workdir(batch, job) == TaskWorkdir::Scratch;
    // With `--halt`, tasks may share an output on purpose, because only one of them is expected to write it.
    let should_compare_outputs = should_check_files && !job.outputs.is_empty() && batch.settings.halt.is_none();
    let prefetch_count =
        task_inputs.task_count.map_or(0, |_| if should_compare_outputs { collisions::MAX_CHECKED_TASKS } else { 1 });
    let prefetched_values = task_inputs.peek(prefetch_count);
    if should_compare_outputs {
        collisions::check(batch, job, prefetched_values.iter())?;
    }
    let first_values = prefetched_values.into_iter().next();
    let command = match &job.run {
        titan_spec::batch::RunSpec::Command(_) => {
            job.expand_command(first_values.as_deref().unwrap_or_default(), /* task number */ 1, None)
        }
        _ => Vec::new(),
    };
    let command: Vec<Vec<u8>> = command.iter().map(CommandArg::preview).collect();
    checks::check_shell_function(&batch.cluster, &command, &job.env)?;
    batch.check_allocations(&job.limits.request).map_err(Error::from)?;
    if !should_check_files {
        return Ok(None);
    }
    undeclared_inputs::check(batch, job, &command, first_values.as_ref())?;
    let awaits_values = first_values.is_none() && !job.stdin.is_chunk() && !job.is_embedded;
    Ok(awaits_values.then(|| undeclared_inputs::check_when_read(batch)))
}

/// Saves Titan's stdin to a file in the batch directory, so that every task can read it.
fn save_stdin(directory: &BatchDir) -> Result<(), CliError> {
    let save = || {
        let mut file = titan_fs::create_private_file(&directory.path().join("stdin"))?;
        io::copy(&mut io::stdin().lock(), &mut file)?;
        titan_platform::fs::sync(&file)
    };
    save().map_err(|error: io::Error| {
        CliError::new(exit::CANNOT_WRITE, format!("cannot save stdin for the tasks: {error}"))
    })
}
