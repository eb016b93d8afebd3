//! Answers the requests of [`titan_proto::helper`] on stdin and stdout, until stdin is closed.

use std::io::{self, BufWriter, Read, Write};

use titan_proto::codec;
use titan_proto::helper::{self, Reply, Request};

use crate::files::archive;
use crate::files::kept::{self, AttemptKey};
use crate::scratch::ScratchRoot;
use crate::venv::Installer;

/// Maximum number of attempts in one reply.
const MAX_LISTED: usize = 10_000;

pub(super) fn serve() -> io::Result<()> {
    let mut input = io::stdin().lock();
    let mut output = BufWriter::with_capacity(64 << 10, io::stdout().lock());
    let mut installer = Installer::default();
    while let Some(request) = receive(&mut input)? {
        let mut send = |reply: Reply| output.write_all(&helper::frame(&reply).map_err(io::Error::other)?);
        let reply = match request {
            Request::ListKept { key } => {
                // After a reboot, the files of interrupted attempts may still be in a scratch directory.
                ScratchRoot::remove_left();
                let attempts: Vec<_> = kept::list(key).map(|kept| (kept.task, kept.attempt)).collect();
                attempts.chunks(MAX_LISTED).try_for_each(|part| send(Reply::Kept(part.to_vec()))).map(|()| Reply::Done)
            }
            Request::SendKept { key, task, attempt } => {
                let mut directories = kept::directories(key, AttemptKey { task, attempt });
                let mut data = |part: Vec<u8>| send(Reply::Data(part.into()));
                directories.try_for_each(|directory| archive::pack_all(&directory, &mut data)).map(|()| Reply::Done)
            }
            Request::FindPythons { setup } => installer.find_pythons(setup).map(Reply::Pythons),
            Request::OpenVenv { key, python, hosts } => installer.open(key, &python, hosts),
            Request::InstallLocked { lock } => installer.install_locked(&lock).map(|()| Reply::Done),
            Request::Data(part) => {
                installer.unpack(&part);
                continue;
            }
            Request::FinishVenv => installer.finish().map(|()| Reply::Done),
        };
        send(reply.unwrap_or_else(|error| Reply::Failed(error.to_string())))?;
        output.flush()?;
    }
    Ok(())
}

fn receive(input: &mut impl Read) -> io::Result<Option<Request>> {
    let mut prefix = [0; 4];
    match input.read_exact(&mut prefix) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let mut bytes = vec![0; helper::length(prefix).ok_or(io::ErrorKind::InvalidData)?];
    input.read_exact(&mut bytes)?;
    codec::decode_compact(&bytes).map(Some).map_err(io::Error::other)
}
