//! Streams the status of the hosts to each open page (a browser tab that shows the explorer). These long-lived
//! connections also reveal whether any page is still open.

use std::io;
use std::net::TcpStream;
use std::sync::{Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;
use titan::HostState;
use titan_platform::sync::lock;
use titan_web::http::{self, ResponseHead};

use super::tile_service::TileService;

const UPDATE_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of open pages. A browser opens at most six connections per server, and each page permanently uses one
/// for this feed.
const MAX_OPEN_PAGES: usize = 4;

/// Serves the status stream and counts its subscribers.
#[derive(Default)]
pub(super) struct HostStatusFeed(Mutex<OpenPages>);

#[derive(Default)]
struct OpenPages {
    count: usize,
    /// When a page was last closed.
    last_closed_at: Option<Instant>,
}

impl HostStatusFeed {
    /// Returns true if all pages have been closed for at least `duration`. Returns false if no page has been opened
    /// yet.
    pub(super) fn is_idle_for(&self, duration: Duration) -> bool {
        let pages = self.lock();
        pages.count == 0 && pages.last_closed_at.is_some_and(|closed_at| closed_at.elapsed() >= duration)
    }

    /// Streams status updates to a page until it disconnects.
    pub(super) fn serve(&self, tile_service: &TileService, stream: &mut TcpStream) -> io::Result<()> {
        if self.lock().count >= MAX_OPEN_PAGES {
            let message =
                format!("The explorer is already open in {MAX_OPEN_PAGES} other tabs. Close one and reload this page.");
            return http::send_response(stream, ResponseHead::error("503 Service Unavailable"), message.as_bytes());
        }
        self.lock().count += 1;
        let result = Self::stream_updates(tile_service, stream);
        let mut pages = self.lock();
        pages.count -= 1;
        pages.last_closed_at = Some(Instant::now());
        result
    }

    fn stream_updates(tile_service: &TileService, stream: &mut TcpStream) -> io::Result<()> {
        http::start_response(stream, ResponseHead::STREAM)?;
        loop {
            let hosts: Vec<_> = tile_service.hosts().iter().map(host_to_json).collect();
            http::write(stream, format!("{}\n", json!({ "hosts": hosts })).as_bytes())?;
            thread::sleep(UPDATE_INTERVAL);
            http::check_connected(stream)?;
        }
    }

    fn lock(&self) -> MutexGuard<'_, OpenPages> {
        lock(&self.0)
    }
}

fn host_to_json(host: &HostState) -> serde_json::Value {
    json!({
        "name": host.name,
        "is_up": host.is_up,
        "slots": host.slots,
        "running": host.running,
        "tiles": host.completed,
        "seconds": host.computed.as_secs_f64(),
        "trouble": host.trouble,
    })
}
