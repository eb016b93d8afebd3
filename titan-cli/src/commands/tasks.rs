//! `titan tasks`: lists the tasks of a batch.

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use titan_config::suggest::closest_match;
use titan_config::text::{printable, shorten};
use titan_engine::runtime::block_on;
use titan_lifecycle::FileLists;
use titan_listing::export::JsonLines;
use titan_listing::table::TextTable;
use titan_listing::{RowFormat, write_rows};
use titan_manager::TaskLifecycle;
use titan_store::history::BatchHistory;
use titan_store::history::query::{TaskOrder, TaskQuery};

use super::frontend;
use crate::exit::{self, CliError};
use crate::options::StorageOptions;
use crate::stdio::{print_buffered, print_stderr, stdout_columns};

/// List the tasks of a batch with their states, hosts, durations, values and failure reasons
#[derive(Debug, Args)]
#[command(after_help = TASKS_EXAMPLES)]
pub(crate) struct TasksArgs {
    /// Batch ID, ID prefix or name [default: the most recent batch]
    #[arg(value_name = "BATCH")]
    batch: Option<String>,
    /// List only the tasks in these states
    #[arg(long = "state", value_name = "STATE", value_delimiter = ',', ignore_case = true, value_parser = state_parser())]
    states: Vec<TaskLifecycle>,
    /// List only the tasks whose current or final attempt is on these hosts
    #[arg(long = "host", value_name = "HOST", value_delimiter = ',')]
    hosts: Vec<String>,
    /// List only the tasks of these jobs
    #[arg(long = "job", value_name = "JOB", value_delimiter = ',')]
    jobs: Vec<String>,
    /// Column to sort by; the largest numbers and the failed tasks come first
    #[arg(long, value_name = "COLUMN", default_value = "id", ignore_case = true, value_parser = order_parser())]
    sort: TaskOrder,
    #[command(flatten)]
    storage: StorageOptions,
    /// Print one JSON object per task
    #[arg(long, help_heading = "Output")]
    json: bool,
}

const TASKS_EXAMPLES: &str = "\
Examples:
  titan tasks --state failed                  List the failed tasks of the most recent batch
  titan tasks k3f9 --sort duration | head     List the slowest tasks of batch k3f9
  titan tasks --job sim --host render1        List the tasks of job 'sim' on one host

'titan logs', 'retry', 'cancel' and 'fetch' accept the ids in the first column.
On a terminal, long values and reasons are shortened to fit.";

fn state_parser() -> impl TypedValueParser<Value = TaskLifecycle> {
    let names = ["pending", "scheduled", "running", "completed", "failed", "cancelled"];
    PossibleValuesParser::new(names).map(|name| TaskLifecycle::parse(&name).expect("each name is that of a state"))
}

fn order_parser() -> impl TypedValueParser<Value = TaskOrder> {
    let names = TaskOrder::NAMED.map(|(name, _)| name);
    PossibleValuesParser::new(names).map(|name| TaskOrder::parse(&name).expect("each name is that of an order"))
}

pub(super) fn run(args: &TasksArgs) -> Result<u8, CliError> {
    let handle = frontend::find_batch(&args.storage, args.batch.as_deref())?;
    block_on(async {
        let reader = handle.read(if args.json { FileLists::Included } else { FileLists::Omitted }).await?;
        let history = reader.history();
        let tasks = build_query(args, history)?.run(history);
        if tasks.is_empty() && !args.json {
            print_stderr(&format!("titan: 0 tasks of batch {} match", reader.stored.id));
            return Ok(exit::SUCCESS);
        }
        let format: &dyn RowFormat =
            if args.json { &JsonLines(history) } else { &TextTable::new(history, &tasks, stdout_columns()) };
        print_buffered(&mut |output| write_rows(history, &tasks, format, output))
    })
}

/// Builds the query. Rejects unknown names, because an empty list would hide the mistake.
fn build_query(args: &TasksArgs, history: &BatchHistory) -> Result<TaskQuery, CliError> {
    for job in &args.jobs {
        history.naming.find_job(job)?;
    }
    if let Some(host) = args.hosts.iter().find(|host| !history.host_names.contains(host)) {
        let hint = match closest_match(host, history.host_names.iter().map(String::as_str)) {
            Some(suggestion) => format!("did you mean '{}'?", printable(suggestion)),
            None => format!("its hosts are: {}", shorten(&history.host_names.join(", "))),
        };
        return Err(CliError::with_hint(exit::USAGE, format!("the batch has no host '{}'", shorten(host)), hint));
    }
    let TasksArgs { states, hosts, jobs, sort, .. } = args;
    Ok(TaskQuery {
        states: states.clone(),
        hosts: hosts.clone(),
        jobs: jobs.clone(),
        text: String::new(),
        order: *sort,
    })
}
