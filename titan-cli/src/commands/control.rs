//! Sends a change to a running batch and reports the outcome, for the commands that control one.

use clap::Args;
use serde_json::json;
use titan_config::Error;
use titan_control::client::{Client, Delivery};
use titan_engine::tasks::inputs::Inputs;
use titan_store::ended::EndMark;
use titan_store::request::Action;
use titan_store::{Store, Stored};

use super::request;
use crate::exit::{self, Failure};
use crate::json;
use crate::options::StateArgs;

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

/// How a change is reported.
pub(super) struct Wording<'a> {
    /// The value of `action` in JSON.
    pub(super) action: &'a str,
    /// Completes "cannot … batch k3f9".
    pub(super) attempt: &'a str,
    /// Follows "batch k3f9: " after a success.
    pub(super) done: &'a str,
}

impl Target {
    pub(super) fn find(&self) -> Result<Stored, Failure> {
        Ok(Store::existing(self.state.batch_dir.as_deref())?.named(&self.batch)?)
    }

    /// Sends an action, and returns once the batch has logged it.
    pub(super) fn send(&self, action: Action, wording: &Wording<'_>) -> Result<u8, Failure> {
        self.deliver(&self.find()?, wording, async |client| client.request(&action.into(), &Inputs::default()).await)
    }

    /// Does the same for a change that takes more than one request.
    pub(super) fn deliver(
        &self,
        batch: &Stored,
        &Wording { action, attempt, done }: &Wording<'_>,
        change: impl AsyncFnOnce(Client) -> Result<Delivery, Error>,
    ) -> Result<u8, Failure> {
        request::run(batch, attempt, async |client| match change(client).await? {
            Delivery::Committed => Ok(()),
            Delivery::NoManager => Err(not_running(batch, action)),
        })?;
        if self.json {
            return json::print("control", json!({ "batch": batch.id.as_str(), "action": action }));
        }
        crate::tell::to_stderr(&format!("titan: batch {}: {done}", batch.id));
        Ok(exit::SUCCESS)
    }
}

fn not_running(batch: &Stored, action: &str) -> Error {
    let (problem, hint) = match (EndMark::read(&batch.path), action) {
        (end, "retry") => (
            if end.is_some() { "it has finished" } else { "it is not running" },
            format!("run: {}", batch.way_on(" --retry-failed")),
        ),
        (Some(_), _) => ("it has finished", format!("show its result with: {}", batch.command("status"))),
        (None, _) => ("it is not running", format!("resume it first: {}", batch.way_on(""))),
    };
    Error::asked(problem).with_remedy(hint)
}
