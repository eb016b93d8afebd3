//! Files of commands' tasks. Contents are fetched from the manager once and kept. They are put into a task's folder before it
//! starts, and the outputs that a task declares are sent after it has ended.
//!
//! # Layout
//! - this file: the thread that fetches, so that no disk holds up the deciding thread; `messages`: its requests and replies.
//! - `fetch`: which contents are missing, and what is asked for next.
//! - `blobs`: the contents that are kept on this host.
//! - `place`: puts one entry into a task directory; `stamp`: detects changes by metadata.
//! - `workspace`: a task directory that knows its inputs; `pool`: reuses them within a batch; `parked`: across batches.
//! - `changes`: what a task has written, and which of that is a cache; `start_marker`: finds that out after a crash.
//! - `collect`: finds the outputs that a task declared; [`archive`]: directory trees as a stream.
//! - `kept`: files that were not downloaded; `caches`: those of them that successors get.

pub mod archive;
pub(crate) mod blobs;
pub(crate) mod caches;
pub(crate) mod changes;
pub(crate) mod collect;
mod fetch;
pub(crate) mod kept;
mod messages;
pub(crate) mod parked;
pub(crate) mod place;
pub(crate) mod pool;
pub(crate) mod stamp;
pub(crate) mod start_marker;
pub(crate) mod workspace;

use std::path::PathBuf;
use std::sync::mpsc::{self, Sender};
use std::thread;

pub(crate) use blobs::clean_up;
pub use blobs::path_of as blob_path;
pub use fetch::Fetcher;
pub use messages::{Order, Staged, Told};

/// Starts the thread that fetches. It carries out one order after the other, until nobody can send more. Contents are kept beside the
/// agent's own file, or in one of the `scratch` folders if that place can't be had or is full.
pub(crate) fn start(
    host: String,
    cache_bytes: u64,
    scratch: Vec<PathBuf>,
    tell: impl Fn(Told) + Send + 'static,
) -> std::io::Result<Sender<Order>> {
    let (orders, ordered) = mpsc::channel();
    thread::Builder::new().name("files".to_owned()).spawn(move || {
        let mut fetcher = Fetcher::new(host, blobs::places(scratch), cache_bytes);
        ordered.into_iter().flat_map(|order| fetcher.handle(order)).for_each(tell);
    })?;
    Ok(orders)
}
