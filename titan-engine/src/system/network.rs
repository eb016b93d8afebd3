//! Detects changes of network interfaces, addresses and routes. A host task that is waiting to reconnect then retries
//! immediately, so a laptop that wakes up gets its hosts back quickly.

use std::future;
use std::io;
use std::os::fd::OwnedFd;
use std::thread;
use std::time::Duration;

use rustix::io::{Errno, retry_on_intr};
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, RecvFlags, SocketFlags, SocketType, bind, recv, socket_with};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// Netlink groups for links, addresses and routes (`RTMGRP_*` in `linux/rtnetlink.h`).
const GROUPS: u32 = 0x1 | 0x10 | 0x40 | 0x100 | 0x400;

/// Minimum interval between two reported changes. On machines with containers, interfaces change constantly, which must
/// not cause more frequent retries.
const MIN_INTERVAL: Duration = Duration::from_secs(5);

/// Reports changes of the network.
#[derive(Debug, Clone)]
pub struct Network {
    changes: watch::Receiver<()>,
    /// Time of the last reported change.
    told: Option<Instant>,
}

impl Network {
    /// Returns a network that never changes.
    pub fn constant() -> Self {
        Self { changes: watch::Sender::new(()).subscribe(), told: None }
    }

    /// Starts listening on a thread that lives as long as the process. If netlink is unavailable, no change is ever
    /// reported.
    pub(super) fn listen() -> Self {
        let (sender, changes) = watch::channel(());
        if let Ok(socket) = open() {
            let listen = move || while wait_for_message(&socket) && sender.send(()).is_ok() {};
            let _ = thread::Builder::new().name("network".to_owned()).spawn(listen);
        }
        Self { changes, told: None }
    }

    /// Waits for the next change.
    pub(crate) async fn changed(&mut self) {
        if let Some(told) = self.told {
            sleep_until(told + MIN_INTERVAL).await;
        }
        if self.changes.changed().await.is_err() {
            future::pending::<()>().await;
        }
        self.told = Some(Instant::now());
    }

    /// Ignores the changes so far.
    pub(crate) fn forget(&mut self) {
        self.changes.mark_unchanged();
    }
}

fn open() -> io::Result<OwnedFd> {
    // Protocol 0 is NETLINK_ROUTE.
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
    bind(&socket, &SocketAddrNetlink::new(0, GROUPS))?;
    Ok(socket)
}

/// Waits for a message. Its content is irrelevant, and a buffer overrun counts as one too.
fn wait_for_message(socket: &OwnedFd) -> bool {
    let mut buffer = [0; 4 << 10];
    let heard = retry_on_intr(|| recv(socket, &mut buffer[..], RecvFlags::empty()));
    matches!(heard, Ok(_) | Err(Errno::NOBUFS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_can_be_asked() {
        assert!(open().is_ok());
    }
}
