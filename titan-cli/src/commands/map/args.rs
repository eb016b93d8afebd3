//! The arguments of `titan map`. The doc comments on [`MapArgs`] and on the option fields are the `--help` text.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use titan_config::templates::shell::Interpreter;
use titan_config::units::{parse_duration, parse_size};
use titan_manager::RerunPolicy;
use titan_manager::{HaltPolicy, LoadLimit};
use titan_spec::batch::builder::GpuAmount;
use titan_spec::batch::packing::PackMode;
use titan_spec::option_parsers::{
    LabelConstraints, parse_checkpoint_interval, parse_halt, parse_load, parse_rerun, parse_resource, parse_where,
};

use super::gnu::GnuOptions;
use super::split::SplitOptions;
use crate::exit;
use crate::options::CommonOptions;

/// Run a command once per value, in parallel across hosts
#[derive(Debug, Args)]
#[command(
    override_usage = "titan map [OPTION…] [--] COMMAND [ARG…] [SOURCE…]\n       titan map [OPTION…] -s SCRIPT \
         [SOURCE…]\n\nA SOURCE is `::: VALUE…` or `:::: FILE…` (- for stdin). Without one, values are read from \
         stdin.\nWith several sources, Titan runs every combination of their values. To pair the values of \
         two\nsources one-to-one instead, start the second source with :::+ or ::::+.\nWithout a command, each \
         value is run as a shell command.",
    after_help = format!("{MAP_COMMON_OPTIONS}\n\n{MAP_EXAMPLES}"),
    after_long_help = format!("{MAP_EXAMPLES}\n\n{MAP_MORE_EXAMPLES}\n\n{}", exit::EXIT_CODES_HELP)
)]
pub(crate) struct MapArgs {
    /// Command, its arguments and the sources of values; Titan's options must come before the command
    #[arg(value_name = "COMMAND", trailing_var_arg = true, hide = true)]
    pub(crate) command_and_sources: Vec<OsString>,
    #[command(flatten)]
    pub(crate) common: CommonOptions,
    #[command(flatten)]
    pub(crate) values: ValueOptions,
    #[command(flatten)]
    pub(crate) split: SplitOptions,
    #[command(flatten)]
    pub(crate) files: FileOptions,
    #[command(flatten)]
    pub(crate) process: ProcessOptions,
    #[command(flatten)]
    pub(crate) printing: PrintingOptions,
    #[command(flatten)]
    pub(crate) gnu: GnuOptions,
    /// Name of the batch, which other commands accept in place of its ID
    #[arg(long, value_name = "NAME", default_value = "map", value_parser = NonEmptyStringValueParser::new(), help_heading = "Batches")]
    pub(crate) name: String,
}

/// The options that `-h` shows. Clap would list them under eight headings with their full descriptions, which does not
/// fit on one screen.
const MAP_COMMON_OPTIONS: &str = "\
Common options:
  -S, --hosts <LIST>        Run on these SSH hosts, separated by commas
      --cluster <FILE>      Cluster file to use instead of ./cluster.toml
      --local[=<N>]         Run on the local machine
      --slurm[=<OPTIONS>]   Run on Slurm nodes
  -j, --jobs <N>            Number of concurrent tasks per host [default: one per core]
  -s, --script <SCRIPT>     Run a shell script; values are quoted for you
  -i, --input <PATTERN>     File, directory or glob to upload for each task
  -o, --output <PATTERN>    File, directory or glob to download from each task
      --base <FILE>         File or directory to upload for all tasks
      --sync                Upload the current directory, and download what tasks write
      --venv[=<FILE>]       Build the project's Python environment on each host
      --conda <PACKAGE>     Install a conda package, such as ffmpeg=7, on each host
      --env <NAME[=VALUE]>  Environment variable for tasks
      --gpus <N>            Number of free GPUs to reserve per task
      --timeout <TIME>      Kill a task that runs longer than TIME, such as 30s or 2h
      --retries <N>         Number of retries for a failed task [default: 0]
  -k, --keep-order          Print output in input order
      --tag                 Prefix each output line with the task's values
      --dry-run             Print each task's shell command without running it
      --detach              Run the batch in the background; reconnect with `titan attach`";

const MAP_EXAMPLES: &str = "\
Placeholders:
  {} value    {.} without extension    {/} file name    {/.} file name without extension
  {//} directory    {1} {2.} value from source 1, 2    {#} task number    {%} slot number

Examples:
  titan map -k --tag echo {1}-{2} ::: a b ::: 1 2       # every combination, in input order
  titan map -i {} -o {}.gz gzip {} ::: *.log            # upload each file, download the result
  seq 100 | titan map --base sim.sh ./sim.sh --seed {}  # read values from stdin
  titan map -S host1,host2 --each-host uptime           # run once on each host
  titan map --sync --venv python train.py ::: 0.1 0.01  # run a Python project

Use 'titan status' to see progress and failures, and 'titan resume' after an interruption.";

/// Default and maximum length of a command line that is packed with values by `--xargs`, `-m` or `-X`.
///
/// Linux limits a single argument, such as a script, to 128 KiB.
pub(super) const MAX_COMMAND_BYTES: u32 = 128_000;

/// Examples that appear in `--help`, but not in `-h`.
const MAP_MORE_EXAMPLES: &str = "\
More examples:
  titan map -i {} -o {.}.count -s 'sort {} | uniq -c > {.}.count' ::: *.txt
  zcat big.gz | titan map --pipe -k --block 10M ./filter
  titan map --pipepart -a big.csv --csv -k python3 clean.py
  titan map -a commands.txt
  titan map --base run --csv --header : ./run {model} {seed} :::: table.csv ::: seed 1 2

  # Parameter sweep on two hosts: run a local script for each combination of file and rate
  titan map -S host1,host2 --base sim.sh -i {1} -o out/{1/.}-{2}.txt \\
    -s './sim.sh {1} {2} > out/{1/.}-{2}.txt' ::: data/*.csv ::: 0.1 0.5";

/// Options that control where values come from and how they become arguments.
#[derive(Debug, Args)]
#[command(next_help_heading = "Values")]
pub(crate) struct ValueOptions {
    /// Run a script in sh or --interpreter; values are quoted for you
    #[arg(short = 's', long, value_name = "SCRIPT")]
    pub(crate) script: Option<OsString>,
    /// Shell for scripts, with its options, such as 'bash -euo pipefail'; one of sh, bash and dash [default: /bin/sh]
    #[arg(long, value_name = "SHELL", value_parser = Interpreter::parse)]
    pub(crate) interpreter: Option<Interpreter>,
    /// Read values from a file, one per line (- for stdin)
    #[arg(short = 'a', long = "arg-file", value_name = "FILE")]
    pub(crate) arg_files: Vec<OsString>,
    /// Separate values with NUL instead of newline
    #[arg(short = '0', long = "null")]
    pub(crate) nul: bool,
    /// Value delimiter, such as '\r\n'; supports the escapes \n, \r, \t, \0 and \x1e
    #[arg(short, long, value_name = "STR", conflicts_with = "nul")]
    pub(crate) delimiter: Option<String>,
    /// Skip empty values
    #[arg(short = 'r', long)]
    pub(crate) no_run_if_empty: bool,
    /// Number of values per task, or of records with --pipe; with 0, Titan runs one task per value but does not append
    /// the value to the command
    #[arg(
        short = 'n',
        short_alias = 'N',
        long,
        alias = "max-replace-args",
        value_name = "N",
        allow_negative_numbers = true
    )]
    pub(crate) max_args: Option<u32>,
    /// Pass as many values to each task as fit on its command line
    #[arg(long, conflicts_with = "each_host")]
    pub(crate) xargs: bool,
    /// Like --xargs, but divide the last values among the slots
    #[arg(short = 'm', long, conflicts_with_all = ["each_host", "xargs"])]
    pub(crate) multiple: bool,
    /// Like -m, but repeat the whole argument that contains {} for each value
    #[arg(short = 'X', long, conflicts_with_all = ["each_host", "xargs", "multiple"])]
    pub(crate) context_replace: bool,
    /// Maximum length of a command line with -X, -m or --xargs [default: 128000]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_COMMAND_BYTES)))]
    pub(crate) max_chars: Option<u32>,
    /// Enable more placeholders, such as {+.} for the extension, {..} without two extensions and {%SUFFIX}
    #[arg(long)]
    pub(crate) plus: bool,
    /// Placeholder to use instead of {}
    #[arg(short = 'I', long, value_name = "STR")]
    pub(crate) replace: Option<OsString>,
    /// Pair the values of all sources by position instead of running every combination
    #[arg(long, alias = "xapply")]
    pub(crate) link: bool,
    /// Source separator to use instead of :::
    #[arg(long, value_name = "STR")]
    pub(crate) arg_sep: Option<OsString>,
    /// File separator to use instead of ::::
    #[arg(long, value_name = "STR")]
    pub(crate) arg_file_sep: Option<OsString>,
    /// Ignore this value and all that follow it in the same source
    #[arg(short = 'E', long, value_name = "STR")]
    pub(crate) eof: Option<String>,
    /// Remove whitespace from the left, the right or both ends of each value
    #[arg(long, value_name = "SIDES", value_parser = ["l", "r", "lr", "rl", "n"])]
    pub(crate) trim: Option<String>,
    /// Split each value into columns {1}, {2}, … at this separator, such as ',', '\t' or '\s+'
    #[arg(short = 'C', long, value_name = "REGEX")]
    pub(crate) colsep: Option<OsString>,
    /// Parse values as CSV rows; quoted fields may contain commas and newlines. Add --colsep ';' for semicolons.
    /// With --pipe, rows are never split and the first row is the header
    #[arg(long)]
    pub(crate) csv: bool,
    /// Use the first row of each source as column names, available as {name} placeholders. With --pipe, repeat a header
    /// in each chunk: one line (:), a number of lines, or the match of a regular expression
    #[arg(long, value_name = ":")]
    pub(crate) header: Option<String>,
    /// Ignore the first line of the first source
    #[arg(long, alias = "skipfirstline")]
    pub(crate) skip_first_line: bool,
    /// Run the tasks in random order
    #[arg(long)]
    pub(crate) shuf: bool,
    /// Allow values after ::: that are also options of Titan, such as --help
    #[arg(long = "no-option-check")]
    pub(crate) skip_option_check: bool,
}

impl ValueOptions {
    /// Returns `true` if each task gets as many values as fit on its command line.
    pub(super) fn is_packed(&self) -> bool {
        self.pack_mode().is_some()
    }

    /// Returns how values are packed into command lines, or `None` if each task gets a fixed number of values.
    pub(super) fn pack_mode(&self) -> Option<PackMode> {
        let modes =
            [(self.xargs, PackMode::Fill), (self.multiple, PackMode::Spread), (self.context_replace, PackMode::Repeat)];
        modes.into_iter().find_map(|(is_set, mode)| is_set.then_some(mode))
    }
}

/// Options that declare the input and output files of tasks.
#[derive(Debug, Args)]
#[command(next_help_heading = "Files")]
pub(crate) struct FileOptions {
    /// Run each task in a copy of the current directory, and download the files that it creates or changes. Files that
    /// match .gitignore or .titanignore are not sent
    #[arg(long)]
    pub(crate) sync: bool,
    /// Do not send the files that match this pattern with --sync; the syntax is that of .gitignore
    #[arg(long, value_name = "PATTERN", requires = "sync")]
    pub(crate) exclude: Vec<String>,
    /// File, directory or glob to upload for each task. Each file keeps its relative path, but DIR/./PATH is uploaded
    /// as PATH. In the command, an absolute path of such a file names the task's copy
    #[arg(short = 'i', long = "input", aliases = ["transferfile", "tf"], value_name = "PATTERN")]
    pub(crate) inputs: Vec<OsString>,
    /// Like --input, for files that no task changes. Tasks get symlinks: to one copy per host, or locally to the original
    #[arg(long, value_name = "PATTERN")]
    pub(crate) read_only: Vec<OsString>,
    /// File, directory or glob to download from each completed task; a missing output fails the task
    #[arg(short = 'o', long = "output", alias = "return", value_name = "PATTERN")]
    pub(crate) outputs: Vec<OsString>,
    /// Shorthand for -i {} -o PATTERN: upload each value as a file and download PATTERN
    #[arg(long, value_name = "PATTERN")]
    pub(crate) trc: Vec<OsString>,
    /// File or directory that all tasks need; uploaded once per host
    #[arg(long, aliases = ["basefile", "bf"], value_name = "FILE")]
    pub(crate) base: Vec<OsString>,
    /// With --embedded: like --base, for a Python package that the user has not named, so that ignore rules apply
    #[arg(long, value_name = "PATH", requires = "embedded", hide = true)]
    pub(crate) package: Vec<OsString>,
    /// File or directory that the next attempt of a task gets from the previous one, on any host
    #[arg(long, value_name = "PATH")]
    pub(crate) checkpoint: Option<OsString>,
    /// Time between two saves of the checkpoint while a task runs [default: 1m]
    #[arg(long, value_name = "TIME", value_parser = parse_checkpoint_interval, requires = "checkpoint")]
    pub(crate) checkpoint_interval: Option<Duration>,
    /// Allow a value or program to be a local file that is not declared as an input, and several tasks to declare the same output
    #[arg(long = "no-stage-check")]
    pub(crate) skip_file_checks: bool,
}

/// Options that control how task processes run, and which resources they need.
#[derive(Debug, Args)]
#[command(next_help_heading = "Tasks")]
pub(crate) struct ProcessOptions {
    /// Working directory on every host
    #[arg(long, visible_alias = "wd", value_name = "DIR")]
    pub(crate) workdir: Option<OsString>,
    /// Run once on every host, without values; prefix output with the host name
    #[arg(long, conflicts_with = "joblog")]
    pub(crate) each_host: bool,
    /// Keep the command running for many tasks. It reads one line of tab-separated values per task from stdin, and
    /// writes the task's exit code back to that descriptor, as in: echo $? >&0
    #[arg(long)]
    pub(crate) persistent: bool,
    /// Run persistent workers for a program that writes tasks to stdin and reads JSON from stdout, as the Python
    /// executor does. Closing stdout cancels the batch
    #[arg(
        long,
        requires = "persistent",
        conflicts_with_all = [
            "detach", "dry_run", "json", "keep_order", "line_buffer", "no_output", "shuf", "tag", "tagstring", "to_files",
        ]
    )]
    pub(crate) embedded: bool,
    /// Set an environment variable for tasks; NAME alone copies the local value
    #[arg(long, value_name = "NAME[=VALUE]")]
    pub(crate) env: Vec<OsString>,
    /// Shell script to run once per host before the first task; tasks inherit its environment
    #[arg(long, value_name = "SCRIPT")]
    pub(crate) setup: Option<OsString>,
    /// Run tasks in the Python environment of uv.lock, pylock.toml, pyproject.toml or requirements.txt, or of the
    /// requirements in FILE; requires uv on this machine
    #[arg(long, value_name = "FILE", num_args = 0..=1, require_equals = true)]
    #[expect(clippy::option_option, reason = "clap's type for an option whose value is optional")]
    pub(crate) venv: Option<Option<String>>,
    /// Python version for --venv, such as 3.12; a host that lacks it gets it as with --conda
    #[arg(long, value_name = "VERSION", requires = "venv", value_parser = parse_python_version)]
    pub(crate) python: Option<[u32; 2]>,
    /// Install a conda package such as ffmpeg=7 on the hosts, or the packages in a file such as environment.yml;
    /// requires micromamba on this machine. Can be repeated
    #[arg(long, value_name = "PACKAGE")]
    pub(crate) conda: Vec<String>,
    /// Choose the versions of the conda packages again, instead of using those of earlier batches
    #[arg(long, requires = "conda")]
    pub(crate) update_conda: bool,
    /// Local file to use as each task's stdin (- for Titan's stdin) [default: /dev/null]
    #[arg(long, value_name = "FILE")]
    pub(crate) stdin: Option<OsString>,
    /// Kill a task that runs longer than TIME, such as 30s or 2h; may have placeholders
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    pub(crate) timeout: Option<String>,
    /// Grace period between SIGTERM and SIGKILL when a task is stopped
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "5s", allow_hyphen_values = true)]
    pub(crate) kill_after: Duration,
    /// Rerun a task on another host as soon as its host stops responding, without waiting for the lease. Two attempts
    /// of a task may then overlap
    #[arg(long)]
    pub(crate) idempotent: bool,
    /// When a task may run again: anytime (also while a slow attempt is still running) or lost (only after the earlier
    /// attempt has stopped) [default: lost]
    #[arg(long, value_name = "WHEN", value_parser = parse_rerun, conflicts_with = "idempotent")]
    pub(crate) rerun: Option<RerunPolicy>,
    /// Stop the batch early, as in --halt now,fail=1. WHEN is now (kill running tasks) or soon (let them finish). IF is
    /// the condition for stopping: fail=N, fail=N%, success=N or done=N
    #[arg(long, alias = "halt-on-error", value_name = "WHEN,IF", value_parser = parse_halt, allow_negative_numbers = true)]
    pub(crate) halt: Option<HaltPolicy>,
    /// Minimum interval between task starts
    #[arg(long, value_name = "TIME", value_parser = parse_duration, allow_hyphen_values = true)]
    pub(crate) delay: Option<Duration>,
    /// Niceness adjustment for tasks
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i32).range(-20..=19), allow_negative_numbers = true)]
    pub(crate) nice: Option<i32>,
    /// Start no new tasks on a host whose load average is above N, or above N% of its cores
    #[arg(long, value_name = "N|N%", value_parser = parse_load, allow_hyphen_values = true)]
    pub(crate) load: Option<LoadLimit>,
    /// Start no new tasks on a host with less than SIZE of free memory
    #[arg(long, value_name = "SIZE", value_parser = parse_size, allow_hyphen_values = true)]
    pub(crate) memfree: Option<u64>,
    /// Number of CPU cores to reserve per task, which is pinned to them; may have placeholders
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub(crate) cpus: Option<String>,
    /// Memory to reserve per task; a task that exceeds it is killed, or reruns with the next size of a list such as
    /// 4G,16G; may have placeholders
    #[arg(long, value_name = "SIZE", allow_hyphen_values = true)]
    pub(crate) memory: Option<String>,
    /// Number of free GPUs to reserve per task; a fraction such as 0.5 lets several tasks share one
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pub(crate) gpus: Option<GpuAmount>,
    /// Amount of a named host resource to reserve per task, such as license=1
    #[arg(long = "resource", value_name = "NAME=N", value_parser = parse_resource)]
    pub(crate) resources: Vec<(String, u32)>,
    /// Run only on hosts that match all of these labels, such as audio,!slow,os=linux
    #[arg(long = "where", value_name = "LABELS", value_parser = parse_where)]
    pub(crate) label_constraints: Vec<LabelConstraints>,
}

/// Options that control how task output is printed and saved.
#[derive(Debug, Args)]
#[command(next_help_heading = "Output")]
pub(crate) struct PrintingOptions {
    /// Print output in input order
    #[arg(short, long)]
    pub(crate) keep_order: bool,
    /// Prefix each output line with the task's values and a tab
    #[arg(long)]
    pub(crate) tag: bool,
    /// Like --tag, but with this prefix, which may contain placeholders
    #[arg(long, alias = "tag-string", value_name = "STR", conflicts_with_all = ["json", "each_host"])]
    pub(crate) tagstring: Option<OsString>,
    /// Print each line of output immediately, instead of when the task finishes. The output of every attempt is printed.
    /// Sets PYTHONUNBUFFERED
    #[arg(long, aliases = ["lb", "linebuffer"], conflicts_with_all = ["keep_order", "no_output", "json"])]
    pub(crate) line_buffer: bool,
    /// Do not print the output of tasks
    #[arg(long)]
    pub(crate) no_output: bool,
    /// Save each task's output and a summary table in a new directory. Each task gets a directory named after its
    /// number, zero-padded to the width of the task count, or to 7 digits if that is unknown, as with a pipe or
    /// a single file of values
    #[arg(long, value_name = "DIR")]
    pub(crate) results: Option<PathBuf>,
    /// Save each task's stdout in a file in $TMPDIR, and print the file's path instead
    #[arg(long = "files", conflicts_with_all = ["line_buffer", "no_output", "json", "each_host"])]
    pub(crate) to_files: bool,
    /// Directory for --files instead of $TMPDIR
    #[arg(long, value_name = "DIR", requires = "to_files")]
    pub(crate) tmpdir: Option<PathBuf>,
    /// Write a job log in GNU parallel's format
    #[arg(long, value_name = "FILE")]
    pub(crate) joblog: Option<PathBuf>,
    /// Skip tasks whose numbers are already in the --joblog file; run the other tasks and append them to that file
    #[arg(long, requires = "joblog", conflicts_with = "shuf")]
    pub(crate) resume: bool,
    /// Like --resume, but also rerun failed tasks
    #[arg(long, requires = "joblog", conflicts_with = "shuf")]
    pub(crate) resume_failed: bool,
    /// Print each task's shell command without running it
    #[arg(long, alias = "dryrun")]
    pub(crate) dry_run: bool,
}

fn parse_python_version(text: &str) -> Result<[u32; 2], &'static str> {
    let minor = text.strip_prefix("3.").and_then(|minor| minor.parse().ok());
    minor.map(|minor| [3, minor]).ok_or("expected a version of Python 3 without a patch number, such as 3.12")
}
