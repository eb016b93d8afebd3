//! Carries requests to the process that runs a batch, as files in the batch directory.
//!
//! Unlike a socket, this also works between machines that share the directory, such as a cluster's login nodes. A client
//! creates `ID.request`. The server creates `ID.response` and then removes the request. Both appear by a rename.
//!
//! The client locks its request while it waits. A request that is removed or unlocked is withdrawn, even if the client was killed.

use std::convert::Infallible;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Serialize;
use titan_collections::SortedSet;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::{lock, make_file, make_folders, replace_file};
use crate::request::{Refusal, Request, Requester, Response};
use crate::system::boxed;

const DIRECTORY: &str = "requests";
const REQUEST: &str = "request";
const RESPONSE: &str = "response";
const UNSENT: &str = "new";
/// Starts the ID of a request that its client locks. Clients of Titan 0.3.0 do not.
const LOCKED_PREFIX: &str = "locked-";
const SERVER_POLL_INTERVAL: Duration = Duration::from_millis(100);
const CLIENT_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Maximum time that a finished batch waits for clients, which may have been killed.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of requests in progress. Further ones stay in the directory until there is room.
const MAX_IN_PROGRESS: usize = 16;

/// Creates an empty mailbox. The clients of a previous server see that their requests are gone, and repeat them.
pub(super) fn create(batch: &Path) -> io::Result<()> {
    remove(batch);
    make_folders(&batch.join(DIRECTORY))
}

pub(super) fn remove(batch: &Path) {
    let _ = fs::remove_dir_all(batch.join(DIRECTORY));
}

/// Returns false if no process runs the batch, or if it is a release that has no mailbox.
pub fn exists(batch: &Path) -> bool {
    batch.join(DIRECTORY).is_dir()
}

/// Serves requests while a driver runs, and then until their clients have read the responses: a request may have ended the
/// batch, whose mailbox is removed next.
pub async fn serve_during<T>(batch: &Path, driver: Requester, run: impl Future<Output = T>) -> T {
    let finished = async {
        let outcome = run.await;
        let is_in_use = || fs::read_dir(batch.join(DIRECTORY)).is_ok_and(|mut files| files.next().is_some());
        let deadline = Instant::now() + COLLECT_TIMEOUT;
        while is_in_use() && Instant::now() < deadline {
            sleep(CLIENT_POLL_INTERVAL).await;
        }
        outcome
    };
    tokio::select! {
        outcome = finished => outcome,
        never = serve(batch, driver) => match never {},
    }
}

/// Passes requests to the driver until the future is dropped.
pub(crate) async fn serve(batch: &Path, driver: Requester) -> Infallible {
    let mut calls = JoinSet::new();
    let mut in_progress = SortedSet::new();
    let mut busy_until = Instant::now();
    loop {
        // A ping is usually followed by a request.
        let interval = if Instant::now() < busy_until { CLIENT_POLL_INTERVAL } else { SERVER_POLL_INTERVAL };
        tokio::select! {
            Some(Ok(path)) = calls.join_next() => {
                in_progress.remove(&path);
                busy_until = Instant::now() + SERVER_POLL_INTERVAL;
            }
            () = sleep(interval) => {
                for path in pending(batch) {
                    if in_progress.len() < MAX_IN_PROGRESS && in_progress.insert(path.clone()) {
                        calls.spawn(boxed(answer(path, driver.clone())));
                    }
                }
            }
        }
    }
}

fn pending(batch: &Path) -> SortedSet<PathBuf> {
    let paths = fs::read_dir(batch.join(DIRECTORY)).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == REQUEST)).collect()
}

async fn answer(path: PathBuf, driver: Requester) -> PathBuf {
    let response = match fs::read(&path).map(|bytes| serde_json::from_slice(&bytes)) {
        Ok(Ok(request)) => tokio::select! {
            biased;
            () = async { while !is_withdrawn(&path) { sleep(CLIENT_POLL_INTERVAL).await } } => None,
            response = driver.call(request) => response,
        },
        Ok(Err(_)) => Some(Err(Refusal::new("the batch is run by a version of Titan that lacks this request"))),
        Err(_) => None,
    };
    // A client that gets no response repeats its request.
    if let Some(response) = response {
        let _ = write(&path.with_extension(RESPONSE), &response);
    }
    if is_withdrawn(&path) {
        let _ = fs::remove_file(path.with_extension(RESPONSE));
    }
    let _ = fs::remove_file(&path);
    path
}

fn is_withdrawn(request: &Path) -> bool {
    let was_locked = request.file_name().is_some_and(|name| name.to_string_lossy().starts_with(LOCKED_PREFIX));
    match File::open(request) {
        Ok(file) => was_locked && file.try_lock_shared().is_ok(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Sends a request and waits for the response. Returns `None` if the process stopped running the batch first.
pub async fn call(batch: &Path, request: &Request) -> io::Result<Option<Response>> {
    let files = Exchange::new(batch);
    let _lock = match files.send(request) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        sent => sent?,
    };
    loop {
        sleep(CLIENT_POLL_INTERVAL).await;
        // Checked first, so that a response written just before the server exits is not missed.
        let is_pending = files.path(REQUEST).exists() && lock::holder(batch).is_some();
        match fs::read(files.path(RESPONSE)) {
            Ok(bytes) => return Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(_) if is_pending => {}
            Err(_) => return Ok(None),
        }
    }
}

fn write(path: &Path, message: &impl Serialize) -> io::Result<()> {
    replace_file(path, &serde_json::to_vec(message)?)
}

/// The files of one request, removed on drop.
struct Exchange(PathBuf);

impl Exchange {
    fn new(batch: &Path) -> Self {
        let id = RandomState::new().hash_one(std::process::id());
        Self(batch.join(DIRECTORY).join(format!("{LOCKED_PREFIX}{id:016x}")))
    }

    /// Returns the locked file. Closing it withdraws the request.
    fn send(&self, request: &Request) -> io::Result<File> {
        let mut file = make_file(&self.path(UNSENT))?;
        file.write_all(&serde_json::to_vec(request)?)?;
        // On NFS, locking also flushes the content, as closing would.
        file.try_lock()?;
        fs::rename(self.path(UNSENT), self.path(REQUEST))?;
        Ok(file)
    }

    fn path(&self, extension: &str) -> PathBuf {
        self.0.with_extension(extension)
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        for extension in [UNSENT, REQUEST, RESPONSE] {
            let _ = fs::remove_file(self.path(extension));
        }
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn running_batch() -> (TempDir, lock::Lock) {
        let batch = tempfile::tempdir().unwrap();
        let lock = lock::take_lock(batch.path()).unwrap().unwrap();
        create(batch.path()).unwrap();
        (batch, lock)
    }

    /// Sends a request to a driver that gives this response, or stops without one.
    async fn call_driver(batch: &Path, response: Option<Response>) -> Option<Response> {
        let (requester, mut calls) = Requester::channel();
        let driver = async {
            let call = calls.recv().await.unwrap();
            assert_eq!(call.request, Request::Cancel);
            if let Some(response) = response {
                call.reply.send(response).unwrap();
            }
        };
        tokio::select! {
            (response, ()) = async { tokio::join!(call(batch, &Request::Cancel), driver) } => response.unwrap(),
            never = serve(batch, requester) => match never {},
        }
    }

    #[tokio::test]
    async fn a_client_gets_the_response_of_the_driver_and_leaves_no_file() {
        let (batch, _lock) = running_batch();
        for response in [Some(Ok(())), Some(Err(Refusal::new("no").with_hint("later"))), None] {
            assert_eq!(call_driver(batch.path(), response.clone()).await, response);
            assert_eq!(fs::read_dir(batch.path().join(DIRECTORY)).unwrap().count(), 0);
        }
    }

    #[tokio::test]
    async fn a_client_gets_the_response_to_a_request_that_ends_the_batch() {
        let (batch, _lock) = running_batch();
        let (requester, mut calls) = Requester::channel();
        let server = async {
            serve_during(batch.path(), requester, async { calls.recv().await.unwrap().reply.send(Ok(())).unwrap() })
                .await;
            remove(batch.path());
        };
        assert_eq!(tokio::join!(call(batch.path(), &Request::Cancel), server).0.unwrap(), Some(Ok(())));
    }

    #[tokio::test]
    async fn a_request_ends_without_a_response_if_no_process_runs_the_batch() {
        let (batch, lock) = running_batch();
        drop(lock);
        assert_eq!(call(batch.path(), &Request::Cancel).await.unwrap(), None);
        assert!(pending(batch.path()).is_empty());
        remove(batch.path());
        assert_eq!(call(batch.path(), &Request::Cancel).await.unwrap(), None);
    }

    #[tokio::test]
    async fn a_new_server_drops_the_requests_to_the_previous_one() {
        let (batch, _lock) = running_batch();
        let restart = async {
            assert_eq!(pending(batch.path()).len(), 1);
            create(batch.path()).unwrap();
        };
        assert_eq!(tokio::join!(biased; call(batch.path(), &Request::Cancel), restart).0.unwrap(), None);
    }

    #[tokio::test]
    async fn the_request_of_a_killed_client_never_reaches_the_driver() {
        let (batch, _lock) = running_batch();
        let (requester, mut calls) = Requester::channel();
        let files = Exchange::new(batch.path());
        files.send(&Request::Cancel).unwrap().unlock().unwrap();
        answer(files.path(REQUEST), requester).await;
        assert!(calls.recv().await.is_none());
        assert_eq!(fs::read_dir(batch.path().join(DIRECTORY)).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn a_request_that_waits_for_the_driver_is_withdrawn_when_its_client_leaves() {
        let (batch, _lock) = running_batch();
        let (requester, mut calls) = Requester::channel();
        let withdrawn = async {
            let mut queued = tokio::select! {
                response = call(batch.path(), &Request::Cancel) => panic!("{response:?}"),
                queued = calls.recv() => queued.unwrap(),
            };
            queued.reply.closed().await;
        };
        tokio::select! {
            () = withdrawn => {}
            never = serve(batch.path(), requester) => match never {},
        }
    }

    #[tokio::test]
    async fn a_client_that_does_not_lock_its_requests_gets_a_response() {
        let (batch, _lock) = running_batch();
        let (requester, mut calls) = Requester::channel();
        let path = batch.path().join(DIRECTORY).join("1.request");
        write(&path, &Request::Cancel).unwrap();
        let driver = async { calls.recv().await.unwrap().reply.send(Ok(())).unwrap() };
        assert!(tokio::join!(answer(path, requester), driver).0.with_extension(RESPONSE).exists());
    }

    #[tokio::test]
    async fn an_unknown_request_is_refused() {
        let (batch, _lock) = running_batch();
        let path = batch.path().join(DIRECTORY).join("1.request");
        write(&path, &"unknown").unwrap();
        answer(path.clone(), Requester::channel().0).await;
        let response: Response = serde_json::from_slice(&fs::read(path.with_extension(RESPONSE)).unwrap()).unwrap();
        assert!(response.unwrap_err().problem.contains("lacks this request"));
        assert!(!path.exists());
    }
}
