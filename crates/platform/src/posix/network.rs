//! Network changes by polling, and the credentials of Unix sockets.

use std::io;
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::net::RecvFlags;

use crate::network::addresses;

/// The flags that make received descriptors close-on-exec atomically, where the system has them.
pub const RECEIVE_CLOEXEC: RecvFlags = RecvFlags::empty();

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A subscription to changes of addresses. A change of routes alone is not detected.
#[derive(Debug)]
pub struct Monitor(Vec<IpAddr>);

impl Monitor {
    /// Subscribes.
    pub fn open() -> io::Result<Self> {
        addresses().map(Self)
    }

    /// Blocks for a while, and returns whether the network has changed.
    pub fn wait(&mut self) -> io::Result<bool> {
        std::thread::sleep(POLL_INTERVAL);
        let before = std::mem::replace(&mut self.0, addresses()?);
        Ok(before != self.0)
    }
}

/// Returns the user at the other end of a connection.
pub fn peer_uid(stream: &UnixStream) -> io::Result<u32> {
    super::extensions::peer_uid(stream)
}
