//! The helper mode, which answers [`titan_proto::helper`] requests on stdin and stdout until stdin is closed.

use std::io::{self, BufWriter, Read, Write};

use titan_proto::codec;
use titan_proto::helper::{self, HelperReply, HelperRequest};

use crate::files::archive;
use crate::files::retained::{self, AttemptKey};
use crate::scratch::ScratchRoot;
use crate::venv::VenvInstaller;

const MAX_ATTEMPTS_PER_REPLY: usize = 10_000;

pub(super) fn serve() -> io::Result<()> {
    let mut input = io::stdin().lock();
    let mut output = BufWriter::with_capacity(64 << 10, io::stdout().lock());
    let mut installer = VenvInstaller::default();
    while let Some(request) = read_request(&mut input)? {
        let mut send = |reply: HelperReply| output.write_all(&helper::encode_frame(&reply).map_err(io::Error::other)?);
        let reply = match request {
            HelperRequest::ListRetained { key } => {
                // After a reboot, the files of interrupted attempts may still be in a scratch directory.
                ScratchRoot::remove_abandoned();
                let attempts: Vec<_> =
                    retained::list_attempts(key).map(|retained| (retained.task, retained.attempt)).collect();
                attempts
                    .chunks(MAX_ATTEMPTS_PER_REPLY)
                    .try_for_each(|chunk| send(HelperReply::Retained(chunk.to_vec())))
                    .map(|()| HelperReply::Done)
            }
            HelperRequest::DownloadRetained { key, task, attempt } => {
                let mut directories = retained::attempt_dirs(key, AttemptKey { task, attempt });
                let mut send_data = |chunk: Vec<u8>| send(HelperReply::Data(chunk.into()));
                directories
                    .try_for_each(|directory| archive::pack_all(&directory, &mut send_data))
                    .map(|()| HelperReply::Done)
            }
            HelperRequest::FindPythons { setup } => installer.find_pythons(setup).map(HelperReply::Pythons),
            HelperRequest::OpenVenv { key, python, hosts } => installer.open(key, &python, hosts),
            HelperRequest::InstallLocked { lock } => installer.install_locked(&lock).map(|()| HelperReply::Done),
            HelperRequest::Data(chunk) => {
                installer.unpack(&chunk);
                continue;
            }
            HelperRequest::FinishVenv => installer.finish().map(|()| HelperReply::Done),
        };
        send(reply.unwrap_or_else(|error| HelperReply::Failed(error.to_string())))?;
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
    let mut bytes = vec![0; helper::parse_length(length_prefix).ok_or(io::ErrorKind::InvalidData)?];
    input.read_exact(&mut bytes)?;
    codec::decode_compact(&bytes).map(Some).map_err(io::Error::other)
}
