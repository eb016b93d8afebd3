//! Receives an upload: fetches its blobs into the host's cache, and stores its files durably on all replicas.
//!
//! The cache is neither synced nor safe from eviction, so the batch gets its own copy of each file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::{fs, io};

use titan_agent::files::eviction::{CacheEvictor, DownloadReclaimer};
use titan_blobs::download::{BlobDownloader, DownloadError, DownloadEvent};
use titan_blobs::pins::BlobPin;
use titan_blobs::store::{DEFAULT_MAX_BYTES, open_blob};
use titan_fs::{create_private_dir_all, sync};
use titan_platform::sync::lock;
use titan_proto::files::BlobId;
use titan_proto::message::TransferSample;
use titan_raft::BoxedStream;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::sleep;

use super::Daemon;
use crate::paced_stream::run_blocking;
use crate::protocol::{BlobReply, DaemonReply, MAX_BLOB_REPLY_BYTES, UploadStatus};
use crate::transfer::{self, BlobPart, IncomingFiles};
use crate::wire::{self, REPLY_TIMEOUT};

/// Receives the files that follow an upload call, and replies with the result. An upload from a client is copied to the
/// other replicas before it is installed.
pub(super) async fn receive(daemon: &Daemon, is_from_client: bool, stream: &mut BoxedStream) -> io::Result<()> {
    let _guard = daemon.upload_lock.lock().await;
    let incoming_dir = daemon.directory.incoming_dir();
    let _ = fs::remove_dir_all(&incoming_dir);
    let received = match transfer::receive_list(stream, &incoming_dir).await? {
        Ok(files) => fetch_blobs(daemon, stream, &files).await?.map(|blobs| (files, blobs)),
        Err(error) => Err(error),
    };
    let store_upload = async {
        let (files, blobs) = received?;
        let file_hashes = files.file_hashes();
        let directory = incoming_dir.clone();
        daemon.run_blocking(move || blobs.copy_to(files, &directory)).await?;
        if is_from_client {
            super::missed_uploads::distribute(daemon, &incoming_dir).await?;
        }
        let (incoming_dir, base_dir) = (incoming_dir.clone(), daemon.directory.base_dir());
        daemon.run_blocking(move || install_upload(&incoming_dir, &base_dir)).await?;
        for (path, blob) in file_hashes {
            lock(&daemon.uploaded_hashes).insert(daemon.directory.base_dir().join(path), blob);
        }
        Ok(())
    };
    let result = with_heartbeats(stream, store_upload).await?;
    let _ = fs::remove_dir_all(&incoming_dir);
    let _ = fs::remove_dir_all(daemon.directory.fallback_cache_dir());
    send_status(stream, result.map(|()| UploadStatus::Done)).await
}

/// The blobs of an upload, once they are in the cache.
#[derive(Default)]
struct FetchedBlobs {
    store_dirs: Vec<PathBuf>,
    _pin: Option<BlobPin>,
}

impl FetchedBlobs {
    fn copy_to(self, files: IncomingFiles, directory: &Path) -> io::Result<()> {
        let copy_bytes = files.blob_parts().fold(0, |total: u64, part| total.saturating_add(part.size_bytes));
        if copy_bytes > 0 {
            CacheEvictor::new(Vec::new()).keep_headroom(copy_bytes);
        }
        files.finish(directory, |blob| open_blob(&self.store_dirs, blob))
    }
}

/// Links the uploaded files into `base_dir`, their permanent location, and syncs them to disk.
pub(super) fn install_upload(incoming_dir: &Path, base_dir: &Path) -> io::Result<()> {
    create_private_dir_all(base_dir)?;
    let changed_paths: Vec<PathBuf> = transfer::link_tree(incoming_dir, base_dir)?;
    sync::sync_files(changed_paths.iter().filter(|path| !path.is_symlink()))?;
    sync::sync_parent_dirs(&changed_paths)
}

async fn send_status(stream: &mut (impl AsyncWrite + Unpin), status: io::Result<UploadStatus>) -> io::Result<()> {
    let reply: DaemonReply<UploadStatus> = status.map_err(|error| error.to_string());
    wire::send(stream, &reply).await
}

/// Runs `work`, and keeps the sender from timing out meanwhile.
async fn with_heartbeats<T>(stream: &mut (impl AsyncWrite + Unpin), work: impl Future<Output = T>) -> io::Result<T> {
    let mut work = pin!(work);
    loop {
        tokio::select! {
            output = &mut work => return Ok(output),
            () = sleep(REPLY_TIMEOUT / 4) => send_status(stream, Ok(UploadStatus::InProgress)).await?,
        }
    }
}

/// Requests the blobs of `files` that the cache lacks. The outer error is a connection error.
async fn fetch_blobs(
    daemon: &Daemon,
    stream: &mut BoxedStream,
    files: &IncomingFiles,
) -> io::Result<io::Result<FetchedBlobs>> {
    let parts: BTreeMap<BlobId, BlobPart> = files.blob_parts().map(|part| (part.blob, part.clone())).collect();
    if parts.is_empty() {
        return Ok(Ok(FetchedBlobs::default()));
    }
    let store_dirs = daemon.cache_dir.iter().cloned().chain([daemon.directory.fallback_cache_dir()]).collect();
    let mut downloader = BlobDownloader::new(store_dirs, DEFAULT_MAX_BYTES, MAX_BLOB_REPLY_BYTES);
    downloader.set_reclaimer(DownloadReclaimer::new(Arc::new(CacheEvictor::new(Vec::new()))));
    let start = run_blocking(&*daemon.transport, move || (start_downloads(&mut downloader, &parts), downloader));
    let (mut result, mut downloader) = with_heartbeats(stream, start).await??;
    let (mut reader, mut writer) = tokio::io::split(stream);
    let mut replies: Vec<BlobReply> = Vec::new();
    let mut outstanding_count = 0;
    while result.is_ok() {
        let written_bytes = downloader.written_bytes();
        let step = run_blocking(&*daemon.transport, move || {
            for BlobReply { stream, data } in replies {
                downloader.on_data(stream, &data);
                downloader.on_reply_finished(stream, None);
            }
            (downloader.poll(), downloader)
        });
        // Receive the next replies while the previous ones are hashed and written.
        let overlapped = async { tokio::join!(step, receive_replies(&mut reader, &mut outstanding_count)) };
        let (stepped, received) = with_heartbeats(&mut writer, overlapped).await?;
        let events;
        ((events, downloader), replies) = (stepped?, received?);
        let mut requests = Vec::new();
        for event in events {
            match event {
                DownloadEvent::Request(request) => requests.push(request),
                DownloadEvent::Finished { result: Ok(_), .. } => {}
                DownloadEvent::Finished { blob, result: Err(error) } => {
                    result = Err(describe_error(files, blob, &error));
                }
            }
        }
        outstanding_count += requests.len();
        let progress = TransferSample {
            transferred_bytes: downloader.written_bytes() - written_bytes,
            remaining_bytes: downloader.remaining_bytes(),
        };
        send_status(&mut writer, Ok(UploadStatus::Requesting { requests, progress })).await?;
        if outstanding_count == 0 && replies.is_empty() {
            break;
        }
    }
    // After an error, the connection is usable only once the remaining replies have been read.
    while outstanding_count > 0 {
        with_heartbeats(&mut writer, receive_replies(&mut reader, &mut outstanding_count)).await??;
    }
    Ok(result.map(|pin| FetchedBlobs { store_dirs: downloader.store_dirs(), _pin: Some(pin) }))
}

fn start_downloads(downloader: &mut BlobDownloader, parts: &BTreeMap<BlobId, BlobPart>) -> io::Result<BlobPin> {
    let pin = downloader.pin(parts.keys().copied());
    for blob in parts.keys() {
        downloader.retain(*blob);
    }
    let blobs = parts.values().map(|part| (part.blob, part.size_bytes)).collect();
    for (blob, size_bytes) in downloader.find_missing(blobs).map_err(io::Error::other)? {
        downloader.start(blob, size_bytes, &parts[&blob].name);
    }
    Ok(pin)
}

/// Receives the next group of replies, if any are outstanding.
async fn receive_replies(
    reader: &mut (impl AsyncRead + Unpin),
    outstanding_count: &mut usize,
) -> io::Result<Vec<BlobReply>> {
    if *outstanding_count == 0 {
        return Ok(Vec::new());
    }
    // The timeout is short, so that the partial files are released in time for the client's next attempt.
    let replies: Vec<BlobReply> = wire::receive(reader, REPLY_TIMEOUT).await?;
    *outstanding_count = outstanding_count.checked_sub(replies.len()).ok_or(io::ErrorKind::InvalidData)?;
    Ok(replies)
}

fn describe_error(files: &IncomingFiles, blob: BlobId, error: &DownloadError) -> io::Error {
    let name = files.blob_parts().find(|part| part.blob == blob).map_or(&[][..], |part| &part.name);
    io::Error::other(format!("cannot upload {}: {error}", String::from_utf8_lossy(name)))
}
