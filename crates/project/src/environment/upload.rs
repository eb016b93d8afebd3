//! Sends files into a host's blob cache.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use fs_err::File;
use titan_blobs::archive;
use titan_blobs::download::reply_to;
use titan_config::Error;
use titan_launch::helper::{HelperClient, HelperError};
use titan_proto::compression;
use titan_proto::files::{BlobRequest, BlobRequestKind};
use titan_proto::hash::BlobHasher;
use titan_proto::helper::{BlobEncoding, HelperReply, HelperRequest, NamedBlob};
use titan_store::transfer_progress::TransferMeter;
use tokio::task::spawn_blocking;

use super::{InstallError, STEP_TIMEOUT};

/// Time between two messages about the progress of an upload.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// A file that a host may request.
#[derive(Debug)]
pub(super) struct LocalBlob {
    pub(super) path: PathBuf,
    pub(super) description: NamedBlob,
}

impl LocalBlob {
    /// Writes the archive of `directory` to `path`. `name` identifies the archives that are versions of each other.
    pub(super) async fn pack(directory: &Path, path: PathBuf, name: Vec<u8>) -> Result<Self, Error> {
        let directory = directory.to_owned();
        let pack = move || -> io::Result<Self> {
            let mut writer = BufWriter::new(File::create(&path)?);
            let mut hasher = BlobHasher::default();
            archive::pack_all(&directory, &mut |chunk| {
                hasher.update(&chunk);
                writer.write_all(&chunk)
            })?;
            writer.flush()?;
            let size_bytes = writer.get_ref().metadata()?.len();
            Ok(Self { path, description: NamedBlob { blob: hasher.finish(), size_bytes, name } })
        };
        Ok(spawn_blocking(pack).await.map_err(Error::local)??)
    }
}

/// Sends `request`, and then the parts of `blobs` that the host asks for. Reports the progress of a long upload.
pub(super) async fn send(
    helper: &mut HelperClient,
    request: &HelperRequest,
    blobs: &[&LocalBlob],
    report_progress: &dyn Fn(&str),
) -> Result<(), InstallError> {
    let mut remaining_bytes: u64 = blobs.iter().map(|file| file.description.size_bytes).sum();
    let files: BTreeMap<_, _> = blobs.iter().map(|file| (file.description.blob, file)).collect();
    helper.send(request).await?;
    let mut meter = TransferMeter::new(Instant::now());
    let mut reported_at = Instant::now();
    let mut should_compress = helper.may_compress();
    let mut round: Option<(Instant, Duration)> = None;
    loop {
        let requests = match helper.receive(STEP_TIMEOUT).await? {
            HelperReply::Requests(requests) => requests,
            HelperReply::Done => return Ok(()),
            _ => return Err(HelperError::unexpected_reply().into()),
        };
        // If the link has mostly waited for the compressor, it is faster without.
        should_compress &= round.is_none_or(|(started_at, encoding_time)| encoding_time < started_at.elapsed() / 2);
        let (_, encoding_time) = round.insert((Instant::now(), Duration::ZERO));
        for request in requests {
            let file = files.get(&request.blob).filter(|file| request.range().end <= file.description.size_bytes);
            let path = match file {
                Some(file) if !request.is_oversized() => file.path.clone(),
                _ => return Err(HelperError::unexpected_reply().into()),
            };
            let started_at = Instant::now();
            let reply = spawn_blocking(move || read_reply(&path, &request, should_compress)).await;
            *encoding_time += started_at.elapsed();
            helper.send(&reply.map_err(Error::local)?.map_err(Error::local)?).await?;

            let now = Instant::now();
            if request.kind == BlobRequestKind::Data {
                meter.add(now, request.length_bytes);
                remaining_bytes = remaining_bytes.saturating_sub(request.length_bytes);
            }
            if now - reported_at >= PROGRESS_INTERVAL {
                reported_at = now;
                report_progress(&format!("uploading {}", meter.progress(now, remaining_bytes)));
            }
        }
    }
}

fn read_reply(path: &Path, request: &BlobRequest, should_compress: bool) -> io::Result<HelperRequest> {
    let mut data = vec![0; request.length_bytes as usize];
    File::open(path)?.file().read_exact_at(&mut data, request.offset)?;
    let reply = reply_to(request, data);
    let deflated = if should_compress { compression::deflate(&reply) } else { None };
    let (encoding, data) = match deflated {
        Some(deflated) => (BlobEncoding::Deflate, deflated),
        None => (BlobEncoding::Plain, reply),
    };
    Ok(HelperRequest::BlobReply { encoding, data: data.into() })
}
