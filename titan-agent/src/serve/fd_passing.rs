//! Passes stdin and stdout from a *bridge* (the process that a manager starts in order to connect) to the agent.
//!
//! The descriptors are sent over a Unix socket, so that the bridge does not have to copy any data. After sending them,
//! the bridge only waits. Either side terminates the connection by closing the socket.
//!
//! The message consists of one byte, with the two descriptors attached as `SCM_RIGHTS`. This format must not change,
//! because a bridge may connect to an agent of a different build.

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

/// The byte that the descriptors are attached to.
const MESSAGE_PAYLOAD: &[u8] = b"s";
/// How long to wait for a connected bridge to send its descriptors.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// A stream that was received from a bridge. It counts as closed once either its peer or the bridge has disconnected.
#[derive(Debug)]
pub(super) struct PassedStream {
    stream: OwnedFd,
    bridge: UnixStream,
}

/// Sends the `input` and `output` descriptors to the agent.
pub(super) fn send_streams(agent: &UnixStream, input: BorrowedFd<'_>, output: BorrowedFd<'_>) -> io::Result<()> {
    let streams = [input, output];
    let mut control_space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = SendAncillaryBuffer::new(&mut control_space);
    assert!(control.push(SendAncillaryMessage::ScmRights(&streams)), "the buffer fits two descriptors");
    sendmsg(agent, &[IoSlice::new(MESSAGE_PAYLOAD)], &mut control, SendFlags::empty())?;
    Ok(())
}

/// Receives the input and output streams from a bridge.
pub(super) fn receive_streams(bridge: &UnixStream) -> io::Result<(PassedStream, PassedStream)> {
    bridge.set_read_timeout(Some(RECEIVE_TIMEOUT))?;
    let mut control_space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = RecvAncillaryBuffer::new(&mut control_space);
    let mut payload = [0; MESSAGE_PAYLOAD.len()];
    retry_on_intr(|| recvmsg(bridge, &mut [IoSliceMut::new(&mut payload)], &mut control, RECEIVE_CLOEXEC))?;
    let mut streams = control.drain().flat_map(|message| match message {
        RecvAncillaryMessage::ScmRights(streams) => streams.collect::<Vec<_>>(),
        _ => Vec::new(),
    });
    let (Some(input), Some(output)) = (streams.next(), streams.next()) else {
        return Err(io::Error::other("the client did not pass its stdin and stdout"));
    };
    Ok((PassedStream::new(input, bridge)?, PassedStream::new(output, bridge)?))
}

impl PassedStream {
    fn new(stream: OwnedFd, bridge: &UnixStream) -> io::Result<Self> {
        fcntl_setfd(&stream, FdFlags::CLOEXEC)?;
        // Use non-blocking I/O so that a waiting thread can also notice that the bridge has exited. The flag also
        // applies to the bridge's copy of the descriptor, which is harmless because the bridge no longer uses it.
        fcntl_setfl(&stream, fcntl_getfl(&stream)? | OFlags::NONBLOCK)?;
        Ok(Self { stream, bridge: bridge.try_clone()? })
    }

    /// Blocks until the stream is ready for `events`. Returns false if the bridge disconnects first.
    fn wait_ready(&self, events: PollFlags) -> io::Result<bool> {
        let mut poll_fds = [PollFd::new(&self.stream, events), PollFd::new(&self.bridge, PollFlags::IN)];
        retry_on_intr(|| poll(&mut poll_fds, None))?;
        Ok(!poll_fds[0].revents().is_empty())
    }
}

impl Read for PassedStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match rustix::io::read(self.stream.as_fd(), &mut *buffer) {
                Err(rustix::io::Errno::AGAIN) if self.wait_ready(PollFlags::IN)? => {}
                Err(rustix::io::Errno::AGAIN) => return Ok(0),
                result => return Ok(result?),
            }
        }
    }
}

impl Write for PassedStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        loop {
            match rustix::io::write(self.stream.as_fd(), bytes) {
                Err(rustix::io::Errno::AGAIN) if self.wait_ready(PollFlags::OUT)? => {}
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

    /// Passes a pair of streams from a bridge to an agent.
    ///
    /// Returns the peers of the two streams, the bridge's socket, and the streams that the agent received.
    fn pass_stream_pair() -> ((UnixStream, UnixStream), UnixStream, (PassedStream, PassedStream)) {
        let (bridge_end, agent_end) = UnixStream::pair().unwrap();
        let (input, input_peer) = UnixStream::pair().unwrap();
        let (output, output_peer) = UnixStream::pair().unwrap();
        send_streams(&bridge_end, input.as_fd(), output.as_fd()).unwrap();
        ((input_peer, output_peer), bridge_end, receive_streams(&agent_end).unwrap())
    }

    #[test]
    fn passed_streams_carry_data_in_both_directions() {
        let ((mut input_peer, mut output_peer), _bridge_end, (mut input, mut output)) = pass_stream_pair();
        input_peer.write_all(b"there").unwrap();
        output.write_all(b"back again").unwrap();
        let mut buffer = [0; 5];
        input.read_exact(&mut buffer).unwrap();
        assert_eq!(&buffer, b"there");
        let mut buffer = [0; 10];
        output_peer.read_exact(&mut buffer).unwrap();
        assert_eq!(&buffer, b"back again");
        drop(input_peer);
        assert_eq!(input.read(&mut [0]).unwrap(), 0);
    }

    #[test]
    fn blocked_io_is_interrupted_when_bridge_closes() {
        let (_peers, bridge_end, (mut input, mut output)) = pass_stream_pair();
        thread::scope(|scope| {
            let reader = scope.spawn(move || input.read(&mut [0]));
            let writer = scope.spawn(move || output.write_all(&vec![0; 16 << 20]));
            bridge_end.shutdown(Shutdown::Both).unwrap();
            assert_eq!(reader.join().unwrap().unwrap(), 0);
            assert_eq!(writer.join().unwrap().unwrap_err().kind(), io::ErrorKind::BrokenPipe);
        });
    }

    #[test]
    fn receive_fails_without_descriptors() {
        let (bridge_end, agent_end) = UnixStream::pair().unwrap();
        drop(bridge_end);
        assert!(receive_streams(&agent_end).is_err());
        let (mut bridge_end, agent_end) = UnixStream::pair().unwrap();
        bridge_end.write_all(b"hello").unwrap();
        assert!(receive_streams(&agent_end).is_err());
    }
}
