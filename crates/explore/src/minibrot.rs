//! Finds the minibrot (a small copy of the Mandelbrot set) nearest to the center of a view. The search runs on the
//! local machine.

use std::io;
use std::net::TcpStream;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use kernels::CancelFlag;
use kernels::mandelbrot::Minibrot;
use serde_json::{Value, json};
use titan_web::http;

use super::view::{MAX_ITERATIONS, ViewRequest};

/// Interval between checks that the browser is still connected.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The suggested iteration limit is this factor times the minibrot's period (the cycle length of the orbit at its
/// center). That limit is enough to show its outline.
const ITERATIONS_PER_PERIOD: u32 = 100;

/// Returns the minibrot's location and a suggested iteration limit as JSON, or null if none is found. Fails if the
/// browser disconnects first.
pub(super) fn find(view: &ViewRequest, stream: &TcpStream) -> io::Result<Value> {
    let cancel = CancelFlag::default();
    let (sender, receiver) = mpsc::channel();
    let minibrot = thread::scope(|scope| {
        let cancel = &cancel;
        scope.spawn(move || {
            sender.send(Minibrot::find_near(&view.center, &view.sheet.view_width_in_plane, view.iterations, cancel))
        });
        loop {
            match receiver.recv_timeout(POLL_INTERVAL) {
                Ok(result) => return Ok(result.ok().flatten()),
                Err(RecvTimeoutError::Timeout) => http::check_connected(stream).inspect_err(|_| cancel.set())?,
                Err(error) => return Err(io::Error::other(error)),
            }
        }
    })?;
    Ok(minibrot.map_or(Value::Null, |Minibrot { center, width, period }| {
        let iterations = period.saturating_mul(ITERATIONS_PER_PERIOD).min(MAX_ITERATIONS);
        json!({ "center": center, "width": width, "period": period, "iterations": iterations })
    }))
}
