//! The socket that is a persistent worker's stdin. A task goes to the worker as one line, and its status returns as one.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;

use rustix::event::PollFlags;
use rustix::io::ioctl_fionread;

/// Maximum length of a status line.
const MAX_REPLY_BYTES: usize = 64;

/// A violation of the protocol by the worker.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(in crate::process) enum ProtocolError {
    #[error("the worker wrote {0:?} to its stdin, instead of one line with an exit code from 0 to 255")]
    InvalidStatus(String),
    #[error("the worker wrote a status before it had read the task")]
    EarlyStatus,
}

/// The agent's side of the socket. No method blocks.
pub(super) struct WorkerChannel {
    socket: UnixStream,
    /// A copy of the worker's end, which shows how much the worker has not read.
    worker_end: File,
    unsent: Vec<u8>,
    partial_reply: Vec<u8>,
}

impl WorkerChannel {
    pub(super) fn new() -> io::Result<Self> {
        let (socket, worker_end) = UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        Ok(Self { socket, worker_end: OwnedFd::from(worker_end).into(), unsent: Vec::new(), partial_reply: Vec::new() })
    }

    pub(super) fn worker_stdin(&self) -> io::Result<File> {
        self.worker_end.try_clone()
    }

    pub(super) fn worker_stdin_inode(&self) -> Option<u64> {
        self.worker_end.metadata().ok().map(|metadata| metadata.ino())
    }

    /// Returns what to wait for before the next call to [`Self::flush`] or [`Self::read_status`].
    pub(super) fn poll_entry(&self) -> (BorrowedFd<'_>, PollFlags) {
        (self.socket.as_fd(), if self.unsent.is_empty() { PollFlags::IN } else { PollFlags::IN | PollFlags::OUT })
    }

    pub(super) fn send(&mut self, bytes: &[u8]) {
        self.unsent.extend_from_slice(bytes);
        self.flush();
    }

    /// Writes as much as the socket takes. A write fails only if the socket is full or the worker has shut it down, and
    /// then the bytes remain unread.
    pub(super) fn flush(&mut self) {
        while !self.unsent.is_empty()
            && let Ok(length @ 1..) = self.socket.write(&self.unsent)
        {
            self.unsent.drain(..length);
        }
    }

    /// Returns the number of bytes that were sent and that the worker has not read.
    pub(super) fn unread_bytes(&self) -> usize {
        self.unsent.len() + ioctl_fionread(&self.worker_end).map_or(0, |length| length as usize)
    }

    /// Returns the exit code that the worker has reported, once its line is complete.
    pub(super) fn read_status(&mut self) -> Option<Result<u8, ProtocolError>> {
        let mut buffer = [0; MAX_REPLY_BYTES];
        let length = self.socket.read(&mut buffer).ok()?;
        self.partial_reply.extend_from_slice(&buffer[..length]);
        // At EOF, the worker has shut down the socket.
        let is_complete =
            length == 0 || self.partial_reply.contains(&b'\n') || self.partial_reply.len() >= MAX_REPLY_BYTES;
        if !is_complete {
            return None;
        }
        let reply = String::from_utf8_lossy(&std::mem::take(&mut self.partial_reply)).into_owned();
        Some(match reply.strip_suffix('\n').and_then(|line| line.trim_matches([' ', '\r']).parse().ok()) {
            None => Err(ProtocolError::InvalidStatus(reply)),
            Some(_) if self.unread_bytes() > 0 => Err(ProtocolError::EarlyStatus),
            Some(exit_code) => Ok(exit_code),
        })
    }

    /// Makes the worker read EOF.
    pub(super) fn close(&self) {
        // This fails only if the worker has shut down the socket already.
        let _ = self.socket.shutdown(Shutdown::Write);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(parts: &[&str]) -> Vec<Option<Result<u8, ProtocolError>>> {
        let mut channel = WorkerChannel::new().unwrap();
        let mut stdin = channel.worker_stdin().unwrap();
        let write_part = |part: &&str| {
            stdin.write_all(part.as_bytes()).unwrap();
            channel.read_status()
        };
        parts.iter().map(write_part).collect()
    }

    #[test]
    fn status_may_arrive_in_parts() {
        assert_eq!(reply(&["", "25", "5", "\r\n", "0\n"]), [None, None, None, Some(Ok(255)), Some(Ok(0))]);
    }

    #[test]
    fn anything_but_one_exit_code_is_an_error() {
        for text in ["\n", "ok\n", "-1\n", "256\n", "0\n0\n", "0\n1", &"0".repeat(MAX_REPLY_BYTES)] {
            assert_eq!(reply(&[text]), [Some(Err(ProtocolError::InvalidStatus(text.to_owned())))]);
        }
    }

    #[test]
    fn status_counts_only_after_the_whole_task_was_read() {
        let mut channel = WorkerChannel::new().unwrap();
        let mut stdin = channel.worker_stdin().unwrap();
        channel.send(&vec![b'x'; 4 << 20]);
        stdin.write_all(b"0\n").unwrap();
        assert_eq!(channel.read_status(), Some(Err(ProtocolError::EarlyStatus)));
        let mut read_bytes = 0;
        while channel.unread_bytes() > 0 {
            read_bytes += stdin.read(&mut [0; 4 << 10]).unwrap();
            channel.flush();
        }
        stdin.write_all(b"0\n").unwrap();
        assert_eq!((read_bytes, channel.read_status()), (4 << 20, Some(Ok(0))));
    }
}
