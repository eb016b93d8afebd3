//! Network addresses and Unix sockets.

use std::io;
use std::net::IpAddr;

pub use crate::os::network::{NetworkMonitor, RECEIVE_CLOEXEC, peer_uid};

/// Maximum length of a Unix socket's path. Linux allows 107 bytes, and macOS 103.
pub const MAX_SOCKET_PATH_BYTES: usize = if cfg!(target_os = "linux") { 107 } else { 103 };

/// Returns the IP addresses of this machine in ascending order, excluding IPv6 link-local and loopback addresses.
pub fn addresses() -> io::Result<Vec<IpAddr>> {
    let mut addresses: Vec<IpAddr> = if_addrs::get_if_addrs()?.iter().map(if_addrs::Interface::ip).collect();
    addresses.retain(|address| !matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local() || v6.is_loopback()));
    addresses.sort();
    addresses.dedup();
    Ok(addresses)
}
