//! Gives a bridge's own streams to the agent, so that bytes pass through one process less. The bridge sends the descriptors and then only
//! waits. Either side ends a connection by closing the socket between them. The message stays as it is, since a bridge may meet an agent
//! of another build: one byte, with the bridge's stdin and stdout.

use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::io::{FdFlags, fcntl_setfd, retry_on_intr};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use titan_platform::network::RECEIVE_CLOEXEC;

/// Byte with which the descriptors travel.
const WORD: &[u8] = b"s";
/// Longest wait for the streams of a bridge that has connected.
const TAKE_SPAN: Duration = Duration::from_secs(2);

/// A stream of a connection that was handed over. It ends when its own other end does, or when the bridge does.
#[derive(Debug)]
pub(super) struct Handed {
    stream: OwnedFd,
    bridge: UnixStream,
}

/// Gives these streams to the agent at the other end.
pub(super) fn give(agent: &UnixStream, input: BorrowedFd<'_>, output: BorrowedFd<'_>) -> io::Result<()> {
    let streams = [input, output];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut descriptors = SendAncillaryBuffer::new(&mut space);
    assert!(descriptors.push(SendAncillaryMessage::ScmRights(&streams)), "there is space for two");
    sendmsg(agent, &[IoSlice::new(WORD)], &mut descriptors, SendFlags::empty())?;
    Ok(())
}

/// Takes the streams that a bridge gives: its input and its output.
pub(super) fn take(bridge: &UnixStream) -> io::Result<(Handed, Handed)> {
    bridge.set_read_timeout(Some(TAKE_SPAN))?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut descriptors = RecvAncillaryBuffer::new(&mut space);
    let mut word = [0; WORD.len()];
    retry_on_intr(|| recvmsg(bridge, &mut [IoSliceMut::new(&mut word)], &mut descriptors, RECEIVE_CLOEXEC))?;
    let mut streams = descriptors.drain().flat_map(|message| match message {
        RecvAncillaryMessage::ScmRights(streams) => streams.collect::<Vec<_>>(),
        _ => Vec::new(),
    });
    let (Some(input), Some(output)) = (streams.next(), streams.next()) else {
        return Err(io::Error::other("the client did not pass its stdin and stdout"));
    };
    Ok((Handed::new(input, bridge)?, Handed::new(output, bridge)?))
}

impl Handed {
    fn new(stream: OwnedFd, bridge: &UnixStream) -> io::Result<Self> {
        fcntl_setfd(&stream, FdFlags::CLOEXEC)?;
        // The bridge itself doesn't use the stream any more, so it can be made non-blocking. A thread that waits for the stream must
        // see the bridge's end as well.
        fcntl_setfl(&stream, fcntl_getfl(&stream)? | OFlags::NONBLOCK)?;
        Ok(Self { stream, bridge: bridge.try_clone()? })
    }

    /// Waits until the stream is ready. False: the bridge has ended before.
    fn wait(&self, ready: PollFlags) -> io::Result<bool> {
        let mut both = [PollFd::new(&self.stream, ready), PollFd::new(&self.bridge, PollFlags::IN)];
        retry_on_intr(|| poll(&mut both, None))?;
        Ok(!both[0].revents().is_empty())
    }
}

impl Read for Handed {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match rustix::io::read(self.stream.as_fd(), &mut *buffer) {
                Err(rustix::io::Errno::AGAIN) if self.wait(PollFlags::IN)? => {}
                Err(rustix::io::Errno::AGAIN) => return Ok(0),
                result => return Ok(result?),
            }
        }
    }
}

impl Write for Handed {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        loop {
            match rustix::io::write(self.stream.as_fd(), bytes) {
                Err(rustix::io::Errno::AGAIN) if self.wait(PollFlags::OUT)? => {}
                Err(rustix::io::Errno::AGAIN) => return Err(io::ErrorKind::BrokenPipe.into()),
                result => return Ok(result?),
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::Shutdown;
    use std::thread;

    use super::*;

    /// Makes a connection. Returns the other ends of its two streams, the bridge's socket, and what the agent has been given.
    fn handed() -> ((UnixStream, UnixStream), UnixStream, (Handed, Handed)) {
        let (bridge, agent) = UnixStream::pair().unwrap();
        let (input, into) = UnixStream::pair().unwrap();
        let (output, from) = UnixStream::pair().unwrap();
        give(&bridge, input.as_fd(), output.as_fd()).unwrap();
        ((into, from), bridge, take(&agent).unwrap())
    }

    #[test]
    fn bytes_pass_by_the_bridge() {
        let ((mut into, mut from), _bridge, (mut input, mut output)) = handed();
        into.write_all(b"there").unwrap();
        output.write_all(b"back again").unwrap();
        let mut buffer = [0; 5];
        input.read_exact(&mut buffer).unwrap();
        assert_eq!(&buffer, b"there");
        let mut buffer = [0; 10];
        from.read_exact(&mut buffer).unwrap();
        assert_eq!(&buffer, b"back again");
        drop(into);
        assert_eq!(input.read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn what_waits_ends_with_the_bridge() {
        let (_ends, bridge, (mut input, mut output)) = handed();
        thread::scope(|scope| {
            let reading = scope.spawn(move || input.read(&mut [0]));
            let writing = scope.spawn(move || output.write_all(&vec![0; 16 << 20]));
            bridge.shutdown(Shutdown::Both).unwrap();
            assert_eq!(reading.join().unwrap().unwrap(), 0);
            assert_eq!(writing.join().unwrap().unwrap_err().kind(), io::ErrorKind::BrokenPipe);
        });
    }

    #[test]
    fn who_gives_nothing_has_no_streams() {
        let (bridge, agent) = UnixStream::pair().unwrap();
        drop(bridge);
        assert!(take(&agent).is_err());
        let (mut bridge, agent) = UnixStream::pair().unwrap();
        bridge.write_all(b"hello").unwrap();
        assert!(take(&agent).is_err());
    }
}
