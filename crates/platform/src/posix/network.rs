//! Detects network changes by polling, and reads the peer credentials of Unix sockets.

use std::io;
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::net::RecvFlags;

use crate::network::addresses;

/// Empty, because POSIX has no `recvmsg` flag that marks received descriptors as close-on-exec.
pub const RECEIVE_CLOEXEC: RecvFlags = RecvFlags::empty();

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Watches the local addresses for changes. Changes that affect only routes are not detected.
#[derive(Debug)]
pub struct NetworkMonitor(Vec<IpAddr>);

impl NetworkMonitor {
    /// Records the current addresses as the baseline.
    pub fn open() -> io::Result<Self> {
        addresses().map(Self)
    }

    /// Sleeps for one polling interval, and returns true if the addresses have changed.
    pub fn wait_for_change(&mut self) -> io::Result<bool> {
        std::thread::sleep(POLL_INTERVAL);
        let previous = std::mem::replace(&mut self.0, addresses()?);
        Ok(previous != self.0)
    }
}

/// Returns the user ID of the process at the other end of a Unix socket.
pub fn peer_uid(stream: &UnixStream) -> io::Result<u32> {
    super::extensions::peer_uid(stream)
}
