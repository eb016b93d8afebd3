//! Answers the page's request for the minibrot nearest to its center. The search runs locally.

use std::io;
use std::net::TcpStream;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use kernels::Cancel;
use kernels::mandelbrot::Minibrot;
use serde_json::{Value, json};

use super::http;
use super::view::{MOST_ITERATIONS, View};

/// Interval at which the search checks that the page still waits.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// An iteration limit of this many periods shows a minibrot's outline.
const PERIODS: u32 = 100;

/// Returns the minibrot's location, or null if there is none. Fails if the page disconnects first.
pub(super) fn find(view: &View, stream: &TcpStream) -> io::Result<Value> {
    let cancel = Cancel::default();
    let (sender, result) = mpsc::channel();
    let found = thread::scope(|scope| {
        let cancel = &cancel;
        scope.spawn(move || sender.send(Minibrot::near(&view.center, &view.sheet.width, view.iterations, cancel)));
        loop {
            match result.recv_timeout(POLL_INTERVAL) {
                Ok(found) => return Ok(found.ok().flatten()),
                Err(RecvTimeoutError::Timeout) => http::check_reader(stream).inspect_err(|_| cancel.set())?,
                Err(error) => return Err(io::Error::other(error)),
            }
        }
    })?;
    Ok(found.map_or(Value::Null, |Minibrot { center, width, period }| {
        let iterations = period.saturating_mul(PERIODS).min(MOST_ITERATIONS);
        json!({ "center": center, "width": width, "period": period, "iterations": iterations })
    }))
}
