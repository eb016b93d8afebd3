//! Sends requests to a batch's manager.
//!
//! A request is sent only to a manager that has just responded. This ensures that no request stays queued at a
//! suspended manager. If the client exits after sending a request, the
//! manager drops the request unless it has already applied it.

use std::time::Duration;

use titan_config::Error;
use titan_engine::tasks::inputs::RequiredInputs;
use titan_store::detached::DetachRecord;
use titan_store::mailbox;
use titan_store::owner::BatchOwner;
use titan_store::request::{BatchRequest, BatchResponse};
use tokio::time::sleep;

use super::wait::ResponseWaiter;
use super::{BatchClient, LOCAL_POLL_INTERVAL};
use crate::transfer::UploadEntry;

const PING_INTERVAL: Duration = Duration::from_millis(500);

/// The outcome of a request that was not rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestDelivery {
    /// The request is in the log, and takes effect even if the manager crashes.
    Committed,
    /// The request was not delivered, because the batch is interrupted or finished.
    NoManager,
}

impl BatchClient {
    /// Sends a request to the manager, and retries with the new owner if the batch changes owners in the meantime.
    /// `inputs` lists the files that the request needs.
    pub async fn request(&self, request: &BatchRequest, inputs: &RequiredInputs) -> Result<RequestDelivery, Error> {
        let waiter = ResponseWaiter::new(self);
        match waiter.run(self.send_to_owner(request, inputs, &waiter)).await? {
            Some(Ok(())) => Ok(RequestDelivery::Committed),
            Some(Err(refusal)) => Err(refusal.into_error(&self.batch.path)),
            None => Ok(RequestDelivery::NoManager),
        }
    }

    /// Returns the total number of tasks in the batch. Times out like [`Self::request`].
    pub async fn count_tasks(&self) -> Result<u64, Error> {
        Ok(ResponseWaiter::new(self).run(self.query_status()).await?.progress.total)
    }

    /// Fails if a local process runs the batch but does not respond.
    pub async fn ensure_local_manager_responds(&self) -> Result<(), Error> {
        ResponseWaiter::new(self).run(async { self.ping().await.map(drop) }).await
    }

    /// Asks the local manager to perform a step of a handover, which moves the batch to its hosts. Returns `None` if
    /// the manager's process releases the batch directory without responding.
    ///
    /// The step does not time out as long as the manager responds to pings. The request can always be withdrawn,
    /// because releasing the handover lock undoes the step.
    pub(super) async fn request_handover_step(&self, request: &BatchRequest) -> Result<Option<BatchResponse>, Error> {
        let waiter = ResponseWaiter::new(self);
        let ping_loop = async {
            loop {
                sleep(PING_INTERVAL).await;
                if matches!(self.ping().await, Ok(true)) {
                    waiter.record_progress();
                }
            }
        };
        let exchange = async {
            let response = tokio::select! {
                response = mailbox::call(&self.batch.path, request) => response?,
                never = ping_loop => never,
            };
            // A process that has stopped scheduling may still be delivering results. Wait for it to finalize the batch.
            while response.is_none() && self.is_directory_in_use() {
                sleep(LOCAL_POLL_INTERVAL).await;
            }
            Ok(response)
        };
        waiter.run(exchange).await
    }

    /// Sends a request to the current owner of the batch. Returns `None` if the batch has no manager.
    async fn send_to_owner(
        &self,
        request: &BatchRequest,
        inputs: &RequiredInputs,
        waiter: &ResponseWaiter<'_>,
    ) -> Result<Option<BatchResponse>, Error> {
        loop {
            let response = match self.owner() {
                // If the manager exited after the request was sent, the request's outcome is unknown, so report an
                // error. The outcome of a cancel request does not matter, because a batch can also be cancelled without
                // a manager.
                BatchOwner::Unowned if !waiter.was_sent() || *request == BatchRequest::Cancel => return Ok(None),
                BatchOwner::Unowned => return Err(Error::local("it stopped before it responded")),
                BatchOwner::Handover(_) => None,
                BatchOwner::Process(_) => self.send_to_local_manager(request, waiter).await?,
                BatchOwner::Hosts(detach_record) => {
                    match self
                        .replica_group(&detach_record)?
                        .request(request, &UploadEntry::list_inputs(inputs)?, waiter)
                        .await
                    {
                        Ok(response) => Some(response),
                        // The batch is no longer detached, so retry with its new owner.
                        Err(_) if DetachRecord::read(&self.batch.path).is_none() => None,
                        Err(error) => return Err(self.replica_group_error(&detach_record, &error)),
                    }
                }
            };
            if response.is_some() {
                return Ok(response);
            }
            sleep(LOCAL_POLL_INTERVAL).await;
        }
    }

    /// Sends a request to the local process that owns the batch. Returns `None` if the process no longer runs the
    /// batch.
    async fn send_to_local_manager(
        &self,
        request: &BatchRequest,
        waiter: &ResponseWaiter<'_>,
    ) -> Result<Option<BatchResponse>, Error> {
        let batch_dir = &self.batch.path;
        // An installation or a handover without a manager responds to nothing, but stops at a cancel request.
        let wait_until_cancellable = async {
            while !mailbox::is_waiting_for_cancel(batch_dir) {
                sleep(LOCAL_POLL_INTERVAL).await;
            }
        };
        let can_receive = tokio::select! {
            biased;
            () = wait_until_cancellable, if *request == BatchRequest::Cancel => true,
            has_responded = self.ping() => has_responded?,
        };
        if !can_receive {
            return Ok(None);
        }
        waiter.record_send();
        self.call_local_mailbox(request).await
    }

    /// Waits until the local manager responds. Returns `false` if no local process accepts requests.
    async fn ping(&self) -> Result<bool, Error> {
        Ok(self.call_local_mailbox(&BatchRequest::Ping).await?.is_some())
    }

    /// Passes a request through the mailbox in the batch directory, and waits for the response. Returns `None` if no
    /// local process accepts requests.
    async fn call_local_mailbox(&self, request: &BatchRequest) -> Result<Option<BatchResponse>, Error> {
        let batch_dir = &self.batch.path;
        let wait_for_detach = async {
            while DetachRecord::read(batch_dir).is_none() {
                sleep(LOCAL_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            response = mailbox::call(batch_dir, request) => Ok(response?),
            // Stop waiting once the batch is detached. The local process may then be a download, which never responds.
            () = wait_for_detach => Ok(None),
        }
    }
}
