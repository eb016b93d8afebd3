//! Arguments and output shared by the commands that modify a running batch.

use clap::Args;
use serde_json::json;
use titan_config::templates::shell::quote_for_message;
use titan_config::text::shorten;
use titan_lifecycle::BatchHandle;

use super::frontend;
use crate::exit::{self, CliError};
use crate::options::StorageOptions;
use crate::stdio;

/// The batch that a command changes.
#[derive(Debug, Args)]
pub(crate) struct TargetBatchArgs {
    /// Batch ID, ID prefix or name
    #[arg(value_name = "BATCH")]
    pub(super) batch: String,
    #[command(flatten)]
    pub(super) storage: StorageOptions,
    /// Print the result as a JSON object
    #[arg(long, help_heading = "Output")]
    pub(super) json: bool,
}

impl TargetBatchArgs {
    pub(super) fn find_batch(&self) -> Result<BatchHandle, CliError> {
        frontend::find_batch(&self.storage, Some(&self.batch))
    }

    /// Returns the batch and the tasks of `titan SUBCOMMAND BATCH [TASK]…`. If the user omitted the batch, the hint
    /// completes the command with the most recent one.
    pub(super) fn find_batch_and_tasks(
        &self,
        subcommand: &str,
        tasks: &[String],
    ) -> Result<(BatchHandle, Vec<String>), CliError> {
        let (handle, first_task) = frontend::find_batch_and_task(&self.storage, Some(&self.batch), None)?;
        let tasks: Vec<String> = first_task.map(str::to_owned).into_iter().chain(tasks.iter().cloned()).collect();
        // The completed command would fail for a batch that is not running. Its error has the better hint.
        if first_task.is_none() || !handle.stored.is_running() {
            return Ok((handle, tasks));
        }
        let task_args: Vec<String> = tasks.iter().map(|task| quote_for_message(task.as_bytes())).collect();
        let hint = format!("name the batch first: {} {}", handle.stored.command(subcommand), task_args.join(" "));
        Err(CliError::with_hint(exit::USAGE, format!("batch '{}' not found", shorten(&self.batch)), hint))
    }

    /// Reports that a change was recorded in the batch's journal. Prints `action_name` with `--json`, and `message`
    /// otherwise.
    pub(super) fn print_confirmation(
        &self,
        handle: &BatchHandle,
        action_name: &str,
        message: &str,
    ) -> Result<u8, CliError> {
        let id = handle.stored.id.as_str();
        if self.json {
            return stdio::print_json("control", json!({ "batch": id, "action": action_name }));
        }
        stdio::print_stderr(&format!("titan: batch {id}: {message}"));
        Ok(exit::SUCCESS)
    }
}
