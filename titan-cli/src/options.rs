//! Options that several commands share, and their conversion to a [`Batch`].
//!
//! The options that select hosts are in `host_options`.

use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{ArgAction, Args};
use titan_config::cluster::{SleepPolicy, parse_policy, parse_speculate};
use titan_config::policy::PolicyKind;
use titan_config::units::parse_duration;
use titan_control::client::ReplicaPlacement;
use titan_spec::batch::output::Verbosity;
use titan_spec::batch::{Batch, BatchKind, BatchSettings, OutputSettings, ProgressMode};
use titan_spec::hosts::{HostSelection, HostSelectionEnv};
use titan_store::BatchStore;

use crate::exit::{self, CliError};
use crate::host_options::HostOptions;

/// Options of every command that runs a batch.
#[derive(Debug, Args)]
pub(crate) struct CommonOptions {
    #[command(flatten)]
    pub(crate) hosts: HostOptions,
    #[command(flatten)]
    pub(crate) schedule: ScheduleOptions,
    #[command(flatten)]
    pub(crate) reporting: ReportingOptions,
    #[command(flatten)]
    pub(crate) detach: DetachOptions,
    #[command(flatten)]
    pub(crate) storage: StorageOptions,
}

impl CommonOptions {
    /// Resolves the selected hosts, and creates a batch without jobs in the current directory.
    pub(crate) fn new_batch(&self, name: &str, kind: BatchKind) -> Result<Batch, CliError> {
        let env = HostSelectionEnv::from_process()?;
        let selection = self.hosts.to_request().resolve(&env)?;
        if !self.reporting.quiet {
            crate::host_options::warn_of_duplicates(&selection);
        }
        self.reporting.warn(self.reporting.dash_path_warnings());
        self.new_batch_with_hosts(selection, name, kind, env.current_dir)
    }

    /// Creates a batch without jobs, for the given hosts and working directory.
    pub(crate) fn new_batch_with_hosts(
        &self,
        selection: HostSelection,
        name: &str,
        kind: BatchKind,
        working_dir: PathBuf,
    ) -> Result<Batch, CliError> {
        let Self { schedule, reporting, .. } = self;
        let settings = BatchSettings {
            policy: schedule.policy,
            heartbeat: schedule.heartbeat,
            unhealthy_after: schedule.unhealthy_after,
            lease: schedule.lease,
            wait_for_hosts: schedule.wait_for_hosts,
            quarantine: schedule.quarantine,
            retries: schedule.retries,
            retry_wait: schedule.retry_wait,
            speculates: schedule.speculate,
            ..BatchSettings::default()
        };
        let scheduler = settings.apply_to(&selection.cluster.scheduler);
        scheduler.check().map_err(|error| CliError::with_hint(exit::USAGE, &error, error.hint()))?;
        let output = OutputSettings {
            json: reporting.json,
            report_path: reporting.report.clone(),
            metrics_path: reporting.metrics.clone(),
            on_finish: reporting.on_finish.clone(),
            progress: reporting.progress,
            verbosity: Verbosity::new(reporting.quiet, reporting.verbose),
            ..OutputSettings::default()
        };
        titan_report::check_output_paths(&output, &working_dir)?;
        Ok(Batch {
            name: name.to_owned(),
            kind,
            root: working_dir.clone(),
            working_dir,
            host_summary: selection.summary,
            host_request: Some(selection.request),
            sleep_policy: SleepPolicy::new(&selection.cluster.scheduler),
            cluster: selection.cluster,
            settings,
            jobs: Vec::new(),
            output,
        })
    }
}

/// Options that run a batch in the background.
#[derive(Debug, Args)]
pub(crate) struct DetachOptions {
    /// Run the batch in the background; reconnect with `titan attach`
    #[arg(long, global = true, help_heading = "Batches")]
    pub(crate) detach: bool,
    /// Hosts that manage the detached batch: a number of hosts, a list of hosts, or `local` for the local machine
    /// [default: 3 hosts, or 1 in a smaller cluster]
    #[arg(long, value_name = "N|HOSTS", value_parser = parse_managers, requires = "detach", global = true, help_heading = "Batches")]
    pub(crate) managers: Option<ReplicaPlacement>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ManagerPlacementError {
    #[error("expected 1 to {MAX_MANAGERS} managers")]
    InvalidCount,
    #[error("expected a number, a list of hosts, or 'local'")]
    Empty,
}

/// Parses the value of `--managers`.
///
/// `local` is parsed as a host name, and means the local machine only if the cluster has no such host.
pub(crate) fn parse_managers(text: &str) -> Result<ReplicaPlacement, ManagerPlacementError> {
    match (text, text.parse::<usize>()) {
        (_, Ok(count)) if (1..=MAX_MANAGERS).contains(&count) => Ok(ReplicaPlacement::Count(count)),
        (_, Ok(_)) => Err(ManagerPlacementError::InvalidCount),
        ("", _) => Err(ManagerPlacementError::Empty),
        (names, _) => Ok(ReplicaPlacement::Hosts(names.split(',').map(|name| name.trim().to_owned()).collect())),
    }
}

/// Maximum number of manager replicas. More replicas need a larger quorum, which slows down every journal write.
const MAX_MANAGERS: usize = 7;

/// The option that selects the directory in which batches are stored.
#[derive(Debug, Args)]
pub(crate) struct StorageOptions {
    /// Directory where batches are stored [default: titan/batches in your state directory]
    #[arg(long, value_name = "DIR", global = true, help_heading = "Batches")]
    pub(crate) batch_dir: Option<PathBuf>,
}

impl StorageOptions {
    /// Returns the command line that runs `subcommand` on the same store, for a hint.
    pub(crate) fn command(&self, subcommand: &str) -> String {
        BatchStore::locate(self.batch_dir.as_deref())
            .map_or_else(|_| format!("titan {subcommand}"), |store| store.command(subcommand))
    }
}

/// Options that control how tasks are assigned to workers. They override the settings in the cluster file.
#[derive(Debug, Args)]
#[command(next_help_heading = "Scheduling")]
pub(crate) struct ScheduleOptions {
    /// Scheduling policy: locality, least-loaded, round-robin or bin-packing [default: locality]
    #[arg(long, value_name = "POLICY", value_parser = parse_policy, global = true)]
    pub(crate) policy: Option<PolicyKind>,
    /// Heartbeat interval [default: 10s]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, allow_hyphen_values = true, global = true)]
    pub(crate) heartbeat: Option<Duration>,
    /// Stop assigning tasks to a worker that has sent no heartbeat for this long [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, allow_hyphen_values = true, global = true)]
    pub(crate) unhealthy_after: Option<Duration>,
    /// How long an agent keeps its tasks running after it loses contact with the manager. The lease must be longer than
    /// the sum of --unhealthy-after and --heartbeat (that sum is 40s by default). Use 0 to stop the agent as soon as
    /// its connection closes [default: 10m, growing with the age of the host's tasks up to 12h]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, allow_hyphen_values = true, global = true)]
    pub(crate) lease: Option<Duration>,
    /// How long to wait when no host is available. If you set this option, Titan also waits for hosts at startup
    /// [default: the --lease time, but at least 10s]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, allow_hyphen_values = true, global = true)]
    pub(crate) wait_for_hosts: Option<Duration>,
    /// How long to stop using a host after three consecutive host failures. Use 0 to keep using every host, even one on
    /// which a job only fails [default: 5m]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, allow_hyphen_values = true, global = true)]
    pub(crate) quarantine: Option<Duration>,
    /// Number of retries for a failed task [default: 0; 2 for kernels]
    #[arg(long, value_name = "N", allow_negative_numbers = true, global = true)]
    pub(crate) retries: Option<u32>,
    /// Delay before the first retry. The delay doubles with each retry, up to 5m; a TIME longer than 5m stays constant
    /// [default: 0; 1s if the task failed to start]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, allow_hyphen_values = true, global = true)]
    pub(crate) retry_wait: Option<Duration>,
    /// Speculative execution: auto or off. With auto, idle slots at the end of a batch run second copies of the
    /// slowest tasks of kernels and of commands with --rerun anytime [default: auto]
    #[arg(long, value_name = "MODE", value_parser = parse_speculate, global = true)]
    pub(crate) speculate: Option<bool>,
}

/// Options that control how a batch's progress and outcome are reported.
#[derive(Debug, Args)]
#[command(next_help_heading = "Output")]
pub(crate) struct ReportingOptions {
    /// Progress display on stderr. Without a MODE, progress is shown even if stderr is not a terminal
    #[arg(long, value_name = "MODE", default_value = "auto", value_parser = progress_mode_parser(), global = true)]
    #[arg(num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = if io::stderr().is_terminal() { "auto" } else { "plain" })]
    pub(crate) progress: ProgressMode,
    /// Print a JSON summary on stdout when the batch finishes
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Write an HTML report when the batch finishes, like `titan report`
    #[arg(long, value_name = "FILE", global = true)]
    pub(crate) report: Option<PathBuf>,
    /// Write Prometheus metrics every few seconds, in the textfile collector format
    #[arg(long, value_name = "FILE", global = true)]
    pub(crate) metrics: Option<PathBuf>,
    /// Shell command to run when the batch finishes, with the JSON summary on its stdin. A batch that is detached to its
    /// hosts runs the command on one of them
    #[arg(long, value_name = "COMMAND", global = true)]
    pub(crate) on_finish: Option<String>,
    /// Suppress all messages except errors
    #[arg(short, long, global = true, conflicts_with = "verbose")]
    pub(crate) quiet: bool,
    /// Log the start and end of each task; use -vv to also log agent sessions
    #[arg(short, long, action = ArgAction::Count, global = true)]
    pub(crate) verbose: u8,
}

impl ReportingOptions {
    /// Prints each warning, unless `--quiet` is set.
    pub(crate) fn warn(&self, warnings: impl IntoIterator<Item = String>) {
        if self.quiet {
            return;
        }
        for warning in warnings {
            crate::stdio::print_stderr(&format!("titan: warning: {warning}"));
        }
    }

    /// Returns a warning for each path that is `-`, which means stdout in other options.
    pub(crate) fn dash_path_warnings(&self) -> impl Iterator<Item = String> {
        [("--report", &self.report), ("--metrics", &self.metrics)]
            .into_iter()
            .filter(|(_, path)| path.as_ref().is_some_and(|path| path == "-"))
            .map(|(option, _)| format!("{option} -: this writes a file named '-', not to stdout"))
    }
}

/// The name, mode and help text of each `--progress` value.
const PROGRESS_MODES: [(&str, ProgressMode, &str); 5] = [
    (
        "auto",
        ProgressMode::Auto,
        "Progress bars on a terminal, and plain lines elsewhere. On a color terminal, Titan also shows a live image \
         preview",
    ),
    ("bar", ProgressMode::Bar, "Progress bars"),
    ("plain", ProgressMode::Plain, "Plain lines, at increasing intervals"),
    ("json", ProgressMode::Json, "Events, one JSON object per line"),
    ("none", ProgressMode::None, "No progress output"),
];

/// Returns `true` if the argument after `--progress` is meant as its value. `JSON` and `bars` are, and get clap's error.
pub(crate) fn is_progress_mode(text: &str) -> bool {
    PROGRESS_MODES.iter().any(|(name, ..)| name.eq_ignore_ascii_case(text.trim_end_matches('s')))
}

fn progress_mode_parser() -> impl TypedValueParser<Value = ProgressMode> {
    let possible_values = PROGRESS_MODES.map(|(name, _, help)| PossibleValue::new(name).help(help));
    let find_mode = |value: String| PROGRESS_MODES.into_iter().find(|(name, ..)| *name == value);
    PossibleValuesParser::new(possible_values)
        .map(move |value| find_mode(value).expect("clap accepts only the listed values").1)
}
