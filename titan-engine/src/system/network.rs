//! Notices when the network changes: an interface, an address or a route has come or gone. A task that waits to reach a
//! host then tries at once instead of after its wait, so a laptop that is opened again has its hosts back before
//! anybody looks.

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

/// Groups of kernel messages to receive: about links, addresses and routes (RTMGRP_* of `linux/rtnetlink.h`).
const GROUPS: u32 = 0x1 | 0x10 | 0x40 | 0x100 | 0x400;

/// Shortest time between two reported changes. On some machines, such as those with containers, interfaces come and go
/// all the time, and hosts shouldn't be asked more often because of it.
const LEAST_SPAN: Duration = Duration::from_secs(5);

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

    /// Begins to listen, on a thread that ends with titan. If the kernel can't be listened to, no change is ever reported.
    pub(super) fn listen() -> Self {
        let (sender, changes) = watch::channel(());
        if let Ok(socket) = open() {
            let listen = move || while hears(&socket) && sender.send(()).is_ok() {};
            let _ = thread::Builder::new().name("network".to_owned()).spawn(listen);
        }
        Self { changes, told: None }
    }

    /// Waits for the next change.
    pub(crate) async fn changed(&mut self) {
        if let Some(told) = self.told {
            sleep_until(told + LEAST_SPAN).await;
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

/// Waits for a message. Its content doesn't matter, and a message that was lost because too many came counts too.
fn hears(socket: &OwnedFd) -> bool {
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
