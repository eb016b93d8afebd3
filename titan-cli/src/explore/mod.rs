//! `titan explore`: a map of the Mandelbrot set in the browser, drawn by the person's machines. It is a program like any other that uses the
//! engine: [`titan::Parts`] brings the counts of tiles, and everything else is here.
//!
//! # Layout
//! - this file: from the start to the end.
//! - [`atlas`]: which tiles are there, which are wanted, and which goes next; [`studio`]: has hosts compute them.
//! - [`view`]: what a page asks to see; [`show`]: sends it tile by tile, coarse ones first.
//! - [`door`]: the server, which hears this machine alone; [`http`]: reads requests and writes answers; [`answer`]: who gets what.
//! - [`hosts`]: tells pages what hosts do, and knows whether a page is open.
//! - [`save`]: pictures and films to keep, made by `titan run`.
//! - [`startup`]: the initial location and the palettes; [`minibrot`]: finds the nearest minibrot.
//! - [`browser`]: opens the page, or says how.
//! - `page/`: the page itself, as the browser reads it.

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
use std::time::Duration;

use titan::Cluster;

use crate::exit::{self, Failure};
use crate::signals::{Signals, exit_code};
use crate::tell::{print, to_stderr};
use answer::Site;
use door::Door;
pub(crate) use startup::{StartFiles, Startup};
use studio::Studio;

/// Time between two looks whether the page was closed.
const LOOK_SPAN: Duration = Duration::from_millis(200);

/// Longest times for which a host may be silent before others draw its tiles, and for which it goes on by itself: somebody sits in front of
/// the screen.
const HEARTBEAT: Duration = Duration::from_secs(1);
const UNHEALTHY_AFTER: Duration = Duration::from_secs(4);
const LEASE: Duration = Duration::from_secs(60);

/// Choices for the map.
pub(crate) struct Options {
    pub(crate) cluster: Cluster,
    /// Words that name the same hosts to `titan run`.
    pub(crate) place: Vec<String>,
    pub(crate) startup: Startup,
    /// True if the browser is opened.
    pub(crate) opens: bool,
    /// Time that titan stays after the page was closed.
    pub(crate) stays: Duration,
}

/// Shows the map until the page is closed, or a signal comes.
pub(crate) fn run(options: Options) -> Result<u8, Failure> {
    let studio = Arc::new(Studio::start(&with_haste(options.cluster))?);
    let cannot =
        |error: std::io::Error| Failure::plain(exit::CANNOT_WRITE, format!("cannot start the web server: {error}"));
    let tiles = studio.begin().map_err(titan_config::Error::from)?;
    let door = Door::open().map_err(cannot)?;
    let site = Arc::new(Site::new(Arc::clone(&studio), options.place, options.startup).map_err(cannot)?);
    let address = door.address(&site);
    print(format!("{address}\n"))?;
    let port = door.port();
    door.serve(Arc::clone(&site)).map_err(cannot)?;
    browser::show(port, &site, options.opens);
    let end = titan_engine::runtime::block_on(async {
        let mut signals = Signals::listen()?;
        loop {
            tokio::select! {
                ending = signals.next() => return Ok(exit_code(ending)),
                () = tokio::time::sleep(LOOK_SPAN) => {}
            }
            if let Some(failure) = studio.failure() {
                return Err(failure.into());
            }
            if site.hosts.is_left_for(options.stays) {
                to_stderr("titan: exiting because the page was closed");
                return Ok(exit::SUCCESS);
            }
        }
    });
    site.saver.end();
    studio.end();
    let _ = tiles.join();
    end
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
