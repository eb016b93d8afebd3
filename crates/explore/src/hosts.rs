//! Tells each page what the hosts do, twice a second. The same connections show whether a page is open at all.

use std::io;
use std::net::TcpStream;
use std::sync::{Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::json;
use titan::HostState;
use titan_platform::sync::lock;

use super::http::{self, Answer};
use super::studio::Studio;

/// Time between two messages.
const TELL_SPAN: Duration = Duration::from_millis(500);
/// Most pages at once: a browser opens only six connections to one address, and each page needs one for itself.
const MOST_PAGES: usize = 4;

/// The pages that are open.
#[derive(Default)]
pub(super) struct Hosts(Mutex<Pages>);

#[derive(Default)]
struct Pages {
    open: usize,
    /// Time at which the last one was closed.
    left: Option<Instant>,
}

impl Hosts {
    /// True if pages were open, and none has been for so long.
    pub(super) fn is_left_for(&self, span: Duration) -> bool {
        let pages = self.lock();
        pages.open == 0 && pages.left.is_some_and(|left| left.elapsed() >= span)
    }

    /// Tells a page of the hosts until it is closed.
    pub(super) fn tell(&self, studio: &Studio, stream: &mut TcpStream) -> io::Result<()> {
        if self.lock().open >= MOST_PAGES {
            let problem =
                format!("The explorer is already open in {MOST_PAGES} other tabs. Close one and reload this page.");
            return http::answer(stream, Answer::refusal("503 Service Unavailable"), problem.as_bytes());
        }
        self.lock().open += 1;
        let told = Self::tell_on(studio, stream);
        let mut pages = self.lock();
        pages.open -= 1;
        pages.left = Some(Instant::now());
        told
    }

    fn tell_on(studio: &Studio, stream: &mut TcpStream) -> io::Result<()> {
        http::begin(stream, Answer::STREAM)?;
        loop {
            let hosts: Vec<_> = studio.hosts().iter().map(described).collect();
            http::write(stream, format!("{}\n", json!({ "hosts": hosts })).as_bytes())?;
            thread::sleep(TELL_SPAN);
            http::check_reader(stream)?;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Pages> {
        lock(&self.0)
    }
}

fn described(host: &HostState) -> serde_json::Value {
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
