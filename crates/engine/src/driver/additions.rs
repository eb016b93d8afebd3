//! Adds hosts and values to a running batch.

use titan_config::Error;
use titan_config::cluster::Host;
use titan_config::values::combine::ValueRow;
use titan_manager::journal::{AddedHost, JournalEntry};
use titan_manager::{HostId, ManagerEvent, RequestId, TaskCounts};
use titan_store::journal::RecoveryScope;
use titan_store::lock;
use titan_store::request::{BatchResponse, MAX_REQUEST_BYTES, Refusal, encoded_row_bytes};
use titan_system::now_ms;

use super::BatchDriver;
use super::supervisor::HostSupervisor;
use crate::tasks::feed;

/// Maximum number of unfinished tasks after values are added. The values of all unfinished tasks are held in memory.
const MAX_UNFINISHED_TASKS: u64 = 2_000_000;

/// Checks that a host can run the batch, and creates its supervisor.
pub(crate) type SupervisorFactory<'a> = Box<dyn Fn(HostId, &Host) -> Result<HostSupervisor, Error> + 'a>;

/// The state that is needed to add hosts to a running batch.
#[derive(Default)]
pub(crate) struct HostAdditions<'a> {
    /// Set to `None` when the batch finishes, to release the shared resources that the closure captures.
    pub supervisor_factory: Option<SupervisorFactory<'a>>,
    /// Requests that have already added a host, so that a repeated request has no effect.
    pub applied_requests: Vec<RequestId>,
}

impl HostAdditions<'_> {
    pub(super) fn has_applied(&self, request: RequestId) -> bool {
        self.applied_requests.contains(&request)
    }
}

impl BatchDriver<'_> {
    /// Rejects additions during a handover (`titan detach`), which has already determined the hosts and files that the
    /// next manager needs.
    fn check_no_handover(&self) -> BatchResponse {
        match lock::handover_holder(self.directory.path()) {
            Some(_) => Err(Refusal::new("the batch is being detached").with_hint("try again when it is detached")),
            None => Ok(()),
        }
    }

    /// Checks that the values can be added to the batch as new tasks, and returns them.
    pub(super) fn validate_added_values(&self, values: Vec<ValueRow>) -> Result<Vec<ValueRow>, Refusal> {
        self.check_no_handover()?;
        if !matches!(&self.job_tasks[..], [job] if job.accepts_values()) {
            return Err(Refusal::new("it is not a map over values"));
        }
        if values.iter().map(encoded_row_bytes).sum::<usize>() > MAX_REQUEST_BYTES {
            return Err(Refusal::new("the values exceed the size of a request"));
        }
        let manager = &self.core.manager;
        let TaskCounts { total, completed, failed, cancelled, .. } = manager.counts();
        let added_count = (manager.controls().pending_values().count() + values.len()) as u64;
        let unfinished_count = total - completed - failed - cancelled;
        if unfinished_count + added_count > MAX_UNFINISHED_TASKS || total + added_count > feed::MAX_TASKS.into() {
            let rejection = Refusal::new(format!("more than {MAX_UNFINISHED_TASKS} tasks would be waiting"));
            return Err(rejection.with_hint("add them when more tasks have finished, or start another batch"));
        }
        Ok(values)
    }

    /// Validates and journals a new host, and queues its supervisor to be spawned.
    ///
    /// `daemon_info` is the encoded description of the host's daemon. It is empty unless the batch is detached.
    pub(super) fn add_host(&mut self, request: RequestId, host: &Host, daemon_info: Vec<u8>) -> BatchResponse {
        let create_supervisor =
            self.host_additions.supervisor_factory.as_ref().ok_or_else(|| Refusal::new("the batch is stopping"))?;
        self.check_no_handover()?;
        let is_detached = matches!(self.core.journal.recovery_scope(), RecoveryScope::AnyReplica { .. });
        // A request includes a daemon only if the client saw the batch as detached. A mismatch means that the request
        // is stale.
        if is_detached == daemon_info.is_empty() {
            return Err(Refusal::new("the batch has moved meanwhile").with_hint("run the command again"));
        }
        let settings = serde_json::to_vec(host).map_err(|error| Refusal::new(error.to_string()))?;
        let added_host = AddedHost { request, name: host.name.clone(), settings, daemon: daemon_info, at_ms: now_ms() };
        if titan_proto::codec::encode(&[JournalEntry::HostAdded(added_host.clone())]).is_err() {
            return Err(Refusal::new("the host's settings exceed 1 MiB"));
        }
        // Determine the ID on a copy of the list, because the request may still be rejected.
        let host_id = added_host.add_to(&mut self.core.host_names.clone());
        // A known host may be added again if its supervisor has given up, or if a resume omitted it.
        let has_running_supervisor = self
            .running_supervisors
            .iter()
            .any(|supervisor| supervisor.host == host_id && !supervisor.abort_handle.is_finished());
        if has_running_supervisor || self.pending_supervisors.iter().any(|supervisor| supervisor.id == host_id) {
            return Err(Refusal::duplicate_host(&host.name));
        }
        let supervisor = create_supervisor(host_id, host)?;
        tracing::info!(host = host.name, "adding a host");
        self.host_additions.applied_requests.push(request);
        self.core.add_host(added_host);
        self.handle_event(ManagerEvent::HostStarting { host: host_id });
        self.pending_supervisors.push(supervisor);
        Ok(())
    }
}
