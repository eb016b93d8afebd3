//! The sender's side of [`DaemonCall::Upload`].
//!
//! The sender lists the files in the format of [`crate::transfer`]. Where it has named blobs instead of sending a file's
//! content, the daemon then requests what its host's cache lacks, as an agent does.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::pin::pin;

use bytes::Bytes;
use titan_blobs::download::reply_to;
use titan_launch::Transport;
use titan_proto::files::{BlobId, BlobRequest};
use titan_proto::message::TransferSample;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::paced_stream::run_blocking;
use crate::protocol::{BlobReply, DaemonCall, DaemonReply, MAX_BLOB_REPLY_BYTES, UploadStatus};
use crate::transfer::{self, BlobFile, UploadEntry};
use crate::wire::{self, REPLY_TIMEOUT};

/// A daemon never has this many requests outstanding.
const MAX_QUEUED_REQUEST_LISTS: usize = 1_024;

/// Sends the content of every file. Daemons do this among themselves.
pub(crate) async fn upload_in_full(
    stream: &mut (impl AsyncRead + AsyncWrite + Send + Unpin),
    entries: &[UploadEntry],
) -> io::Result<()> {
    wire::send(stream, &DaemonCall::Upload).await?;
    transfer::send(stream, entries).await?;
    match next_requests(stream).await? {
        None => Ok(()),
        Some(_) => Err(invalid_request()),
    }
}

/// Sends only what the cache on the daemon's host lacks.
pub(crate) async fn upload_through_cache(
    stream: &mut (impl AsyncRead + AsyncWrite + Send + Unpin),
    transport: &dyn Transport,
    entries: &[UploadEntry],
    mut on_progress: impl FnMut(TransferSample),
) -> io::Result<()> {
    let entries = entries.to_vec();
    let mut hashing = pin!(run_blocking(transport, || transfer::replace_contents_with_blobs(entries)));
    let (entries, blob_files) = loop {
        tokio::select! {
            result = &mut hashing => break result??,
            () = sleep(REPLY_TIMEOUT / 6) => wire::send(stream, &DaemonCall::KeepAlive).await?,
        }
    };
    wire::send(stream, &DaemonCall::Upload).await?;
    transfer::send(stream, &entries).await?;
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (request_sender, mut request_receiver) = mpsc::channel(MAX_QUEUED_REQUEST_LISTS);
    let receive_requests = async {
        while let Some((requests, progress)) = next_requests(&mut reader).await? {
            on_progress(progress);
            if !requests.is_empty() {
                request_sender.try_send(requests).map_err(|_| invalid_request())?;
            }
        }
        Ok(())
    };
    let send_replies = async {
        while let Some(mut requests) = request_receiver.recv().await.map(VecDeque::from) {
            while !requests.is_empty() {
                let reads = take_group(&mut requests, &blob_files)?;
                let read_all = || reads.into_iter().map(read_reply).collect::<io::Result<Vec<_>>>();
                wire::send(&mut writer, &run_blocking(transport, read_all).await??).await?;
            }
        }
        Ok(())
    };
    tokio::select! {
        biased;
        result = receive_requests => result,
        result = send_replies => result,
    }
}

/// Waits for the daemon's next requests. Returns `None` once the upload is complete.
async fn next_requests(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<Option<(Vec<BlobRequest>, TransferSample)>> {
    loop {
        match wire::receive::<DaemonReply<UploadStatus>>(stream, REPLY_TIMEOUT).await?.map_err(io::Error::other)? {
            UploadStatus::InProgress => {}
            UploadStatus::Done => return Ok(None),
            UploadStatus::Requesting { requests, progress } => return Ok(Some((requests, progress))),
        }
    }
}

/// Takes as many requests as fit into one reply message, each with the file to read.
fn take_group(
    requests: &mut VecDeque<BlobRequest>,
    blob_files: &BTreeMap<BlobId, BlobFile>,
) -> io::Result<Vec<(BlobRequest, BlobFile)>> {
    let mut group = Vec::new();
    let mut free_bytes = MAX_BLOB_REPLY_BYTES;
    while let Some(request) = requests.pop_front_if(|request| group.is_empty() || request.length_bytes <= free_bytes) {
        if request.is_oversized() {
            return Err(invalid_request());
        }
        let file = blob_files.get(&request.blob).ok_or_else(invalid_request)?;
        free_bytes = free_bytes.saturating_sub(request.length_bytes);
        group.push((request, file.clone()));
    }
    Ok(group)
}

fn read_reply((request, file): (BlobRequest, BlobFile)) -> io::Result<BlobReply> {
    Ok(BlobReply { stream: request.stream, data: Bytes::from(reply_to(&request, file.read(request.range())?)) })
}

fn invalid_request() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the host daemon requested data that is not part of the upload")
}
