//! The web server and front end of `titan explore`, an interactive map of the Mandelbrot set.
//!
//! Hosts compute the iteration counts of tiles as the tasks of a [`titan::Parts`] batch. This crate schedules, caches
//! and colors the tiles, and streams them to the browser. The entry point is [`Explorer`].
//!
//! A *page* is a browser tab that shows the explorer. A *view* is the region that a page currently displays.
//!
//! # Layout
//! - [`app`] routes the requests that `titan-web` has authorized.
//! - [`view`] validates a requested view, and [`view_stream`] streams its tiles, coarsest first.
//! - [`tile_scheduler`] caches tiles and decides which to compute next. [`tile_service`] submits them to the hosts.
//! - [`status_feed`] streams the status of the hosts, and counts the open pages.
//! - [`export`] renders images and videos with `titan run`.
//! - [`minibrot`] finds the nearest minibrot, which is a small copy of the Mandelbrot set.
//! - [`startup`] loads the initial location and the palettes.
//! - `page/` holds the static HTML, CSS and JavaScript.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "internal crate; self-explanatory items are undocumented")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]

mod app;
mod export;
mod minibrot;
mod startup;
mod status_feed;
mod tile_scheduler;
mod tile_service;
mod view;
mod view_stream;

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use titan::{Cluster, Error};
use titan_web::WebServer;

use app::ExplorerApp;
pub use startup::{StartupConfig, StartupOptions};
use tile_service::TileService;

/// Interval between checks of whether all pages have been closed.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(200);

// Upper bounds for the cluster's scheduler settings. The explorer is interactive, so the tiles of an unresponsive host
// must be reassigned quickly.
const MAX_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const MAX_UNHEALTHY_AFTER: Duration = Duration::from_secs(4);
const MAX_LEASE: Duration = Duration::from_secs(60);

/// The explorer's web server, and the batch that computes its tiles.
pub struct Explorer {
    tile_service: Arc<TileService>,
    app: Arc<ExplorerApp>,
    result_thread: JoinHandle<()>,
    pub server: WebServer,
}

impl Explorer {
    /// Starts the server. `host_args` are the arguments that select the same hosts for `titan run`, which exports
    /// images and videos.
    pub fn start(cluster: Cluster, host_args: Vec<String>, startup: StartupConfig) -> Result<Self, Error> {
        let tile_service = Arc::new(TileService::start(&with_short_timeouts(cluster))?);
        let server_error = |error| Error::local(format!("cannot start the web server: {error}"));
        let result_thread = tile_service.spawn_result_thread()?;
        let app = Arc::new(ExplorerApp::new(Arc::clone(&tile_service), host_args, startup));
        let server = WebServer::start(Arc::clone(&app) as _).map_err(server_error)?;
        Ok(Self { tile_service, app, result_thread, server })
    }

    /// Waits until no page has been open for `timeout`. Fails if tiles can no longer be computed.
    pub async fn wait_until_idle(&self, timeout: Duration) -> Result<(), Error> {
        loop {
            tokio::time::sleep(IDLE_POLL_INTERVAL).await;
            if let Some(error) = self.tile_service.failure() {
                return Err(error);
            }
            if self.app.status_feed.is_idle_for(timeout) {
                return Ok(());
            }
        }
    }

    /// Stops the running export, if any, and the batch that computes the tiles.
    pub fn stop(self) {
        self.app.exporter.stop();
        self.tile_service.stop();
        let _ = self.result_thread.join();
    }
}

/// Shortens the cluster's timeouts, so that an unresponsive host is detected quickly.
fn with_short_timeouts(mut cluster: Cluster) -> Cluster {
    let scheduler = &mut cluster.scheduler;
    scheduler.heartbeat = scheduler.heartbeat.min(MAX_HEARTBEAT_INTERVAL);
    // `tick` is the interval at which missed heartbeats are detected, so it has the same bound.
    scheduler.tick = scheduler.tick.min(MAX_HEARTBEAT_INTERVAL);
    scheduler.unhealthy_after = scheduler.unhealthy_after.min(MAX_UNHEALTHY_AFTER);
    scheduler.lease = scheduler.lease.min(MAX_LEASE);
    cluster
}
