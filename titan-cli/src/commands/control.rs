//! Arguments and output shared by the commands that modify a running batch.

use clap::Args;
use serde_json::json;
use titan_config::templates::shell::quote_for_message;
use titan_config::text::shorten;
use titan_lifecycle::BatchHandle;
use titan_store::BatchStore;

use super::{frontend, target};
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
        let store = BatchStore::locate_existing(self.storage.batch_dir.as_deref())?;
        Ok(frontend::batch_handle(target::resolve(&store, &self.batch)?))
    }

    /// Returns the batch and the tasks of `titan SUBCOMMAND BATCH [TASK]…`. If the user omitted the batch or put it
    /// last, the hint has the correct command.
    pub(super) fn find_batch_and_tasks(
        &self,
        subcommand: &str,
        tasks: &[String],
    ) -> Result<(BatchHandle, Vec<String>), CliError> {
        if !tasks.is_empty()
            && let Ok(handle) = self.find_batch()
        {
            return Ok((handle, tasks.to_vec()));
        }
        let Some(latest) = frontend::latest_batch_if_task(&self.storage, &self.batch) else {
            return Ok((self.find_batch()?, tasks.to_vec()));
        };
        let store = BatchStore::locate(self.storage.batch_dir.as_deref())?;
        let mut tasks = [std::slice::from_ref(&self.batch), tasks].concat();
        let find_named = |name: &String| target::resolve(&store, name).ok().filter(|batch| batch.has_id_or_name(name));
        let named_batch = tasks.last().and_then(find_named);
        if named_batch.is_some() {
            tasks.pop();
        }
        let batch = match named_batch {
            Some(batch) => batch,
            None => {
                let mut batches = store.list();
                batches.sort_by_cached_key(|batch| !batch.is_running());
                target::choose(&batches, "batch")?.unwrap_or(latest.stored)
            }
        };
        let handle = frontend::batch_handle(batch);
        // The correct command would fail for a batch that is not running. Its error has the better hint.
        if !handle.stored.is_running() {
            return Ok((handle, tasks));
        }
        let mut reader = handle.local_history();
        reader.catch_up()?;
        for task in &tasks {
            reader.history.select(task)?;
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
