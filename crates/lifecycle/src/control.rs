//! Sends changes to a running batch.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use titan_config::Error;
use titan_config::cluster::Host;
use titan_config::text::printable;
use titan_config::values::combine::Values;
use titan_control::client::{Client, Delivery};
use titan_engine::runtime::block_on;
use titan_engine::tasks::inputs::{self, Inputs};
use titan_spec::batch::change::changes;
use titan_spec::batch::{Batch, Job};
use titan_store::Store;
use titan_store::ended::EndMark;
use titan_store::request::{Action, MAX_REQUEST_BYTES, Request, added_bytes};
use tokio::time::timeout;

use crate::earlier;
use crate::error::LifecycleError;
use crate::frontend::Frontend;
use crate::handle::BatchHandle;

/// Boxed, so that the code that runs them is compiled once.
type Requests<'a> = Box<dyn FnOnce(Client) -> Pin<Box<dyn Future<Output = Result<(), Error>> + 'a>> + 'a>;

/// In these methods, `attempt` completes the message "cannot … batch k3f9". Each returns once the batch has logged the change.
impl BatchHandle {
    pub fn send(&self, attempt: &'static str, action: Action) -> Result<(), LifecycleError> {
        let is_retry = matches!(action, Action::Retry(_));
        self.request(attempt, async |client| match client.request(&action.into(), &Inputs::default()).await? {
            Delivery::NoManager if is_retry => {
                let problem = if self.has_finished() { "it has finished" } else { "it is not running" };
                Err(Error::usage(problem).with_hint(format!("run: {}", self.stored.way_on(" --retry-failed"))))
            }
            delivery => self.require_manager(delivery),
        })
    }

    pub fn add_host(&self, attempt: &'static str, batch: &Batch, host: &Host) -> Result<(), LifecycleError> {
        let ports = batch.cluster.scheduler.ports;
        self.request(attempt, async |client| self.require_manager(client.add_host(host, ports).await?))
    }

    /// Adds tasks to the only job of a batch.
    pub fn add_values(&self, attempt: &'static str, batch: &Batch, values: &[Values]) -> Result<(), LifecycleError> {
        self.request(attempt, async |client| {
            let files = input_files(&client, batch, &batch.jobs[0], values).await?;
            self.require_manager(send_values(&client, values, files).await?)
        })
    }

    /// Updates the running batch of the same file as `batch`, if there is one and both have only services. Returns that batch.
    pub fn update_services(
        batch: &Batch,
        store: &Store,
        frontend: &Arc<dyn Frontend>,
    ) -> Result<Option<Self>, LifecycleError> {
        const ATTEMPT: &str = "update the services of";
        let running = earlier::of_same_file(batch, store, &**frontend).find(|(other, _)| other.is_under_way());
        let Some((stored, _)) = running else { return Ok(None) };
        let running = Self::new(stored, Arc::clone(frontend));
        let current = running.specification()?.batch;
        if current.jobs.iter().chain(&batch.jobs).any(|job| job.service.is_none()) {
            return Ok(None);
        }
        let changes = changes(&current.jobs, &batch.jobs).map_err(|problem| {
            let stored = &running.stored;
            Error::usage(format!("cannot update the services running in batch {}: {problem}", stored.id))
                .with_hint(format!("cancel the batch, then start it again: {}", stored.command("cancel")))
        })?;
        let update = Request::UpdateServices(changes);
        running.request(ATTEMPT, async |client| match client.request(&update, &inputs::of_services(batch)).await {
            Ok(Delivery::Committed) => Ok(()),
            Ok(Delivery::NoManager) => {
                Err(Error::local("they have stopped").with_hint("run the command again to start them"))
            }
            Err(error) => Err(Error { problem: printable(&error.problem), ..error }),
        })?;
        Ok(Some(running))
    }

    /// Runs requests to the batch. If the front end interrupts them, the error says whether they took effect.
    pub(crate) fn request<T>(
        &self,
        attempt: &'static str,
        requests: impl AsyncFnOnce(Client) -> Result<T, Error>,
    ) -> Result<T, LifecycleError> {
        let mut value = None;
        self.run_requests(
            attempt,
            Box::new(|client| Box::pin(async { requests(client).await.map(|it| value = Some(it)) })),
        )?;
        Ok(value.expect("the requests have succeeded"))
    }

    fn run_requests(&self, attempt: &'static str, requests: Requests<'_>) -> Result<(), LifecycleError> {
        let failed =
            |source, ending| LifecycleError::Request { attempt, batch: self.stored.id.clone(), source, ending };
        let result = block_on(async {
            let mut endings = self.frontend.listen()?;
            let (client, interrupt) = self.interruptible_client();
            let mut requests = requests(client);
            let ending = tokio::select! {
                result = &mut requests => return result.map_err(|error| failed(error, None)),
                ending = endings.next() => ending,
            };
            interrupt.send_replace(true);
            // A request in progress fails at once. Anything else is preparation.
            let result = timeout(Duration::ZERO, requests).await;
            let result = result.unwrap_or_else(|_| Err(Error::local("interrupted; the request was withdrawn")));
            result.map_err(|error| failed(error, Some(ending)))
        });
        self.frontend.stop_listening();
        result
    }

    fn has_finished(&self) -> bool {
        EndMark::read(&self.stored.path).is_some()
    }

    fn require_manager(&self, delivery: Delivery) -> Result<(), Error> {
        match delivery {
            Delivery::Committed => Ok(()),
            Delivery::NoManager if self.has_finished() => Err(Error::usage("it has finished")
                .with_hint(format!("show its result with: {}", self.stored.command("status")))),
            Delivery::NoManager => {
                Err(Error::usage("it is not running").with_hint(format!("resume it first: {}", self.stored.way_on(""))))
            }
        }
    }
}

/// Returns the files that the new tasks need, which a manager on a host cannot read from this machine.
async fn input_files(client: &Client, batch: &Batch, job: &Job, values: &[Values]) -> Result<Inputs, Error> {
    if !job.has_files() {
        return Ok(Inputs::default());
    }
    let first = client.count_tasks().await? as u32;
    let inputs = inputs::of_added(batch, job, values, first).map_err(Error::from)?;
    let Some(path) = inputs.missing.first() else { return Ok(inputs) };
    let error = Error::usage(format!("input '{}' does not exist", printable(&path.to_string_lossy())));
    Err(error.with_hint("paths are relative to the directory in which the map was started"))
}

/// Sends the values in as many requests as they need.
async fn send_values(client: &Client, values: &[Values], mut files: Inputs) -> Result<Delivery, Error> {
    let mut sent = 0;
    loop {
        let mut bytes = 0;
        let fits = |values: &&Values| {
            bytes += added_bytes(values);
            bytes <= MAX_REQUEST_BYTES
        };
        let part: Vec<Values> = values[sent..].iter().take_while(fits).cloned().collect();
        let count = part.len();
        let error = match client.request(&Action::AddValues(part).into(), &std::mem::take(&mut files)).await {
            Ok(Delivery::Committed) if sent + count < values.len() => {
                sent += count;
                continue;
            }
            Ok(Delivery::Committed) => return Ok(Delivery::Committed),
            Ok(Delivery::NoManager) if sent == 0 => return Ok(Delivery::NoManager),
            Ok(Delivery::NoManager) => Error::usage("it has stopped"),
            Err(error) => error,
        };
        let progress = if sent > 0 { format!(" (after adding the first {sent} tasks)") } else { String::new() };
        return Err(Error { problem: error.problem + &progress, ..error });
    }
}
