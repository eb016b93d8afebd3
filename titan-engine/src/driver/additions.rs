//! Adds hosts to a running batch.

use titan_config::Error;
use titan_config::cluster::Host;
use titan_config::text::printable;
use titan_manager::journal::{AddedHost, Entry};
use titan_manager::{Event, HostId, RequestId};

use super::Driver;
use super::host::HostTask;
use crate::request::{Refusal, Response};
use crate::state::journal::Recovery;
use crate::state::lock;

/// Checks that a host can run the batch, and creates its task.
pub(crate) type NewHost<'a> = Box<dyn Fn(HostId, &Host) -> Result<HostTask, Error> + 'a>;

#[derive(Default)]
pub(crate) struct Additions<'a> {
    /// `None` once the batch has ended, because it keeps the hosts' shared resources alive.
    pub new_host: Option<NewHost<'a>>,
    /// The requests that have added a host.
    pub applied: Vec<RequestId>,
}

impl Additions<'_> {
    pub(super) fn has_applied(&self, request: RequestId) -> bool {
        self.applied.contains(&request)
    }
}

impl Driver<'_> {
    pub(super) fn add_host(&mut self, request: RequestId, host: &Host, daemon: Vec<u8>) -> Response {
        let new_host = self.additions.new_host.as_ref().ok_or_else(|| Refusal::new("the batch is stopping"))?;
        if lock::handover(self.directory.path()).is_some() {
            return Err(Refusal::new("the batch is being detached").with_hint("try again when it is detached"));
        }
        let is_detached = matches!(self.recorder.journal.recovery(), Recovery::AnyReplica { .. });
        if is_detached == daemon.is_empty() {
            return Err(Refusal::new("the batch has moved meanwhile").with_hint("run the command again"));
        }
        let settings = serde_json::to_vec(host).map_err(|error| Refusal::new(error.to_string()))?;
        let added = AddedHost { request, name: host.name.clone(), settings, daemon };
        if titan_proto::codec::encode(&[Entry::HostAdded(added.clone())]).is_err() {
            return Err(Refusal::new("the host's settings exceed 1 MiB"));
        }
        let id = added.add_to(&mut self.recorder.host_names.clone());
        // A host that was given up, or left out by a resume, may return.
        let is_running = self.started.iter().any(|it| it.host == id && !it.task.is_finished());
        if is_running || self.unstarted_hosts.iter().any(|it| it.id == id) {
            let refusal = Refusal::new(format!("{} is already a host of the batch", printable(&host.name)));
            return Err(refusal.with_hint("if it is drained or down, use 'titan host undrain'"));
        }
        let task = new_host(id, host)?;
        tracing::info!(host = host.name, "adding a host");
        self.additions.applied.push(request);
        self.recorder.add_host(added);
        self.handle(Event::HostStarting { host: id });
        self.unstarted_hosts.push(task);
        Ok(())
    }
}
