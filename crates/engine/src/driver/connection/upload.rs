//! Sends the input files of a worker's tasks: their listings, and the chunks that the agent requests.

use titan_proto::codec;
use titan_proto::message::{MAX_REASON_CHARS, ToAgent};
use titan_system::run_blocking;

use super::AgentConnection;
use crate::driver::offered_files::ChunkResult;
use crate::driver::staging::PreparedStart;

/// Maximum amount of unacknowledged file data. It is large enough for the bandwidth-delay product of any link.
const MAX_UNACKED_BULK_BYTES: u64 = 8 << 20;
/// Less data than this is sent without waiting for a turn.
const MIN_LARGE_UPLOAD_BYTES: u64 = 512 << 10;

/// A connection's place among the large uploads of all connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UploadTurn {
    Unneeded,
    Waiting,
    Active,
}

impl AgentConnection {
    /// Sends the listings of a task's input files, followed by its start message.
    pub(super) async fn send_start(&mut self, PreparedStart { message, file_sets, output_check }: PreparedStart) {
        let ToAgent::Start { attempt, .. } = message else { return };
        if let Err(error) = codec::encode(&message) {
            // The agent never learns of this attempt, so fail it locally.
            return self.emit_failed(attempt, format!("cannot send the task's arguments: {error}")).await;
        }
        for (set_id, listing) in file_sets {
            for files_message in self.offered_files.offer(attempt, set_id, listing, &self.shared_uploads) {
                self.send(files_message);
            }
        }
        self.send(message);
        if let Some(check) = output_check {
            self.result_writer.set_output_check(attempt, check);
        }
    }

    pub(super) fn send_chunk(&mut self, stream: u64, chunk: ChunkResult) {
        match chunk {
            Ok(chunk) => {
                let trailer = codec::encode(&ToAgent::BlobChunkSent { stream, failure: None })
                    .expect("the message is far below the size limit");
                self.worker_session.session.send_final_chunk(stream, chunk.into(), trailer);
            }
            Err(failure) => {
                let failure = Some(failure.to_string().chars().take(MAX_REASON_CHARS).collect());
                self.send(ToAgent::BlobChunkSent { stream, failure });
            }
        }
    }

    /// Returns true if more of the requested chunks should be read from disk.
    pub(super) fn has_send_capacity(&self) -> bool {
        self.upload_turn != UploadTurn::Waiting
            && self.worker_session.session.unacked_bulk_bytes() < MAX_UNACKED_BULK_BYTES
    }

    /// Queues for a turn if there is much to upload, and holds the data back until it comes.
    pub(super) fn update_upload_turn(&mut self) {
        let session = &mut self.worker_session.session;
        let delivered_bytes = session.take_delivered_link_bytes();
        let unsent_bytes = session.queued_bulk_bytes() + self.offered_files.requested_bytes();
        if unsent_bytes == 0 || (self.upload_turn == UploadTurn::Unneeded && unsent_bytes < MIN_LARGE_UPLOAD_BYTES) {
            return self.end_upload_turn();
        }
        let has_turn =
            self.shared_uploads.request_turn(self.clock.now(), self.worker, delivered_bytes, self.reported_round_trip);
        self.upload_turn = if has_turn { UploadTurn::Active } else { UploadTurn::Waiting };
        session.pause_bulk(!has_turn);
    }

    pub(super) fn end_upload_turn(&mut self) {
        if std::mem::replace(&mut self.upload_turn, UploadTurn::Unneeded) != UploadTurn::Unneeded {
            self.shared_uploads.end_turn(self.worker);
            self.worker_session.session.pause_bulk(false);
        }
    }

    /// Returns the next bytes to write, compressed if that is worthwhile. They are empty if nothing can be sent now.
    pub(super) async fn next_write(&mut self) -> Vec<u8> {
        let now = self.now();
        let session = &mut self.worker_session.session;
        let Some(frames) = session.poll_transmit(now) else { return Vec::new() };
        if !session.poll_compression(now) {
            return frames;
        }
        let compressed = run_blocking(&*self.system, || titan_proto::frame::compress(frames));
        // The thread pool drops its work only while the runtime shuts down.
        compressed.await.inspect(|bytes| session.on_compressed(self.clock.now(), bytes.len())).unwrap_or_default()
    }
}
