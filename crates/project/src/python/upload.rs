//! Sends a directory into a host's Python environment, as an archive that passes through the host's blob cache.

use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use fs_err::File;
use titan_blobs::archive;
use titan_blobs::download::reply_to;
use titan_config::Error;
use titan_launch::helper::{HelperClient, HelperError};
use titan_proto::compression;
use titan_proto::files::{BlobId, BlobRequest};
use titan_proto::hash::BlobHasher;
use titan_proto::helper::{BlobEncoding, HelperReply, HelperRequest};
use tokio::task::spawn_blocking;

use super::{InstallError, STEP_TIMEOUT};

/// The archive of a directory, in a file.
#[derive(Debug)]
pub(super) struct PackedDirectory {
    file: Arc<File>,
    blob: BlobId,
    size_bytes: u64,
    /// Identifies the archives that are versions of each other.
    name: Vec<u8>,
}

impl PackedDirectory {
    pub(super) async fn create(directory: &Path, archive_path: PathBuf, name: Vec<u8>) -> Result<Self, Error> {
        let directory = directory.to_owned();
        let pack = move || -> io::Result<Self> {
            let mut writer = BufWriter::new(File::create(&archive_path)?);
            let mut hasher = BlobHasher::default();
            archive::pack_all(&directory, &mut |chunk| {
                hasher.update(&chunk);
                writer.write_all(&chunk)
            })?;
            writer.flush()?;
            let file = File::open(archive_path)?;
            Ok(Self { size_bytes: file.metadata()?.len(), file: Arc::new(file), blob: hasher.finish(), name })
        };
        Ok(spawn_blocking(pack).await.map_err(Error::local)??)
    }

    /// Unpacks the archive into the environment that `helper` has open.
    pub(super) async fn send(&self, helper: &mut HelperClient) -> Result<(), InstallError> {
        let Self { blob, size_bytes, .. } = *self;
        helper.send(&HelperRequest::UnpackBlob { blob, size_bytes, name: self.name.clone() }).await?;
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
                if request.is_oversized() || request.range().end > size_bytes {
                    return Err(HelperError::unexpected_reply().into());
                }
                let file = Arc::clone(&self.file);
                let started_at = Instant::now();
                let reply = spawn_blocking(move || read_reply(&file, &request, should_compress)).await;
                *encoding_time += started_at.elapsed();
                helper.send(&reply.map_err(Error::local)?.map_err(Error::local)?).await?;
            }
        }
    }
}

fn read_reply(file: &File, request: &BlobRequest, should_compress: bool) -> io::Result<HelperRequest> {
    let mut data = vec![0; request.length_bytes as usize];
    file.file().read_exact_at(&mut data, request.offset)?;
    let reply = reply_to(request, data);
    let (encoding, data) = match should_compress.then(|| compression::deflate(&reply)).flatten() {
        Some(deflated) => (BlobEncoding::Deflate, deflated),
        None => (BlobEncoding::Plain, reply),
    };
    Ok(HelperRequest::BlobReply { encoding, data: data.into() })
}
