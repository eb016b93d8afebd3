//! Options that several commands share, by what they are about, and the batch that they make. Those that say where to run are in
//! `host_options`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{ArgAction, Args};
use titan_config::cluster::{parse_policy, parse_speculate};
use titan_config::units::parse_duration;
use titan_control::client::Placement;
use titan_manager::policy::PolicyKind;
use titan_spec::batch::printing::Verbosity;
use titan_spec::batch::{Batch, Kind, Printing, ProgressMode, Rules};
use titan_spec::hosts::{Environment, HostSelection};

use crate::exit::{self, Failure};
use crate::host_options::HostOptions;

/// Options of every command that runs a batch.
#[derive(Debug, Args)]
pub(crate) struct CommonOptions {
    #[command(flatten)]
    pub(crate) place: HostOptions,
    #[command(flatten)]
    pub(crate) schedule: ScheduleOptions,
    #[command(flatten)]
    pub(crate) noise: NoiseOptions,
    #[command(flatten)]
    pub(crate) detach: DetachOption,
    #[command(flatten)]
    pub(crate) state: StateArgs,
}

impl CommonOptions {
    pub(crate) fn new_batch(&self, name: &str, kind: Kind) -> Result<Batch, Failure> {
        let surroundings = Environment::of_process()?;
        let place = self.place.request().resolve(&surroundings)?;
        if !self.noise.quiet {
            crate::host_options::warn_of_duplicates(&place);
        }
        self.batch_in(place, name, kind, surroundings.current_dir)
    }

    /// Makes a batch without jobs that is begun in that folder, on these hosts.
    pub(crate) fn batch_in(
        &self,
        place: HostSelection,
        name: &str,
        kind: Kind,
        folder: PathBuf,
    ) -> Result<Batch, Failure> {
        let Self { schedule, noise, .. } = self;
        let rules = Rules {
            policy: schedule.policy,
            heartbeat: schedule.heartbeat,
            unhealthy_after: schedule.unhealthy_after,
            lease: schedule.lease,
            wait_for_hosts: schedule.wait_for_hosts,
            quarantine: schedule.quarantine,
            retries: schedule.retries,
            retry_wait: schedule.retry_wait,
            speculates: schedule.speculate,
            ..Rules::default()
        };
        let scheduler = rules.over(&place.cluster.scheduler);
        scheduler.check().map_err(|error| Failure::hinted(exit::USAGE, &error, error.remedy()))?;
        let printing = Printing {
            json: noise.json,
            report: noise.report.clone(),
            metrics: noise.metrics.clone(),
            on_finish: noise.on_finish.clone(),
            progress: noise.progress,
            verbosity: Verbosity::new(noise.quiet, noise.verbose),
            ..Printing::default()
        };
        titan_report::check(&printing, &folder)?;
        Ok(Batch {
            name: name.to_owned(),
            kind,
            root: folder.clone(),
            folder,
            place: place.source,
            choice: Some(place.choice),
            cluster: place.cluster,
            rules,
            jobs: Vec::new(),
            printing,
        })
    }
}

/// The option of every command that runs a batch, and can leave it running.
#[derive(Debug, Args)]
pub(crate) struct DetachOption {
    /// Run the batch in the background; reconnect with `titan attach`
    #[arg(long, global = true, help_heading = "Batches")]
    pub(crate) detach: bool,
    /// Hosts that manage the detached batch: a number of hosts, a list of hosts, or `local` for the local machine
    /// [default: 3 hosts, or 1 in a smaller cluster]
    #[arg(long, value_name = "N|HOSTS", value_parser = parse_managers, requires = "detach", global = true, help_heading = "Batches")]
    pub(crate) managers: Option<Managers>,
}

/// Choice of who runs a batch that goes on without this terminal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Managers {
    Here,
    Hosts(Placement),
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ManagersError {
    #[error("expected 1 to {MOST_MANAGERS} managers")]
    Count,
    #[error("expected a number, a list of hosts, or 'local'")]
    Empty,
}

/// Parses `--managers`. `local` is parsed as a host name, because a cluster may have a host with that name.
pub(crate) fn parse_managers(text: &str) -> Result<Managers, ManagersError> {
    match (text, text.parse::<usize>()) {
        ("here", _) => Ok(Managers::Here),
        (_, Ok(count)) if (1..=MOST_MANAGERS).contains(&count) => Ok(Managers::Hosts(Placement::Count(count))),
        (_, Ok(_)) => Err(ManagersError::Count),
        ("", _) => Err(ManagersError::Empty),
        (names, _) => {
            Ok(Managers::Hosts(Placement::Hosts(names.split(',').map(|name| name.trim().to_owned()).collect())))
        }
    }
}

/// Most hosts that keep a batch's record together: with more, each step waits for more of them.
const MOST_MANAGERS: usize = 7;

/// Where batches are kept; the same for every command that has to do with them.
#[derive(Debug, Args)]
pub(crate) struct StateArgs {
    /// Directory where batches are stored [default: titan/batches in your state directory]
    #[arg(long, value_name = "DIR", global = true, help_heading = "Batches")]
    pub(crate) batch_dir: Option<PathBuf>,
}

/// How tasks are given to workers; over what the cluster file says.
#[derive(Debug, Args)]
#[command(next_help_heading = "Scheduling")]
pub(crate) struct ScheduleOptions {
    /// Scheduling policy: least-loaded, round-robin or bin-packing [default: least-loaded]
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
    /// its connection closes [default: 10m]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, allow_hyphen_values = true, global = true)]
    pub(crate) lease: Option<Duration>,
    /// How long to wait when no host is available. If you set this option, Titan also waits for hosts at startup
    /// [default: the --lease time, but at least 10s]
    #[arg(long, value_name = "TIME", value_parser = parse_duration, allow_hyphen_values = true, global = true)]
    pub(crate) wait_for_hosts: Option<Duration>,
    /// How long to stop using a host after three consecutive host failures; 0 disables quarantine [default: 5m]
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
    /// slowest tasks, if those tasks are safe to run twice [default: auto]
    #[arg(long, value_name = "MODE", value_parser = parse_speculate, global = true)]
    pub(crate) speculate: Option<bool>,
}

/// Messages while a batch runs, and at its end.
#[derive(Debug, Args)]
#[command(next_help_heading = "Output")]
pub(crate) struct NoiseOptions {
    /// Progress display on stderr
    #[arg(long, value_name = "MODE", default_value = "auto", value_parser = progress_parser(), global = true)]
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

/// Ways of showing progress, with their names and help.
const WAYS: [(&str, ProgressMode, &str); 5] = [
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

fn progress_parser() -> impl TypedValueParser<Value = ProgressMode> {
    let names = WAYS.map(|(name, _, help)| PossibleValue::new(name).help(help));
    let is_meant = |word: String| WAYS.into_iter().find(|(name, ..)| *name == word);
    PossibleValuesParser::new(names).map(move |word| is_meant(word).expect("clap refuses other words").1)
}
