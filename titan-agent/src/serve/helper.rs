//! The agent's helper mode, which answers [`titan_proto::helper`] requests on stdin and stdout until stdin is closed.
//!
//! The requests either install Python environments, or list and download *retained* files: files that tasks wrote, but
//! that stayed on the host.

use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;

use titan_blobs::download::{BlobDownloader, DownloadEvent};
use titan_blobs::{archive, store};
use titan_proto::files::BlobId;
use titan_proto::helper::{self, BlobEncoding, HelperReply, HelperRequest};
use titan_proto::{codec, compression};

use crate::files::eviction::{CacheEvictor, DownloadReclaimer};
use crate::files::retained::{self, AttemptKey};
use crate::scratch::ScratchDirs;
use crate::venv::VenvInstaller;

const MAX_ATTEMPTS_PER_REPLY: usize = 10_000;
const MAX_REQUEST_BYTES: u64 = 256 << 10;
/// The disk space that is freed for packages whose size is unknown.
const ASSUMED_VENV_BYTES: u64 = 1 << 30;

pub(super) fn serve() -> io::Result<()> {
    let mut input = io::stdin().lock();
    let mut output = BufWriter::with_capacity(64 << 10, io::stdout().lock());
    let mut installer = VenvInstaller::default();
    let evictor = Arc::new(CacheEvictor::new(Vec::new()));
    while let Some(request) = read_request(&mut input)? {
        let mut send = |reply: HelperReply| write_reply(&mut output, &reply);
        let final_reply = match request {
            HelperRequest::ListRetained { retention_key } => {
                // After a reboot, the files of interrupted attempts may still be in an abandoned scratch directory.
                // Removing the directory retains those files, so that they are listed too.
                ScratchDirs::remove_abandoned();
                let attempts: Vec<_> = retained::list_attempts(retention_key)
                    .map(|attempt_key| (attempt_key.task, attempt_key.attempt))
                    .collect();
                attempts
                    .chunks(MAX_ATTEMPTS_PER_REPLY)
                    .try_for_each(|chunk| send(HelperReply::Retained(chunk.to_vec())))
                    .map(|()| HelperReply::Done)
            }
            HelperRequest::DownloadRetained { retention_key, task, attempt } => {
                let mut directories = retained::attempt_dirs(retention_key, AttemptKey { task, attempt });
                let mut send_data = |chunk: Vec<u8>| send(HelperReply::Data(chunk.into()));
                directories
                    .try_for_each(|directory| archive::pack_all(&directory, &mut send_data))
                    .map(|()| HelperReply::Done)
            }
            HelperRequest::FindPythons { setup } => installer.find_pythons(setup).map(HelperReply::Pythons),
            HelperRequest::OpenVenv { key, python, host_names } => {
                match installer.open(key, &python, host_names.clone()) {
                    Err(_) if evictor.keep_headroom(0) => installer.open(key, &python, host_names),
                    result => result,
                }
            }
            HelperRequest::InstallLocked { lockfile } => {
                evictor.keep_headroom(ASSUMED_VENV_BYTES);
                installer.install_from_lockfile(&lockfile).map(|()| HelperReply::Done)
            }
            HelperRequest::UnpackBlob { blob, size_bytes, name } => installer
                .fallback_store_dir()
                .and_then(|dir| download_blob(&mut input, &mut output, dir, (blob, size_bytes), &name, &evictor))
                .and_then(|archive| installer.unpack(archive))
                .map(|()| HelperReply::Done),
            HelperRequest::BlobReply { .. } => Err(io::ErrorKind::InvalidData.into()),
            HelperRequest::FinishVenv => installer.finish().map(|()| HelperReply::Done),
        };
        write_reply(&mut output, &final_reply.unwrap_or_else(|error| HelperReply::Failed(error.to_string())))?;
        output.flush()?;
    }
    Ok(())
}

/// Requests whatever the host's cache lacks of a blob, and opens the blob.
fn download_blob(
    input: &mut impl Read,
    output: &mut impl Write,
    fallback_store_dir: PathBuf,
    (blob, size_bytes): (BlobId, u64),
    name: &[u8],
    evictor: &Arc<CacheEvictor>,
) -> io::Result<File> {
    let store_dirs = store::persistent_dir().into_iter().chain([fallback_store_dir]).collect();
    let mut downloader = BlobDownloader::new(store_dirs, store::DEFAULT_MAX_BYTES, MAX_REQUEST_BYTES);
    downloader.set_reclaimer(DownloadReclaimer::new(Arc::clone(evictor)));
    downloader.retain(blob);
    let _pin = downloader.pin([blob].into_iter());
    if !downloader.find_missing(vec![(blob, size_bytes)]).map_err(io::Error::other)?.is_empty() {
        downloader.start(blob, size_bytes, name);
    }
    loop {
        let mut requests = Vec::new();
        for event in downloader.poll() {
            match event {
                DownloadEvent::Request(request) => requests.push(request),
                DownloadEvent::Finished { result, .. } => drop(result.map_err(io::Error::other)?),
            }
        }
        if requests.is_empty() {
            // The caller unpacks the blob.
            evictor.keep_headroom(size_bytes);
            return store::open_blob(&downloader.store_dirs(), blob);
        }
        write_reply(output, &HelperReply::Requests(requests.clone()))?;
        output.flush()?;
        for request in requests {
            let data = match read_request(input)? {
                Some(HelperRequest::BlobReply { encoding: BlobEncoding::Plain, data }) => data,
                Some(HelperRequest::BlobReply { encoding: BlobEncoding::Deflate, data }) => {
                    compression::inflate(&data).ok_or(io::ErrorKind::InvalidData)?.into()
                }
                _ => return Err(io::ErrorKind::InvalidData.into()),
            };
            downloader.on_data(request.stream, &data);
            downloader.on_reply_finished(request.stream, None);
        }
    }
}

fn write_reply(output: &mut impl Write, reply: &HelperReply) -> io::Result<()> {
    output.write_all(&helper::encode_message(reply).map_err(io::Error::other)?)
}

/// Reads a length-prefixed request. Returns `None` at EOF.
fn read_request(input: &mut impl Read) -> io::Result<Option<HelperRequest>> {
    let mut length_prefix = [0; 4];
    match input.read_exact(&mut length_prefix) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        result => result?,
    }
    let mut encoded_request = vec![0; helper::parse_length(length_prefix).ok_or(io::ErrorKind::InvalidData)?];
    input.read_exact(&mut encoded_request)?;
    codec::decode_compact(&encoded_request).map(Some).map_err(io::Error::other)
}
