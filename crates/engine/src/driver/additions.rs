//! Adds hosts and values to a running batch.

use titan_config::Error;
use titan_config::cluster::Host;
use titan_config::text::printable;
use titan_config::values::combine::Values;
use titan_manager::journal::{AddedHost, Entry};
use titan_manager::{Counts, Event, HostId, RequestId};
use titan_store::journal::Recovery;
use titan_store::request::{MAX_REQUEST_BYTES, Refusal, Response, added_bytes};
use titan_store::{lock, now_ms};

use super::Driver;
use super::host::HostTask;
use crate::tasks::feed;

/// Maximum number of unfinished tasks after an addition. Their values are all in memory.
const MAX_UNFINISHED: u64 = 2_000_000;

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
    /// A handover has decided which hosts and files the next manager needs.
    fn check_no_handover(&self) -> Response {
        match lock::handover(self.directory.path()) {
            Some(_) => Err(Refusal::new("the batch is being detached").with_hint("try again when it is detached")),
            None => Ok(()),
        }
    }

    /// Returns the values if the batch can make tasks of them.
    pub(super) fn addable(&self, values: Vec<Values>) -> Result<Vec<Values>, Refusal> {
        self.check_no_handover()?;
        if !matches!(&self.sources[..], [only] if only.accepts_values()) {
            return Err(Refusal::new("it is not a map over values"));
        }
        if values.iter().map(added_bytes).sum::<usize>() > MAX_REQUEST_BYTES {
            return Err(Refusal::new("the values exceed the size of a request"));
        }
        let manager = &self.recorder.manager;
        let Counts { total, completed, failed, cancelled, .. } = manager.counts();
        let added = (manager.controls().added_values().count() + values.len()) as u64;
        if total - completed - failed - cancelled + added > MAX_UNFINISHED || total + added > feed::MAX_TASKS.into() {
            let refusal = Refusal::new(format!("more than {MAX_UNFINISHED} tasks would be waiting"));
            return Err(refusal.with_hint("add them when more tasks have finished, or start another batch"));
        }
        Ok(values)
    }

    pub(super) fn add_host(&mut self, request: RequestId, host: &Host, daemon: Vec<u8>) -> Response {
        let new_host = self.additions.new_host.as_ref().ok_or_else(|| Refusal::new("the batch is stopping"))?;
        self.check_no_handover()?;
        let is_detached = matches!(self.recorder.journal.recovery(), Recovery::AnyReplica { .. });
        if is_detached == daemon.is_empty() {
            return Err(Refusal::new("the batch has moved meanwhile").with_hint("run the command again"));
        }
        let settings = serde_json::to_vec(host).map_err(|error| Refusal::new(error.to_string()))?;
        let added = AddedHost { request, name: host.name.clone(), settings, daemon, at_ms: now_ms() };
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
