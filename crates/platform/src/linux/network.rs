//! Detects network changes through netlink, and reads the peer credentials of Unix sockets.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use rustix::io::{Errno, retry_on_intr};
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, bind, recv, socket_with};

/// The `recvmsg` flags that atomically mark received descriptors as close-on-exec.
pub const RECEIVE_CLOEXEC: RecvFlags = RecvFlags::CMSG_CLOEXEC;

/// The netlink multicast groups for links, IPv4 addresses, IPv4 routes, IPv6 addresses and IPv6 routes, in that order
/// (`RTMGRP_*` in `linux/rtnetlink.h`).
const NETLINK_GROUPS: u32 = 0x1 | 0x10 | 0x40 | 0x100 | 0x400;

/// A subscription to changes of interfaces, addresses and routes.
#[derive(Debug)]
pub struct NetworkMonitor(OwnedFd);

impl NetworkMonitor {
    /// Subscribes to network changes.
    pub fn open() -> io::Result<Self> {
        // `None` selects protocol 0, which is `NETLINK_ROUTE`.
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
        bind(&socket, &SocketAddrNetlink::new(0, NETLINK_GROUPS))?;
        Ok(Self(socket))
    }

    /// Blocks until the network changes, and returns true.
    ///
    /// The `bool` exists for the portable (non-Linux) implementation, which polls and returns false if nothing has
    /// changed.
    pub fn wait_for_change(&mut self) -> io::Result<bool> {
        let mut buffer = [0; 4 << 10];
        match retry_on_intr(|| recv(&self.0, &mut buffer[..], RecvFlags::empty())) {
            // A buffer overrun means that there were many changes.
            Ok(_) | Err(Errno::NOBUFS) => Ok(true),
            Err(error) => Err(error.into()),
        }
    }
}

/// Returns the user ID of the process at the other end of a Unix socket.
pub fn peer_uid(stream: &UnixStream) -> io::Result<u32> {
    crate::process_ids::peer_uid(stream)
}
