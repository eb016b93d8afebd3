//! Sends control requests to a running batch.

use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use titan_config::cluster::Host;
use titan_config::text::printable;
use titan_config::values::combine::ValueRow;
use titan_config::{Error, ErrorKind};
use titan_control::client::{BatchClient, RequestDelivery};
use titan_engine::runtime::block_on;
use titan_engine::tasks::inputs::{self, RequiredInputs};
use titan_spec::batch::update::diff_services;
use titan_spec::batch::{Batch, Job};
use titan_store::BatchStore;
use titan_store::end_marker::{BatchLifecycle, EndMarker};
use titan_store::journal::additions;
use titan_store::request::{BatchRequest, ControlAction, MAX_REQUEST_BYTES, encoded_row_bytes};
use tokio::time::timeout;

use crate::error::LifecycleError;
use crate::frontend::Frontend;
use crate::handle::BatchHandle;
use crate::related_batches;

/// A callback that sends requests with a client. It is boxed so that `with_client_boxed` is not monomorphized for each
/// caller.
type RequestFn<'a> = Box<dyn FnOnce(BatchClient) -> Pin<Box<dyn Future<Output = Result<(), Error>> + 'a>> + 'a>;

/// Each public method returns once its change is in the batch's journal. The `operation` parameter is the verb in the
/// error message "cannot {operation} batch k3f9".
impl BatchHandle {
    pub fn send(&self, operation: &'static str, action: ControlAction) -> Result<(), LifecycleError> {
        let is_retry = matches!(action, ControlAction::Retry(_));
        self.with_client(operation, async |client| {
            let result = client.request(&action.into(), &RequiredInputs::default()).await;
            let is_refused = result.as_ref().is_err_and(|error| error.kind == ErrorKind::Usage);
            if is_retry
                && is_refused
                && self.is_detached()
                && client.status().await.is_ok_and(|view| view.state == BatchLifecycle::Failed)
            {
                let (attach, resume) = (self.stored.command("attach"), self.stored.resume_command(" --retry-failed"));
                return Err(Error::usage("the batch has finished")
                    .with_hint(format!("download its results with: {attach}; then run: {resume}")));
            }
            match result? {
                RequestDelivery::NoManager if is_retry && self.can_resume_failed_tasks() => {
                    let reason = if self.has_finished() { "it has finished" } else { "it is not running" };
                    Err(Error::usage(reason)
                        .with_hint(format!("run: {}", self.stored.resume_command(" --retry-failed"))))
                }
                delivery => self.require_committed(delivery),
            }
        })
    }

    pub fn add_host(&self, operation: &'static str, batch: &Batch, host: &Host) -> Result<(), LifecycleError> {
        if batch.cluster.is_local() {
            let mut extended_batch = batch.clone();
            extended_batch.cluster.hosts.push(host.clone());
            crate::inputs::check_first_remote_host(&extended_batch, &self.stored.path, crate::InputVersion::Old)?;
        }
        let ports = batch.cluster.scheduler.ports;
        self.with_client(operation, async |client| self.require_committed(client.add_host(host, ports).await?))?;
        // The host is added even if the second copy of its settings cannot be written.
        let _ = additions::record_host(&self.stored.path, host);
        Ok(())
    }

    /// Adds rows of parameter values to a batch that has a single job. Each row becomes a new task.
    pub fn add_values(
        &self,
        operation: &'static str,
        batch: &Batch,
        values: &[ValueRow],
    ) -> Result<(), LifecycleError> {
        self.with_client(operation, async |client| {
            let input_files = collect_input_files(&client, batch, &batch.jobs[0], values).await?;
            self.require_committed(send_values(&client, &self.stored.path, values, input_files).await?)
        })
    }

    /// Applies the services in `batch` to the running batch of the same batch file, and returns a handle to the running
    /// batch.
    ///
    /// Returns `None` if no such batch is running, or if either batch has a job that is not a service.
    pub fn update_services(
        batch: &Batch,
        store: &BatchStore,
        frontend: &Arc<dyn Frontend>,
    ) -> Result<Option<Self>, LifecycleError> {
        const OPERATION: &str = "update the services of";
        let running_batch = related_batches::find(batch, store, &**frontend).find(|(other, _)| other.is_running());
        let Some((stored, _)) = running_batch else { return Ok(None) };
        let handle = Self::new(stored, Arc::clone(frontend));
        let current_batch = handle.specification()?.batch;
        if current_batch.jobs.iter().chain(&batch.jobs).any(|job| job.service.is_none()) {
            return Ok(None);
        }
        let changes = diff_services(&current_batch.jobs, &batch.jobs).map_err(|error| {
            let stored = &handle.stored;
            Error::usage(format!("cannot update the services running in batch {}: {error}", stored.id))
                .with_hint(format!("cancel the batch, then start it again: {}", stored.command("cancel")))
        })?;
        let update = BatchRequest::UpdateServices(changes);
        handle.with_client(OPERATION, async |client| {
            match client.request(&update, &inputs::for_services(batch)).await {
                Ok(RequestDelivery::Committed) => Ok(()),
                Ok(RequestDelivery::NoManager) => {
                    Err(Error::local("they have stopped").with_hint("run the command again to start them"))
                }
                Err(error) => Err(error.map_message(|message| printable(&message))),
            }
        })?;
        Ok(Some(handle))
    }

    /// Calls `send_requests` with a client for this batch, and blocks until it finishes.
    ///
    /// If a shutdown request, such as Ctrl-C, interrupts the call, the error states whether the requests took effect.
    pub(crate) fn with_client<T>(
        &self,
        operation: &'static str,
        send_requests: impl AsyncFnOnce(BatchClient) -> Result<T, Error>,
    ) -> Result<T, LifecycleError> {
        block_on(self.run_interruptibly(operation, send_requests))
    }

    /// Like [`Self::with_client`], for a caller that continues in the same runtime.
    pub(crate) async fn run_interruptibly<T>(
        &self,
        operation: &'static str,
        send_requests: impl AsyncFnOnce(BatchClient) -> Result<T, Error>,
    ) -> Result<T, LifecycleError> {
        let mut output = None;
        self.run_boxed(
            operation,
            Box::new(|client| Box::pin(async { send_requests(client).await.map(|value| output = Some(value)) })),
        )
        .await?;
        Ok(output.expect("output is set when the requests succeed"))
    }

    async fn run_boxed(&self, operation: &'static str, send_requests: RequestFn<'_>) -> Result<(), LifecycleError> {
        let request_error = |source, shutdown_reason| LifecycleError::Request {
            operation,
            batch: self.stored.id.clone(),
            source,
            shutdown_reason,
        };
        let result = async {
            let mut shutdown = self.frontend.listen_for_shutdown()?;
            let (client, interrupt_sender) = self.interruptible_client();
            let mut pending_requests = send_requests(client);
            let shutdown_reason = tokio::select! {
                result = &mut pending_requests => return result.map_err(|error| request_error(error, None)),
                shutdown_reason = shutdown.next() => shutdown_reason,
            };
            interrupt_sender.send_replace(true);
            // Poll once more. A request in flight sees the interrupt and fails immediately, so a future that is still
            // pending was only preparing its request.
            let result = timeout(Duration::ZERO, pending_requests).await;
            let result = result.unwrap_or_else(|_| Err(Error::local("interrupted; the request was withdrawn")));
            result.map_err(|error| request_error(error, Some(shutdown_reason)))
        }
        .await;
        self.frontend.stop_listening();
        result
    }

    fn has_finished(&self) -> bool {
        EndMarker::read(&self.stored.path).is_some()
    }

    /// Returns `false` if the batch has completed or was cancelled, so that resuming it would run nothing.
    fn can_resume_failed_tasks(&self) -> bool {
        EndMarker::read(&self.stored.path).is_none_or(|end_marker| end_marker.state == BatchLifecycle::Failed)
    }

    /// Returns an error with a hint if no manager was running to commit the request.
    fn require_committed(&self, delivery: RequestDelivery) -> Result<(), Error> {
        match delivery {
            RequestDelivery::Committed => Ok(()),
            RequestDelivery::NoManager if self.has_finished() => Err(Error::usage("it has finished")
                .with_hint(format!("show its result with: {}", self.stored.command("status")))),
            RequestDelivery::NoManager => Err(Error::usage("it is not running")
                .with_hint(format!("resume it first: {}", self.stored.resume_command("")))),
        }
    }
}

/// Collects the input files of the new tasks. They are sent with the request because a remote manager cannot read local
/// files.
async fn collect_input_files(
    client: &BatchClient,
    batch: &Batch,
    job: &Job,
    values: &[ValueRow],
) -> Result<RequiredInputs, Error> {
    if !job.has_files() {
        return Ok(RequiredInputs::default());
    }
    let first_index = client.count_tasks().await? as u32;
    let inputs = inputs::for_added_values(batch, job, values, first_index).map_err(Error::from)?;
    let Some(missing_path) = inputs.missing.first() else { return Ok(inputs) };
    let error = Error::usage(format!(
        "input '{}' does not exist on the local machine",
        printable(&missing_path.to_string_lossy())
    ));
    Err(error.with_hint("paths are relative to the directory in which the map was started"))
}

/// Sends the values, split into requests of at most [`MAX_REQUEST_BYTES`]. The first request carries `input_files`.
async fn send_values(
    client: &BatchClient,
    batch_dir: &Path,
    values: &[ValueRow],
    mut input_files: RequiredInputs,
) -> Result<RequestDelivery, Error> {
    let mut sent_count = 0;
    loop {
        let mut request_bytes = 0;
        let fits_in_request = |row: &&ValueRow| {
            request_bytes += encoded_row_bytes(row);
            request_bytes <= MAX_REQUEST_BYTES
        };
        let chunk: Vec<ValueRow> = values[sent_count..].iter().take_while(fits_in_request).cloned().collect();
        let chunk_len = chunk.len();
        let delivery = client.request(&ControlAction::AddValues(chunk).into(), &std::mem::take(&mut input_files)).await;
        if matches!(delivery, Ok(RequestDelivery::Committed)) {
            // The values are added even if their second copy cannot be written.
            let _ = additions::record_values(batch_dir, &values[sent_count..][..chunk_len]);
        }
        let error = match delivery {
            Ok(RequestDelivery::Committed) if sent_count + chunk_len < values.len() => {
                sent_count += chunk_len;
                continue;
            }
            Ok(RequestDelivery::Committed) => return Ok(RequestDelivery::Committed),
            Ok(RequestDelivery::NoManager) if sent_count == 0 => return Ok(RequestDelivery::NoManager),
            Ok(RequestDelivery::NoManager) => Error::usage("it has stopped"),
            Err(error) => error,
        };
        let progress_suffix =
            if sent_count > 0 { format!(" (after adding the first {sent_count} tasks)") } else { String::new() };
        return Err(error.map_message(|message| message + &progress_suffix));
    }
}
