//! Sends requests to a batch's manager.
//!
//! A request is sent only to a manager that has just responded, so none is left waiting for a suspended one, whichever
//! release it is. If the client goes away after sending, the manager drops the request unless it has already applied it.

use std::time::Duration;

use titan_config::Error;
use titan_engine::tasks::inputs::Inputs;
use titan_store::detached::Detached;
use titan_store::mailbox;
use titan_store::owner::Owner;
use titan_store::request::{Request, Response};
use tokio::time::sleep;

use super::wait::Wait;
use super::{Client, LOCAL_POLL_INTERVAL, legacy, unavailable};
use crate::transfer::Source;

const PING_INTERVAL: Duration = Duration::from_millis(500);

/// What became of a request that was not refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// The request is in the log, and takes effect even if the manager crashes.
    Committed,
    /// The batch is interrupted or finished.
    NoManager,
}

impl Client {
    /// Sends a request to the manager, and follows the batch if it moves meanwhile. `files` are inputs that the request needs.
    pub async fn request(&self, request: &Request, files: &Inputs) -> Result<Delivery, Error> {
        let wait = Wait::new(self);
        match wait.run(self.request_from_owner(request, files, &wait)).await? {
            Some(response) => Ok(response.map(|()| Delivery::Committed)?),
            None => Ok(Delivery::NoManager),
        }
    }

    /// Returns the number of tasks, for a request that depends on it.
    pub async fn count_tasks(&self) -> Result<u64, Error> {
        Ok(Wait::new(self).run(self.query_status()).await?.live.total)
    }

    /// Fails if a local process runs the batch and does not respond.
    pub async fn check_local_manager(&self) -> Result<(), Error> {
        Wait::new(self).run(async { self.ping().await.map(drop) }).await
    }

    /// Requests a step of a handover, which may take any time while the manager responds to pings. Releasing the handover
    /// lock undoes the step, so it can always be withdrawn. Returns `None` once the manager's process has closed the batch.
    pub(super) async fn request_handover_step(&self, request: &Request) -> Result<Option<Response>, Error> {
        let wait = Wait::new(self);
        let pings = async {
            loop {
                sleep(PING_INTERVAL).await;
                if matches!(self.ping().await, Ok(true)) {
                    wait.record_progress();
                }
            }
        };
        let exchange = async {
            let response = tokio::select! {
                response = mailbox::call(&self.batch.path, request) => response?,
                never = pings => never,
            };
            // A process that has stopped scheduling concludes the batch once it has delivered all results.
            while response.is_none() && self.is_directory_in_use() {
                sleep(LOCAL_POLL_INTERVAL).await;
            }
            Ok(response)
        };
        wait.run(exchange).await
    }

    /// Returns `None` if the batch has no manager.
    async fn request_from_owner(
        &self,
        request: &Request,
        files: &Inputs,
        wait: &Wait<'_>,
    ) -> Result<Option<Response>, Error> {
        loop {
            let response = match self.owner() {
                // A batch can be cancelled without a manager, so it does not matter whether that request has arrived.
                Owner::Nobody if !wait.was_sent() || *request == Request::Cancel => return Ok(None),
                Owner::Nobody => return Err(Error::local("it stopped before it responded")),
                Owner::Handover(_) => None,
                Owner::Process(_) => self.request_locally(request, wait).await?,
                Owner::Hosts(detached) => {
                    match self.replicas(&detached)?.request(request, &Source::inputs(files)?, wait).await {
                        Ok(response) => Some(response),
                        Err(_) if Detached::of(&self.batch.path).is_none() => None,
                        Err(problem) => return Err(unavailable(&detached, &problem)),
                    }
                }
            };
            if response.is_some() {
                return Ok(response);
            }
            sleep(LOCAL_POLL_INTERVAL).await;
        }
    }

    /// Returns `None` if the process no longer runs the batch.
    async fn request_locally(&self, request: &Request, wait: &Wait<'_>) -> Result<Option<Response>, Error> {
        let path = &self.batch.path;
        if legacy::request_locally(path, request).await? {
            return Ok(Some(Ok(())));
        }
        if !self.ping().await? {
            return Ok(None);
        }
        wait.record_send();
        self.call_process(request).await
    }

    /// Waits for a sign of life. Returns false if no local process takes requests.
    async fn ping(&self) -> Result<bool, Error> {
        // Titan 0.3.0 refuses this request, which is a response too.
        Ok(self.call_process(&Request::Ping).await?.is_some())
    }

    async fn call_process(&self, request: &Request) -> Result<Option<Response>, Error> {
        let path = &self.batch.path;
        tokio::select! {
            response = mailbox::call(path, request) => Ok(response?),
            // The process that is left may be a download, which answers nothing.
            () = async { while Detached::of(path).is_none() { sleep(LOCAL_POLL_INTERVAL).await } } => Ok(None),
        }
    }
}
