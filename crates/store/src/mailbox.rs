//! Delivers requests from clients to the process that runs a batch (the server), using files in the batch directory.
//! The server forwards each request to its driver, the event loop that runs the manager.
//!
//! Unlike a socket, this also works between machines that share the directory, such as a cluster's login nodes. A
//! client creates `ID.request`. The server creates `ID.response` and then removes the request. Both files are created
//! atomically by a rename.
//!
//! The client locks its request file while it waits. A request that is removed or unlocked counts as withdrawn, so
//! killing the client also withdraws its request.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Serialize;
use titan_fs::{create_private_dir_all, create_private_file, replace_shared_file};
use titan_system::boxed;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::lock;
use crate::request::{BatchRequest, BatchResponse, Refusal, RequestSender};

const MAILBOX_DIR: &str = "requests";
const REQUEST_EXTENSION: &str = "request";
const RESPONSE_EXTENSION: &str = "response";
/// Extension of a request file that is still being written.
const UNSENT_EXTENSION: &str = "new";
/// The file that exists during [`wait_for_cancel`].
const CANCEL_MARKER: &str = "accepts-cancel";
const SERVER_POLL_INTERVAL: Duration = Duration::from_millis(100);
const CLIENT_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// How long a finished batch waits for clients to read their responses. The wait needs a limit, because a killed client
/// never reads its response.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of requests that are handled concurrently. Additional requests wait in the directory.
const MAX_CONCURRENT_REQUESTS: usize = 16;

/// Creates an empty mailbox. Clients of a previous server notice that their requests were removed, and resend them.
pub(super) fn create(batch_dir: &Path) -> io::Result<()> {
    remove(batch_dir);
    create_private_dir_all(&batch_dir.join(MAILBOX_DIR))
}

pub(super) fn remove(batch_dir: &Path) {
    let _ = fs::remove_dir_all(batch_dir.join(MAILBOX_DIR));
}

/// Serves requests until `run` completes and the clients have read their responses.
///
/// Waiting for the clients matters because a request may have stopped the batch, and the mailbox is removed right
/// afterward.
pub async fn serve_during<T>(batch_dir: &Path, request_sender: RequestSender, run: impl Future<Output = T>) -> T {
    let run_and_drain = async {
        let outcome = run.await;
        let is_in_use = || fs::read_dir(batch_dir.join(MAILBOX_DIR)).is_ok_and(|mut files| files.next().is_some());
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while is_in_use() && Instant::now() < deadline {
            sleep(CLIENT_POLL_INTERVAL).await;
        }
        outcome
    };
    tokio::select! {
        outcome = run_and_drain => outcome,
        never = serve(batch_dir, request_sender) => match never {},
    }
}

/// Passes requests to the driver until the future is dropped.
pub(crate) async fn serve(batch_dir: &Path, request_sender: RequestSender) -> ! {
    let mut handlers = JoinSet::new();
    let mut in_progress = BTreeSet::new();
    let mut fast_poll_until = Instant::now();
    loop {
        // Poll faster right after a request, because a client often pings the server and then sends its actual request.
        let interval = if Instant::now() < fast_poll_until { CLIENT_POLL_INTERVAL } else { SERVER_POLL_INTERVAL };
        tokio::select! {
            Some(Ok(path)) = handlers.join_next() => {
                in_progress.remove(&path);
                fast_poll_until = Instant::now() + SERVER_POLL_INTERVAL;
            }
            () = sleep(interval) => {
                for path in pending_requests(batch_dir) {
                    if in_progress.len() < MAX_CONCURRENT_REQUESTS && in_progress.insert(path.clone()) {
                        handlers.spawn(boxed(handle_request(path, request_sender.clone())));
                    }
                }
            }
        }
    }
}

/// Waits until a client asks to cancel a batch that is being detached, and has no manager to serve the request.
///
/// The request gets no response. The caller must release the batch, which the client then cancels like an interrupted
/// one.
pub async fn wait_for_cancel_during_handover(batch_dir: &Path) {
    while !(has_cancel_request(batch_dir) && lock::is_held_for_handover(batch_dir)) {
        sleep(SERVER_POLL_INTERVAL).await;
    }
}

/// Waits until a client asks to cancel a batch whose manager has not started. The request stays in the mailbox.
pub async fn wait_for_cancel(batch_dir: &Path) {
    // Without the marker, clients wait for the manager.
    let _marker = CancelMarker::create(batch_dir);
    while !has_cancel_request(batch_dir) {
        sleep(SERVER_POLL_INTERVAL).await;
    }
}

/// Returns `true` if the batch's process acts on a cancel request, although it has no manager to answer a ping.
pub fn is_waiting_for_cancel(batch_dir: &Path) -> bool {
    lock::is_held_for_handover(batch_dir) || batch_dir.join(MAILBOX_DIR).join(CANCEL_MARKER).exists()
}

/// Removes the [`CANCEL_MARKER`] on drop.
struct CancelMarker(PathBuf);

impl CancelMarker {
    fn create(batch_dir: &Path) -> io::Result<Self> {
        let path = batch_dir.join(MAILBOX_DIR).join(CANCEL_MARKER);
        create_private_file(&path).map(|_| Self(path))
    }
}

impl Drop for CancelMarker {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

fn has_cancel_request(batch_dir: &Path) -> bool {
    let is_cancel = |path: &PathBuf| crate::read_json(path) == Some(BatchRequest::Cancel) && !is_withdrawn(path);
    pending_requests(batch_dir).iter().any(is_cancel)
}

fn pending_requests(batch_dir: &Path) -> BTreeSet<PathBuf> {
    let paths = fs::read_dir(batch_dir.join(MAILBOX_DIR)).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == REQUEST_EXTENSION)).collect()
}

/// Handles the request in the file at `path`, and removes that file. Returns `path`, to identify the finished request.
async fn handle_request(path: PathBuf, request_sender: RequestSender) -> PathBuf {
    let response = match fs::read(&path).map(|bytes| serde_json::from_slice(&bytes)) {
        Ok(Ok(request)) => tokio::select! {
            biased;
            () = async { while !is_withdrawn(&path) { sleep(CLIENT_POLL_INTERVAL).await } } => None,
            response = request_sender.call(request) => response,
        },
        Ok(Err(_)) => Some(Err(Refusal::new("the batch is run by a version of Titan that lacks this request"))),
        Err(_) => None,
    };
    // A client that gets no response resends its request.
    if let Some(response) = response {
        let _ = write_json(&path.with_extension(RESPONSE_EXTENSION), &response);
    }
    if is_withdrawn(&path) {
        let _ = fs::remove_file(path.with_extension(RESPONSE_EXTENSION));
    }
    let _ = fs::remove_file(&path);
    path
}

fn is_withdrawn(request_path: &Path) -> bool {
    match File::open(request_path) {
        Ok(file) => file.try_lock_shared().is_ok(),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Sends a request and waits for the response. Returns `None` if the process stopped running the batch first.
pub async fn call(batch_dir: &Path, request: &BatchRequest) -> io::Result<Option<BatchResponse>> {
    let files = RequestFiles::new(batch_dir);
    let _lock = match files.send(request) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result?,
    };
    loop {
        sleep(CLIENT_POLL_INTERVAL).await;
        // Check this before reading the response, so that a response written just before the server exits is not
        // missed.
        let is_pending = files.path(REQUEST_EXTENSION).exists() && lock::batch_holder(batch_dir).is_some();
        match fs::read(files.path(RESPONSE_EXTENSION)) {
            Ok(bytes) => return Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(_) if is_pending => {}
            Err(_) => return Ok(None),
        }
    }
}

fn write_json(path: &Path, message: &impl Serialize) -> io::Result<()> {
    replace_shared_file(path, &serde_json::to_vec(message)?)
}

/// The files of one request, identified by their common path without an extension. They are removed on drop.
struct RequestFiles(PathBuf);

impl RequestFiles {
    fn new(batch_dir: &Path) -> Self {
        let id = RandomState::new().hash_one(std::process::id());
        Self(batch_dir.join(MAILBOX_DIR).join(format!("{id:016x}")))
    }

    /// Writes the request and returns its locked file. Closing the file withdraws the request.
    fn send(&self, request: &BatchRequest) -> io::Result<File> {
        let mut file = create_private_file(&self.path(UNSENT_EXTENSION))?;
        file.write_all(&serde_json::to_vec(request)?)?;
        // On NFS, locking also flushes the content, as closing would.
        file.try_lock()?;
        fs_err::rename(self.path(UNSENT_EXTENSION), self.path(REQUEST_EXTENSION))?;
        Ok(file)
    }

    fn path(&self, extension: &str) -> PathBuf {
        self.0.with_extension(extension)
    }
}

impl Drop for RequestFiles {
    fn drop(&mut self) {
        for extension in [UNSENT_EXTENSION, REQUEST_EXTENSION, RESPONSE_EXTENSION] {
            let _ = fs::remove_file(self.path(extension));
        }
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn running_batch() -> (TempDir, lock::ExclusiveLock) {
        let batch_dir = tempfile::tempdir().unwrap();
        let lock = lock::lock_batch(batch_dir.path()).unwrap().unwrap();
        create(batch_dir.path()).unwrap();
        (batch_dir, lock)
    }

    /// Sends a request to a fake driver that replies with `response`, or stops without replying if it is `None`.
    async fn call_driver(batch_dir: &Path, response: Option<BatchResponse>) -> Option<BatchResponse> {
        let (sender, mut receiver) = RequestSender::channel();
        let driver = async {
            let envelope = receiver.recv().await.unwrap();
            assert_eq!(envelope.request, BatchRequest::Cancel);
            if let Some(response) = response {
                envelope.reply.send(response).unwrap();
            }
        };
        tokio::select! {
            (response, ()) = async { tokio::join!(call(batch_dir, &BatchRequest::Cancel), driver) } => response.unwrap(),
            never = serve(batch_dir, sender) => match never {},
        }
    }

    #[tokio::test]
    async fn client_receives_response_and_leaves_no_files() {
        let (batch_dir, _lock) = running_batch();
        for response in [Some(Ok(())), Some(Err(Refusal::new("no").with_hint("later"))), None] {
            assert_eq!(call_driver(batch_dir.path(), response.clone()).await, response);
            assert_eq!(fs::read_dir(batch_dir.path().join(MAILBOX_DIR)).unwrap().count(), 0);
        }
    }

    #[tokio::test]
    async fn response_is_delivered_when_request_stops_batch() {
        let (batch_dir, _lock) = running_batch();
        let (sender, mut receiver) = RequestSender::channel();
        let server = async {
            serve_during(batch_dir.path(), sender, async {
                receiver.recv().await.unwrap().reply.send(Ok(())).unwrap();
            })
            .await;
            remove(batch_dir.path());
        };
        assert_eq!(tokio::join!(call(batch_dir.path(), &BatchRequest::Cancel), server).0.unwrap(), Some(Ok(())));
    }

    #[tokio::test]
    async fn call_returns_none_if_batch_is_not_running() {
        let (batch_dir, lock) = running_batch();
        drop(lock);
        assert_eq!(call(batch_dir.path(), &BatchRequest::Cancel).await.unwrap(), None);
        assert!(pending_requests(batch_dir.path()).is_empty());
        remove(batch_dir.path());
        assert_eq!(call(batch_dir.path(), &BatchRequest::Cancel).await.unwrap(), None);
    }

    #[tokio::test]
    async fn new_server_drops_pending_requests() {
        let (batch_dir, _lock) = running_batch();
        let restart = async {
            assert_eq!(pending_requests(batch_dir.path()).len(), 1);
            create(batch_dir.path()).unwrap();
        };
        assert_eq!(tokio::join!(biased; call(batch_dir.path(), &BatchRequest::Cancel), restart).0.unwrap(), None);
    }

    #[tokio::test]
    async fn request_of_killed_client_never_reaches_driver() {
        let (batch_dir, _lock) = running_batch();
        let (sender, mut receiver) = RequestSender::channel();
        let files = RequestFiles::new(batch_dir.path());
        files.send(&BatchRequest::Cancel).unwrap().unlock().unwrap();
        handle_request(files.path(REQUEST_EXTENSION), sender).await;
        assert!(receiver.recv().await.is_none());
        assert_eq!(fs::read_dir(batch_dir.path().join(MAILBOX_DIR)).unwrap().count(), 0);
    }

    #[tokio::test]
    async fn queued_request_is_withdrawn_when_client_exits() {
        let (batch_dir, _lock) = running_batch();
        let (sender, mut receiver) = RequestSender::channel();
        let wait_for_withdrawal = async {
            let mut envelope = tokio::select! {
                response = call(batch_dir.path(), &BatchRequest::Cancel) => panic!("{response:?}"),
                envelope = receiver.recv() => envelope.unwrap(),
            };
            envelope.reply.closed().await;
        };
        tokio::select! {
            () = wait_for_withdrawal => {}
            never = serve(batch_dir.path(), sender) => match never {},
        }
    }

    #[tokio::test]
    async fn unknown_request_is_rejected() {
        let (batch_dir, _lock) = running_batch();
        let path = batch_dir.path().join(MAILBOX_DIR).join("1.request");
        write_json(&path, &"unknown").unwrap();
        let request_file = File::open(&path).unwrap();
        request_file.lock().unwrap();
        handle_request(path.clone(), RequestSender::channel().0).await;
        let response: BatchResponse =
            serde_json::from_slice(&fs::read(path.with_extension(RESPONSE_EXTENSION)).unwrap()).unwrap();
        assert!(response.unwrap_err().message.contains("lacks this request"));
        assert!(!path.exists());
    }
}
