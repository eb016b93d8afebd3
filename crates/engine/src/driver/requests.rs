//! Handles client requests. A request that changes the batch is validated, journaled and applied. Neither the client
//! nor any agent sees its effects until its journal entries are committed.

use titan_manager::journal::JournalEntry;
use titan_store::request::{BatchRequest, BatchResponse, RequestEnvelope};
use tokio::sync::oneshot;

use super::notification::Notification;
use super::{BatchDisposition, BatchDriver};

/// A request that has been applied, and is acknowledged once the journal is committed up to `journal_position`.
pub(super) struct UncommittedRequest {
    journal_position: u64,
    reply: oneshot::Sender<BatchResponse>,
}

impl BatchDriver<'_> {
    pub(super) fn on_request(&mut self, RequestEnvelope { request, reply }: RequestEnvelope) {
        if reply.is_closed() {
            // The client has withdrawn the request.
            return;
        }
        let is_control = matches!(request, BatchRequest::Control { .. });
        let result = match request {
            BatchRequest::Cancel => {
                tracing::info!("cancel requested");
                self.core.append_entry(JournalEntry::CancelRequested, None);
                self.cancel();
                Ok(())
            }
            BatchRequest::UpdateServices(updates) => self.update_services(updates),
            BatchRequest::Control { id, action } => self.handle_control(id, action),
            BatchRequest::Ping => return drop(reply.send(Ok(()))),
            BatchRequest::ReadAllValues => return self.start_reading_values(reply),
            BatchRequest::Pause { adopted_hosts } => return self.start_draining(&adopted_hosts, reply),
        };
        match result {
            Ok(()) => {
                // Writing no entries flushes the journal and returns its end position.
                let end_position = self.core.journal.append_and_flush([], None);
                // A control command may finish the batch. The run then ends as soon as the manager's records are
                // committed, so a reply that also waited for later entries might never be sent.
                let journal_position = if is_control { self.core.appended_position } else { end_position };
                self.uncommitted_requests.push_back(UncommittedRequest { journal_position, reply });
                self.acknowledge_committed();
            }
            Err(rejection) => {
                let _ = reply.send(Err(rejection));
            }
        }
    }

    /// Cancels the batch permanently. The cancel request must already be in the journal.
    pub(super) fn cancel(&mut self) {
        if std::mem::replace(&mut self.core.report.disposition, BatchDisposition::Cancelled)
            != BatchDisposition::Cancelled
        {
            self.notify(&Notification::Cancelling);
            self.request_stop();
        }
    }

    /// Replies to the requests whose journal entries are committed.
    pub(super) fn acknowledge_committed(&mut self) {
        let committed_position = self.core.journal.committed_position();
        if self.uncommitted_requests.front().is_some_and(|request| request.journal_position <= committed_position) {
            self.core.publish_status();
        }
        while let Some(request) =
            self.uncommitted_requests.pop_front_if(|request| request.journal_position <= committed_position)
        {
            let _ = request.reply.send(Ok(()));
        }
    }
}
