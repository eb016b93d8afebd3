//! Network changes from netlink, and the credentials of Unix sockets.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use rustix::io::{Errno, retry_on_intr};
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, bind, recv, socket_with};

/// The flags that make received descriptors close-on-exec atomically, where the system has them.
pub const RECEIVE_CLOEXEC: RecvFlags = RecvFlags::CMSG_CLOEXEC;

/// Netlink groups for links, addresses and routes (`RTMGRP_*` in `linux/rtnetlink.h`).
const GROUPS: u32 = 0x1 | 0x10 | 0x40 | 0x100 | 0x400;

/// A subscription to changes of interfaces, addresses and routes.
#[derive(Debug)]
pub struct Monitor(OwnedFd);

impl Monitor {
    /// Subscribes.
    pub fn open() -> io::Result<Self> {
        // Protocol 0 is NETLINK_ROUTE.
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
        bind(&socket, &SocketAddrNetlink::new(0, GROUPS))?;
        Ok(Self(socket))
    }

    /// Blocks for a while, and returns whether the network has changed.
    pub fn wait(&mut self) -> io::Result<bool> {
        let mut buffer = [0; 4 << 10];
        match retry_on_intr(|| recv(&self.0, &mut buffer[..], RecvFlags::empty())) {
            // A buffer overrun means that there were many changes.
            Ok(_) | Err(Errno::NOBUFS) => Ok(true),
            Err(error) => Err(error.into()),
        }
    }
}

/// Returns the user at the other end of a connection.
pub fn peer_uid(stream: &UnixStream) -> io::Result<u32> {
    Ok(rustix::net::sockopt::socket_peercred(stream)?.uid.as_raw())
}
