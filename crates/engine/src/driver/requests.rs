//! Handles clients' requests. One that changes the batch is validated, appended to the log and applied, but neither the
//! client nor any agent hears of it before it is committed.

use titan_manager::journal::Entry;
use titan_store::request::{Call, Request, Response};
use tokio::sync::oneshot;

use super::notification::Notification;
use super::{Disposition, Driver};

/// A request that was applied, and is acknowledged when the log is committed up to `position`.
pub(super) struct Uncommitted {
    position: u64,
    reply: oneshot::Sender<Response>,
}

impl Driver<'_> {
    pub(super) fn on_request(&mut self, Call { request, reply }: Call) {
        if reply.is_closed() {
            // The client has withdrawn the request.
            return;
        }
        let is_control = matches!(request, Request::Control { .. });
        let applied = match request {
            Request::Cancel => {
                tracing::info!("cancel requested");
                self.recorder.append(Entry::CancelRequested);
                self.cancel();
                Ok(())
            }
            Request::UpdateServices(changes) => self.update_services(changes),
            Request::Control { id, action } => self.control(id, action),
            Request::Ping => return drop(reply.send(Ok(()))),
            Request::ReadAllValues => return self.read_all_values(reply),
            Request::Pause { adopted_hosts } => return self.drain(&adopted_hosts, reply),
        };
        match applied {
            Ok(()) => {
                let written = self.recorder.journal.write([], None);
                // A control may end the batch, which waits for the manager's records but not for later entries.
                let position = if is_control { self.recorder.appended } else { written };
                self.uncommitted.push_back(Uncommitted { position, reply });
                self.acknowledge_committed();
            }
            Err(refusal) => drop(reply.send(Err(refusal))),
        }
    }

    /// Cancels the batch permanently. The request is in the log.
    pub(super) fn cancel(&mut self) {
        if std::mem::replace(&mut self.recorder.ended.disposition, Disposition::Cancelled) != Disposition::Cancelled {
            self.notify(&Notification::Cancelling);
            self.request_stop();
        }
    }

    pub(super) fn acknowledge_committed(&mut self) {
        let committed = self.recorder.journal.committed_now();
        if self.uncommitted.front().is_some_and(|request| request.position <= committed) {
            self.recorder.observer.publish(&self.recorder.manager);
        }
        while let Some(request) = self.uncommitted.pop_front_if(|request| request.position <= committed) {
            let _ = request.reply.send(Ok(()));
        }
    }
}
