//! Answers a client's [`ResultQuery`] from the replicated log.

use std::cell::RefCell;
use std::io;
use std::path::Path;
use std::time::Duration;

use titan_engine::sinks::preview::preview_sink;
use titan_proto::capture::{CaptureChannel, MAX_RECORD_BYTES, encode_header};
use titan_proto::id::AttemptId;
use titan_raft::BoxedStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::logged_results::{LoggedResults, NextOutput};
use super::{Daemon, recovery};
use crate::protocol::DaemonReply;
use crate::result_query::{OutputQuery, PackedPatch, ResultMessage, ResultQuery};
use crate::wire::{self, CHUNK_BYTES, REPLY_TIMEOUT};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const MAX_QUEUED_MESSAGES: usize = 8;

type MessageSender = mpsc::Sender<DaemonReply<ResultMessage>>;

/// Answers `query` once this replica has the `record_count` records that the client has seen.
pub(super) async fn answer(
    daemon: &Daemon,
    record_count: u64,
    query: ResultQuery,
    stream: &mut BoxedStream,
) -> io::Result<()> {
    let _download_guard = daemon.active_downloads.subscribe();
    let log = daemon.committed_log()?;
    let mut log_status = log.status();
    if timeout(REPLY_TIMEOUT / 2, log_status.wait_for(|status| status.committed_count >= record_count)).await.is_err() {
        let reply: DaemonReply<ResultMessage> = Err("the manager replica lags behind the others".to_owned());
        return wire::send(stream, &reply).await;
    }
    let mut results = LoggedResults::new(log, &daemon.result_index);
    let base_dir = daemon.directory.base_dir();
    let (sender, mut messages) = mpsc::channel(MAX_QUEUED_MESSAGES);
    let read = async move {
        let outcome = read_results(&mut results, &base_dir, query, &sender).await;
        // Sending fails if the client has disconnected.
        let _ = sender.send(outcome.map(|()| ResultMessage::Done).map_err(|error| error.to_string())).await;
    };
    daemon.system.spawn_thread("results", Box::pin(read))?;
    while let Some(message) =
        timeout(HEARTBEAT_INTERVAL, messages.recv()).await.unwrap_or(Some(Ok(ResultMessage::InProgress)))
    {
        wire::send(stream, &message).await?;
    }
    Ok(())
}

async fn read_results(
    results: &mut LoggedResults,
    base_dir: &Path,
    query: ResultQuery,
    sender: &MessageSender,
) -> io::Result<()> {
    results.catch_up()?;
    match query {
        ResultQuery::Outputs(queries) => {
            for query in queries {
                send_output(results, query, sender).await?;
            }
        }
        ResultQuery::Previews { tasks, max_size } => {
            let Some(sink) = preview_sink(&recovery::read_specification(base_dir)?.batch) else { return Ok(()) };
            for (task_index, attempt) in tasks {
                let preview = sink.preview(task_index, &AttemptResult(attempt, RefCell::new(results)), max_size);
                // An error means that the log lacks the result, because the task completed before the handover.
                if let Ok(patch) = preview {
                    send(sender, ResultMessage::Preview { task_index, patch: patch.map(PackedPatch::new) }).await?;
                }
            }
        }
    }
    Ok(())
}

async fn send_output(results: &mut LoggedResults, query: OutputQuery, sender: &MessageSender) -> io::Result<()> {
    let OutputQuery { attempt, mut cursor, tail_bytes } = query;
    let mut records = Vec::new();
    let mut tails = [Vec::new(), Vec::new()];
    while let NextOutput::Data(channel, data) = results.next_output(attempt, &mut cursor)? {
        if let Some(tail_bytes) = tail_bytes {
            let index = usize::from(channel == CaptureChannel::Stderr);
            let tail = &mut tails[index];
            tail.extend_from_slice(&data);
            if tail.len() / 2 > tail_bytes[index] {
                tail.drain(..tail.len() - tail_bytes[index]);
            }
        } else {
            append_records(&mut records, channel, &data);
            if records.len() >= CHUNK_BYTES {
                let records = std::mem::take(&mut records).into();
                send(sender, ResultMessage::Output { attempt, records, cursor }).await?;
            }
        }
    }
    for (index, channel) in [CaptureChannel::Stdout, CaptureChannel::Stderr].into_iter().enumerate() {
        let start = tails[index].len().saturating_sub(tail_bytes.unwrap_or_default()[index]);
        append_records(&mut records, channel, &tails[index][start..]);
    }
    if cursor != query.cursor {
        send(sender, ResultMessage::Output { attempt, records: records.into(), cursor }).await?;
    }
    Ok(())
}

fn append_records(records: &mut Vec<u8>, channel: CaptureChannel, data: &[u8]) {
    for part in data.chunks(MAX_RECORD_BYTES) {
        records.extend_from_slice(&encode_header(channel, part.len() as u32));
        records.extend_from_slice(part);
    }
}

async fn send(sender: &MessageSender, message: ResultMessage) -> io::Result<()> {
    sender.send(Ok(message)).await.map_err(|_| io::ErrorKind::BrokenPipe.into())
}

/// The result of one attempt, as a kernel reads it.
struct AttemptResult<'a>(AttemptId, RefCell<&'a mut LoggedResults>);

impl kernels::ResultReader for AttemptResult<'_> {
    fn read_at(&self, _task_index: u32, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let is_filled = self.1.borrow_mut().read_at(self.0, offset, buffer)?;
        if is_filled { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }
}
