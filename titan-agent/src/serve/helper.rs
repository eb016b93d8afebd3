//! The agent's helper mode, which answers [`titan_proto::helper`] requests on stdin and stdout until stdin is closed.
//!
//! The requests either install environments, or list and download *retained* files: files that tasks wrote, but that
//! stayed on the host.

use std::collections::BTreeSet;
use std::io::{self, BufWriter, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;

use titan_blobs::download::{BlobDownloader, DownloadEvent};
use titan_blobs::pins::BlobPin;
use titan_blobs::{archive, store};
use titan_fs::cache;
use titan_fs::in_use::InUseMarker;
use titan_proto::files::BlobId;
use titan_proto::helper::{self, BlobEncoding, HelperReply, HelperRequest, NamedBlob};
use titan_proto::{codec, compression, length_prefix};

use crate::environment::conda::{self, CondaInstaller};
use crate::environment::venv::VenvInstaller;
use crate::files::eviction::{CacheEvictor, DownloadReclaimer};
use crate::files::retained::{self, AttemptKey};
use crate::scratch::ScratchDirs;

const MAX_ATTEMPTS_PER_REPLY: usize = 10_000;
const MAX_REQUEST_BYTES: u64 = 256 << 10;
/// The disk space that is freed for packages whose size is unknown.
const ASSUMED_VENV_BYTES: u64 = 1 << 30;
/// The disk space that is freed for each byte of a compressed conda package.
const CONDA_EXPANSION_FACTOR: u64 = 5;

pub(super) fn serve() -> io::Result<()> {
    let mut input = io::stdin().lock();
    let mut output = BufWriter::with_capacity(64 << 10, io::stdout().lock());
    let mut venv = VenvInstaller::default();
    let mut conda = CondaInstaller::default();
    let evictor = Arc::new(CacheEvictor::new(Vec::new()));
    let mut conda_blobs = PinnedCache::default();
    let mut in_use_marker = None;
    while let Some(request) = read_request(&mut input)? {
        if !matches!(
            request,
            HelperRequest::ListRetained { .. }
                | HelperRequest::DownloadRetained { .. }
                | HelperRequest::ReleaseRetained { .. }
        ) {
            in_use_marker.get_or_insert_with(InUseMarker::for_installation);
        }
        let mut send = |reply: HelperReply| write_reply(&mut output, &reply);
        let final_reply = match request {
            HelperRequest::ListRetained { retention_key } => {
                // After a reboot, the files of interrupted attempts may still be in an abandoned scratch directory.
                // Removing the directory retains those files, so that they are listed too.
                ScratchDirs::remove_abandoned();
                let attempts: Vec<_> = retained::list_attempts(retention_key)
                    .into_iter()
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
            HelperRequest::ReleaseRetained { retention_key, attempts } => attempts
                .into_iter()
                .try_for_each(|(task, attempt)| {
                    retained::release(retention_key, AttemptKey { task, attempt }, &evictor)
                })
                .map(|()| HelperReply::Done),
            HelperRequest::FindPythons { setup, conda } => venv.find_pythons(setup, conda).map(HelperReply::Pythons),
            HelperRequest::OpenVenv { id, python, links } => match venv.open(id, &python, links.clone()) {
                Err(_) if evictor.keep_headroom(0) => venv.open(id, &python, links),
                result => result,
            },
            HelperRequest::InstallLocked { lockfile } => {
                evictor.keep_headroom(ASSUMED_VENV_BYTES);
                venv.install_from_lockfile(&lockfile).map(|()| HelperReply::Done)
            }
            HelperRequest::UnpackBlob(archive) => venv.fallback_store_dir().and_then(|dir| {
                let mut blobs = PinnedCache::new(dir, &evictor);
                blobs.download(&mut input, &mut output, std::slice::from_ref(&archive))?;
                evictor.keep_headroom(archive.size_bytes);
                venv.unpack(store::open_blob(&blobs.downloader.store_dirs(), archive.blob)?)?;
                Ok(HelperReply::Done)
            }),
            HelperRequest::BlobReply { .. } => Err(io::ErrorKind::InvalidData.into()),
            HelperRequest::FinishVenv => venv.finish().map(|()| HelperReply::Done),
            HelperRequest::CloseVenv => {
                venv = VenvInstaller::default();
                continue;
            }
            HelperRequest::DescribePlatform => conda::describe_platform().map(HelperReply::Platform),
            HelperRequest::OpenConda { id, setup, links } => {
                evictor.keep_headroom(0);
                cache::create_subdirectory("blobs").and_then(|dir| {
                    conda_blobs = PinnedCache::new(dir, &evictor);
                    conda.open(id, setup, links)
                })
            }
            HelperRequest::CacheBlobs(blobs) => {
                conda_blobs.download(&mut input, &mut output, &blobs).map(|()| HelperReply::Done)
            }
            HelperRequest::DownloadConda { micromamba, packages } => {
                let sizes: Vec<_> = packages.iter().map(|package| (package.blob, package.size_bytes)).collect();
                let total_bytes: u64 = sizes.iter().map(|(_, size_bytes)| size_bytes).sum();
                conda_blobs.pin(sizes).and_then(|uncached| {
                    evictor.keep_headroom(total_bytes * CONDA_EXPANSION_FACTOR);
                    let store_dirs = conda_blobs.downloader.store_dirs();
                    conda.download(micromamba, packages, uncached, &store_dirs).map(HelperReply::MissingBlobs)
                })
            }
            HelperRequest::FinishConda { variables } => {
                conda.finish(&variables, &conda_blobs.downloader.store_dirs()).map(|()| HelperReply::Done)
            }
        };
        if final_reply.is_err() {
            conda.abandon();
        }
        write_reply(&mut output, &final_reply.unwrap_or_else(|error| HelperReply::Failed(error.to_string())))?;
        output.flush()?;
    }
    Ok(())
}

/// The host's blob cache, in which the requested blobs are safe from eviction until this is dropped.
#[derive(Default)]
struct PinnedCache {
    downloader: BlobDownloader,
    pins: Vec<BlobPin>,
}

impl PinnedCache {
    fn new(fallback_store_dir: PathBuf, evictor: &Arc<CacheEvictor>) -> Self {
        let store_dirs = store::persistent_dir().into_iter().chain([fallback_store_dir]).collect();
        let mut downloader = BlobDownloader::new(store_dirs, store::DEFAULT_MAX_BYTES, MAX_REQUEST_BYTES);
        downloader.set_reclaimer(DownloadReclaimer::new(Arc::clone(evictor)));
        Self { downloader, pins: Vec::new() }
    }

    /// Pins blobs, which are given with their sizes. Returns those that the cache lacks.
    fn pin(&mut self, blobs: Vec<(BlobId, u64)>) -> io::Result<BTreeSet<BlobId>> {
        for (blob, _) in &blobs {
            self.downloader.retain(*blob);
        }
        self.pins.push(self.downloader.pin(blobs.iter().map(|(blob, _)| *blob)));
        let missing = self.downloader.find_missing(blobs).map_err(io::Error::other)?;
        Ok(missing.into_iter().map(|(blob, _)| blob).collect())
    }

    /// Requests from the client whatever the cache lacks of `blobs`.
    fn download(&mut self, input: &mut impl Read, output: &mut impl Write, blobs: &[NamedBlob]) -> io::Result<()> {
        let missing = self.pin(blobs.iter().map(|file| (file.blob, file.size_bytes)).collect())?;
        for file in blobs.iter().filter(|file| missing.contains(&file.blob)) {
            self.downloader.start(file.blob, file.size_bytes, &file.name);
        }
        loop {
            let mut requests = Vec::new();
            for event in self.downloader.poll() {
                match event {
                    DownloadEvent::Request(request) => requests.push(request),
                    DownloadEvent::Finished { result: Err(error), .. } => return Err(io::Error::other(error)),
                    DownloadEvent::Finished { .. } => {}
                }
            }
            if requests.is_empty() {
                return Ok(());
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
                self.downloader.on_data(request.stream, &data);
                self.downloader.on_reply_finished(request.stream, None);
            }
        }
    }
}

fn write_reply(output: &mut impl Write, reply: &HelperReply) -> io::Result<()> {
    output.write_all(&helper::encode_message(reply).map_err(io::Error::other)?)
}

/// Reads a length-prefixed request. Returns `None` at EOF.
fn read_request(input: &mut impl Read) -> io::Result<Option<HelperRequest>> {
    let mut prefix = [0; 4];
    match input.read_exact(&mut prefix) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        result => result?,
    }
    let mut encoded_request = vec![0; length_prefix::parse(prefix, codec::MAX_MESSAGE_BYTES)?];
    input.read_exact(&mut encoded_request)?;
    codec::decode_compact(&encoded_request).map(Some).map_err(io::Error::other)
}
