//! What the commands that control a running batch have in common.

use clap::Args;
use serde_json::json;
use titan_lifecycle::BatchHandle;

use super::frontend;
use crate::exit::{self, Failure};
use crate::options::StateArgs;
use crate::tell;

/// The batch that a command changes.
#[derive(Debug, Args)]
pub(crate) struct Target {
    /// Batch ID, ID prefix or name
    #[arg(value_name = "BATCH")]
    pub(super) batch: String,
    #[command(flatten)]
    pub(super) state: StateArgs,
    /// Print the result as a JSON object
    #[arg(long, help_heading = "Output")]
    pub(super) json: bool,
}

impl Target {
    pub(super) fn find(&self) -> Result<BatchHandle, Failure> {
        frontend::find(&self.state, Some(&self.batch))
    }

    /// Reports a change that the batch has logged. `action` is its name in JSON.
    pub(super) fn confirm(&self, batch: &BatchHandle, action: &str, message: &str) -> Result<u8, Failure> {
        let id = batch.stored.id.as_str();
        if self.json {
            return tell::print_json("control", json!({ "batch": id, "action": action }));
        }
        tell::to_stderr(&format!("titan: batch {id}: {message}"));
        Ok(exit::SUCCESS)
    }
}
