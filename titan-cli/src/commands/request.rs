//! Runs a command's requests to a batch: shows when the batch does not respond, and reports what a signal has left undone.

use std::pin::pin;
use std::time::Duration;

use titan_config::Error;
use titan_control::client::Client;
use titan_store::Stored;
use tokio::time::timeout;

use crate::client;
use crate::exit::Failure;
use crate::signals::{self, Signals};

/// `attempt` completes "cannot … batch k3f9".
pub(super) fn run<T>(
    batch: &Stored,
    attempt: &str,
    requests: impl AsyncFnOnce(Client) -> Result<T, Error>,
) -> Result<T, Failure> {
    let failure = |error: Error| {
        Failure::from(Error { problem: format!("cannot {attempt} batch {}: {}", batch.id, error.problem), ..error })
    };
    let result = titan_engine::runtime::block_on(async {
        let ((client, interrupt), mut signals) = (client::interruptible(batch), Signals::listen()?);
        let mut requests = pin!(requests(client));
        let ending = tokio::select! {
            result = &mut requests => return result.map_err(failure),
            ending = signals.next() => ending,
        };
        interrupt.send_replace(true);
        // A request in progress fails at once. Anything else is preparation.
        let result = timeout(Duration::ZERO, requests).await;
        let result = result.unwrap_or_else(|_| Err(Error::here("interrupted; the request was withdrawn")));
        result.map_err(|error| Failure { code: signals::exit_code(ending), ..failure(error) })
    });
    signals::restore_default_actions();
    result
}
