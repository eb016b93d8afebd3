//! The web server and the page of `titan explore`, an interactive map of the Mandelbrot set.
//!
//! Hosts compute the iteration counts of tiles through the public API ([`titan::Parts`]). This crate schedules, caches and colors the
//! tiles, and streams them to the browser. [`Explorer`] starts and stops it all.
//!
//! # Layout
//! - [`door`] listens on the loopback interface, [`http`] reads requests and writes responses, and [`answer`] authorizes and routes them.
//! - [`view`] validates a requested view, and [`show`] streams its tiles, coarse ones first.
//! - [`atlas`] caches tiles and decides which to compute next. [`studio`] submits them to the hosts.
//! - [`hosts`] streams the status of the hosts, and counts the open pages.
//! - [`save`] renders images and videos with `titan run`. [`minibrot`] finds the nearest minibrot.
//! - [`startup`] reads the initial location and the palettes. [`browser`] opens the page.
//! - `page/` holds the static HTML, CSS and JavaScript.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "an internal crate: names that explain themselves have no comment")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]

mod answer;
mod atlas;
mod browser;
mod door;
mod hosts;
mod http;
mod minibrot;
mod save;
mod show;
mod startup;
mod studio;
mod view;

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use titan::{Cluster, Error};

use answer::Site;
use door::Door;
pub use startup::{StartFiles, Startup};
use studio::Studio;

/// Time between two looks whether the page was closed.
const LOOK_SPAN: Duration = Duration::from_millis(200);

/// Longest times for which a host may be silent before others draw its tiles, and for which it goes on by itself: somebody sits in front of
/// the screen.
const HEARTBEAT: Duration = Duration::from_secs(1);
const UNHEALTHY_AFTER: Duration = Duration::from_secs(4);
const LEASE: Duration = Duration::from_secs(60);

/// The explorer's web server, and the batch that computes its tiles.
pub struct Explorer {
    studio: Arc<Studio>,
    site: Arc<Site>,
    tiles: JoinHandle<()>,
    port: u16,
    url: String,
}

impl Explorer {
    /// Starts the server. `host_arguments` select the same hosts for `titan run`, which saves images and videos.
    pub fn start(cluster: Cluster, host_arguments: Vec<String>, startup: Startup) -> Result<Self, Error> {
        let studio = Arc::new(Studio::start(&with_haste(cluster))?);
        let cannot_serve = |error| Error::local(format!("cannot start the web server: {error}"));
        let tiles = studio.begin()?;
        let door = Door::open().map_err(cannot_serve)?;
        let site = Arc::new(Site::new(Arc::clone(&studio), host_arguments, startup).map_err(cannot_serve)?);
        let url = door.address(&site);
        let port = door.port();
        door.serve(Arc::clone(&site)).map_err(cannot_serve)?;
        Ok(Self { studio, site, tiles, port, url })
    }

    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the command that forwards the server's port, if this process runs in an ssh session.
    pub fn port_forwarding_command(&self) -> Option<String> {
        std::env::var("SSH_CONNECTION").ok().map(|connection| browser::way_here(self.port, &connection))
    }

    /// Opens the page, if there is a desktop.
    pub fn open_browser(&self) {
        browser::open(self.port, &self.site);
    }

    /// Waits until no page has been open for `timeout`. Fails if tiles can no longer be computed.
    pub async fn idle(&self, timeout: Duration) -> Result<(), Error> {
        loop {
            tokio::time::sleep(LOOK_SPAN).await;
            if let Some(error) = self.studio.failure() {
                return Err(error);
            }
            if self.site.hosts.is_left_for(timeout) {
                return Ok(());
            }
        }
    }

    /// Stops all renders and agents.
    pub fn stop(self) {
        self.site.saver.end();
        self.studio.end();
        let _ = self.tiles.join();
    }
}

/// Makes sure that a silent host is noticed soon.
fn with_haste(mut cluster: Cluster) -> Cluster {
    let scheduler = &mut cluster.scheduler;
    scheduler.heartbeat = scheduler.heartbeat.min(HEARTBEAT);
    scheduler.tick = scheduler.tick.min(HEARTBEAT);
    scheduler.unhealthy_after = scheduler.unhealthy_after.min(UNHEALTHY_AFTER);
    scheduler.lease = scheduler.lease.min(LEASE);
    cluster
}
