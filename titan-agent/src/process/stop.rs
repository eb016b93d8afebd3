//! Tells an attempt's thread to stop its task, through a pipe that the thread can poll together with the task's output.

use std::io::{self, PipeReader, PipeWriter, Write};
use std::os::fd::AsFd;
use std::sync::Mutex;
use std::time::Duration;

use titan_platform::sync::lock;

use crate::poll::wait;

/// Order to a running attempt that isn't to be stopped at once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Order {
    /// End of a replica that nothing needs any more. It ends gently, and what it leaves counts.
    Retire,
    /// The replica has failed, for this reason.
    End(String),
}

/// Way for the deciding thread to make an attempt's thread end the task.
#[derive(Default)]
pub(super) struct Stop(Mutex<StopState>);

#[derive(Default)]
struct StopState {
    is_stopped: bool,
    /// Pipe for an attempt that has begun. Closing it tells the attempt's thread to stop. A byte in it tells of an order.
    pipe: Option<PipeWriter>,
    /// The first order.
    order: Option<Order>,
}

impl Stop {
    /// Returns the pipe that tells the attempt's thread to stop. None: the attempt was stopped already.
    pub(super) fn begin(&self) -> io::Result<Option<PipeReader>> {
        let mut state = lock(&self.0);
        if state.is_stopped || state.order.is_some() {
            return Ok(None);
        }
        let (stopped, stop) = io::pipe()?;
        state.pipe = Some(stop);
        Ok(Some(stopped))
    }

    pub(super) fn stop(&self) {
        let mut state = lock(&self.0);
        state.is_stopped = true;
        state.pipe = None;
    }

    /// Gives an order, unless there was one before.
    pub(super) fn order(&self, order: Order) {
        let mut state = lock(&self.0);
        if state.order.is_none() {
            state.order = Some(order);
            if let Some(pipe) = &mut state.pipe {
                // The pipe holds a byte, whether anybody reads it or not.
                let _ = pipe.write_all(&[0]);
            }
        }
    }

    pub(super) fn ordered(&self) -> Option<Order> {
        lock(&self.0).order.clone()
    }

    /// Closes the pipe as soon as the attempt has ended, and not only when somebody has heard of that.
    pub(super) fn end(&self) {
        lock(&self.0).pipe = None;
    }
}

pub(super) fn is_stopped(stopped: &PipeReader) -> bool {
    wait([Some(stopped.as_fd())], Duration::ZERO)[0]
}
