//! A web server for one user's browser. It listens on the loopback interface, and its URL contains a secret, so that
//! neither other users of the machine nor other websites can reach it.
//!
//! # Layout
//! - [`listener`] accepts connections. [`http`] reads requests and writes responses.
//! - [`access`] authorizes requests, which then go to the application's [`Routes`].
//! - [`browser`] opens the page.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "internal crate; self-explanatory items are undocumented")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]

mod access;
mod browser;
pub mod http;
mod listener;

use std::io;
use std::net::TcpStream;
use std::sync::Arc;

use access::AccessGate;
use http::{HttpRequest, ResponseHead};
use listener::HttpListener;

/// An application's handler of authorized requests. Each request has its own thread.
pub trait Routes: Send + Sync {
    /// Responds to a request. `route` is the part of its path after the secret, including any query. If the request is
    /// rejected, returns the error response for the caller to send.
    fn handle(&self, route: &str, request: &HttpRequest, stream: &mut TcpStream) -> Result<(), ResponseHead>;
}

/// A server that runs until the process exits.
pub struct WebServer {
    port: u16,
    gate: Arc<AccessGate>,
}

impl WebServer {
    /// Starts a server on an ephemeral port.
    pub fn start(routes: Arc<dyn Routes>) -> io::Result<Self> {
        let listener = HttpListener::bind()?;
        let server = Self { port: listener.port(), gate: Arc::new(AccessGate::new(routes)?) };
        listener.serve(Arc::clone(&server.gate))?;
        Ok(server)
    }

    /// Returns the URL of the application's page.
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}{}", self.port, self.gate.root_path())
    }

    /// Returns the command that forwards the server's port, if this process runs in an ssh session.
    pub fn port_forwarding_command(&self) -> Option<String> {
        std::env::var("SSH_CONNECTION").ok().map(|connection| browser::port_forwarding_command(self.port, &connection))
    }

    /// Opens the page in a browser if a desktop session is available.
    pub fn open_browser(&self) {
        browser::open(&format!("http://127.0.0.1:{}{}", self.port, self.gate.one_time_path()));
    }
}
