//! Arguments and output shared by the commands that modify a running batch.

use clap::Args;
use serde_json::json;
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
