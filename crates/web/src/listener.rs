//! Accepts HTTP connections on a loopback port.
//!
//! If too many connections have not sent a request yet, the oldest one is closed. Idle clients therefore cannot lock
//! out the user's browser.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use titan_platform::sync::lock;

use super::access::AccessGate;
use super::http::{self, HttpRequest, ResponseHead};

/// Maximum number of connections that have not sent a request yet. A browser opens only a few, and uses them
/// immediately.
const MAX_PENDING_CONNECTIONS: usize = 32;
/// Maximum number of requests that are handled concurrently.
const MAX_CONCURRENT_REQUESTS: usize = 32;
/// Size of the kernel's accept queue. If the queue overflows, the browser retries only after a second.
const LISTEN_BACKLOG: i32 = 2_048;
/// Delay after `accept` fails. The usual cause is a lack of file descriptors, which closing connections will free.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Read timeout for draining a rejected request.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of bytes to drain from a rejected request.
const MAX_DRAIN_BYTES: u64 = 1 << 20;

/// A listening socket on the loopback interface.
pub(super) struct HttpListener {
    listener: TcpListener,
    port: u16,
}

/// The connections that have not sent a request yet, oldest first.
#[derive(Default)]
struct PendingConnections(Mutex<VecDeque<Arc<TcpStream>>>);

impl PendingConnections {
    /// Adds a connection, and closes the oldest one if the limit is exceeded.
    fn add(&self, stream: &Arc<TcpStream>) {
        let mut connections = lock(&self.0);
        connections.push_back(Arc::clone(stream));
        if connections.len() > MAX_PENDING_CONNECTIONS
            && let Some(oldest) = connections.pop_front()
        {
            let _ = oldest.shutdown(Shutdown::Both);
        }
    }

    fn remove(&self, stream: &Arc<TcpStream>) {
        lock(&self.0).retain(|other| !Arc::ptr_eq(other, stream));
    }
}

impl HttpListener {
    /// Binds to an ephemeral port.
    pub(super) fn bind() -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        rustix::net::listen(&listener, LISTEN_BACKLOG)?;
        Ok(Self { port: listener.local_addr()?.port(), listener })
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    /// Spawns the accept loop, which runs until the process exits and handles each connection on its own thread.
    pub(super) fn serve(self, gate: Arc<AccessGate>) -> io::Result<()> {
        let pending = Arc::new(PendingConnections::default());
        let active_requests = Arc::new(AtomicUsize::new(0));
        let accept_loop = move || {
            loop {
                let Ok((stream, _)) = self.listener.accept() else {
                    thread::sleep(ACCEPT_RETRY_DELAY);
                    continue;
                };
                let stream = Arc::new(stream);
                pending.add(&stream);
                let gate = Arc::clone(&gate);
                let pending = Arc::clone(&pending);
                let active_requests = Arc::clone(&active_requests);
                let handler = move || handle_connection(&stream, &pending, &active_requests, &gate);
                // If the thread cannot be spawned, the connection is closed and the browser retries.
                let _ = thread::Builder::new().name("page".to_owned()).spawn(handler);
            }
        };
        thread::Builder::new().name("listener".to_owned()).spawn(accept_loop).map(drop)
    }
}

/// Reads one request from a connection and responds to it.
fn handle_connection(
    stream: &Arc<TcpStream>,
    pending: &PendingConnections,
    active_requests: &AtomicUsize,
    gate: &AccessGate,
) {
    let request = stream.try_clone().map(|mut reader| http::read_request(&mut reader));
    pending.remove(stream);
    let (Ok(request), Ok(mut writer)) = (request, stream.try_clone()) else { return };
    let has_capacity = active_requests.fetch_add(1, Ordering::Relaxed) < MAX_CONCURRENT_REQUESTS;
    let error_response = match &request {
        Ok(request) if has_capacity => gate.handle_request(request, &mut writer).err(),
        Ok(_) => Some(ResponseHead::error("503 Service Unavailable")),
        Err(error_response) => Some(*error_response),
    };
    if let Some(error_response) = error_response {
        send_error(&mut writer, &request.unwrap_or_default(), error_response);
    }
    active_requests.fetch_sub(1, Ordering::Relaxed);
}

/// Sends an error response and drains the rest of the request. Closing a socket with unread data resets the connection,
/// which could discard the response.
fn send_error(stream: &mut TcpStream, request: &HttpRequest, error_response: ResponseHead) {
    let write_result = request.respond(stream, error_response, error_response.status.as_bytes());
    if write_result
        .and_then(|()| stream.shutdown(Shutdown::Write))
        .and_then(|()| stream.set_read_timeout(Some(DRAIN_TIMEOUT)))
        .is_ok()
    {
        let _ = stream.take(MAX_DRAIN_BYTES).read_to_end(&mut Vec::new());
    }
}
