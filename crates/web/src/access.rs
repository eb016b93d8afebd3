//! Authorizes requests.
//!
//! A request is accepted only if its path starts with the session secret, its `Host` header names the loopback
//! interface, and it is not cross-origin.

use std::fs::File;
use std::io::{self, Read};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};

use titan_platform::sync::lock;
use titan_proto::files::BlobId;

use super::Routes;
use super::http::{self, HttpRequest, ResponseHead};

const TOKEN_BYTES: usize = 16;
/// The accepted values of the `Host` header, without the port. Any other name may indicate a DNS rebinding attack.
const ALLOWED_HOSTS: [&str; 3] = ["127.0.0.1", "localhost", "[::1]"];

pub(super) struct AccessGate {
    routes: Arc<dyn Routes>,
    /// The session secret: a random token that must be the first segment of a request's path.
    secret: String,
    /// A token for a URL that redirects to the page, or `None` once it has been used. The browser is launched with this
    /// token instead of the secret, because other users can read the browser's command line.
    one_time_token: Mutex<Option<String>>,
}

impl AccessGate {
    pub(super) fn new(routes: Arc<dyn Routes>) -> io::Result<Self> {
        Ok(Self { routes, secret: random_token()?, one_time_token: Mutex::new(Some(random_token()?)) })
    }

    /// Returns the URL path of the page, which contains the secret.
    pub(super) fn root_path(&self) -> String {
        format!("/{}/", self.secret)
    }

    /// Returns a URL path that redirects to the page and is valid for one request.
    pub(super) fn one_time_path(&self) -> String {
        let token = lock(&self.one_time_token);
        format!("/once/{}", token.as_deref().unwrap_or_default())
    }

    /// Handles a request. If the request is rejected, returns the error response for the caller to send.
    pub(super) fn handle_request(&self, request: &HttpRequest, stream: &mut TcpStream) -> Result<(), ResponseHead> {
        let HttpRequest { method, path, host, origin, .. } = request;
        if !ALLOWED_HOSTS.contains(&host.rsplit_once(':').map_or(host.as_str(), |(name, _)| name)) {
            return Err(ResponseHead::error("421 Misdirected Request"));
        }
        let path = path.strip_prefix('/').unwrap_or_default();
        let (first_segment, route) = path.split_once('/').unwrap_or((path, ""));
        if first_segment == "once" && method == "GET" && self.redeem_token(route) {
            self.redirect_to_page(stream);
            return Ok(());
        }
        // Compare hashes, so that the timing of the comparison does not leak the secret.
        if BlobId::of(first_segment) != BlobId::of(&self.secret) {
            return Err(ResponseHead::error("403 Forbidden"));
        }
        let is_same_origin = origin.as_ref().is_some_and(|origin| *origin == format!("http://{host}"));
        // Browsers omit the `Origin` header from same-origin GET and HEAD requests, so only those may lack it.
        if !is_same_origin && (!request.is_read_only() || origin.is_some()) {
            return Err(ResponseHead::error("403 Forbidden"));
        }
        // The page's relative URLs need the final slash.
        if path == first_segment {
            self.redirect_to_page(stream);
            return Ok(());
        }
        self.routes.handle(route, request, stream)
    }

    /// Returns true if `candidate` is the one-time token, and invalidates the token in that case.
    fn redeem_token(&self, candidate: &str) -> bool {
        let mut token = lock(&self.one_time_token);
        token.take_if(|expected| BlobId::of(expected) == BlobId::of(candidate)).is_some()
    }

    fn redirect_to_page(&self, stream: &mut TcpStream) {
        let head = format!(
            "HTTP/1.1 303 See Other\r\nLocation: {}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
            self.root_path()
        );
        let _ = http::write(stream, head.as_bytes());
    }
}

/// Generates a cryptographically random token in hexadecimal.
fn random_token() -> io::Result<String> {
    let mut bytes = [0; TOKEN_BYTES];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}
