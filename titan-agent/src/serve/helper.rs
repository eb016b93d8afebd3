//! The agent's helper mode, which answers [`titan_proto::helper`] requests on stdin and stdout until stdin is closed.
//!
//! The requests either install Python environments, or list and download *retained* files: files that tasks wrote, but
//! that stayed on the host.

use std::io::{self, BufWriter, Read, Write};

use titan_blobs::archive;
use titan_proto::codec;
use titan_proto::helper::{self, HelperReply, HelperRequest};

use crate::files::retained::{self, AttemptKey};
use crate::scratch::ScratchDirs;
use crate::venv::VenvInstaller;

const MAX_ATTEMPTS_PER_REPLY: usize = 10_000;

pub(super) fn serve() -> io::Result<()> {
    let mut input = io::stdin().lock();
    let mut output = BufWriter::with_capacity(64 << 10, io::stdout().lock());
    let mut installer = VenvInstaller::default();
    while let Some(request) = read_request(&mut input)? {
        let mut send =
            |reply: HelperReply| output.write_all(&helper::encode_message(&reply).map_err(io::Error::other)?);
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
            HelperRequest::OpenVenv { key, python, host_names } => installer.open(key, &python, host_names),
            HelperRequest::InstallLocked { lockfile } => {
                installer.install_from_lockfile(&lockfile).map(|()| HelperReply::Done)
            }
            HelperRequest::Data(chunk) => {
                installer.unpack(&chunk);
                // This request has no reply.
                continue;
            }
            HelperRequest::FinishVenv => installer.finish().map(|()| HelperReply::Done),
        };
        send(final_reply.unwrap_or_else(|error| HelperReply::Failed(error.to_string())))?;
        output.flush()?;
    }
    Ok(())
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
