//! Authorizes and routes HTTP requests.
//!
//! A request is accepted only if its path starts with the session secret, its `Host` header names the loopback
//! interface, and it is not cross-origin.

use std::fs::File;
use std::io::{self, Read};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};

use kernels::mandelbrot::views::{PresetView, VIEWS};
use serde_json::json;
use sha2::{Digest, Sha256};
use titan_platform::sync::lock;

use super::export::{ExportRequest, Exporter};
use super::http::{self, HttpRequest, ResponseHead};
use super::minibrot;
use super::startup::{PaletteChoice, StartupConfig};
use super::status_feed::HostStatusFeed;
use super::tile_service::TileService;
use super::view::{InvalidRequest, ViewRequest};
use super::view_stream::stream_view;

const TOKEN_BYTES: usize = 16;
/// The accepted values of the `Host` header, without the port. Any other name may indicate a DNS rebinding attack.
const ALLOWED_HOSTS: [&str; 3] = ["127.0.0.1", "localhost", "[::1]"];

/// The path, content type and content of each static file.
const STATIC_FILES: [(&str, &str, &str); 8] = [
    ("", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("explore.css", "text/css; charset=utf-8", include_str!("page/explore.css")),
    ("explore.js", "text/javascript; charset=utf-8", include_str!("page/explore.js")),
    ("camera.js", "text/javascript; charset=utf-8", include_str!("page/camera.js")),
    ("hosts.js", "text/javascript; charset=utf-8", include_str!("page/hosts.js")),
    ("layers.js", "text/javascript; charset=utf-8", include_str!("page/layers.js")),
    ("save.js", "text/javascript; charset=utf-8", include_str!("page/save.js")),
    ("number.js", "text/javascript; charset=utf-8", include_str!("page/number.js")),
];

/// The state that all request handlers share.
pub(super) struct ExplorerApp {
    tile_service: Arc<TileService>,
    /// The session secret: a random token that must be the first segment of a request's path.
    secret: String,
    /// A token for a URL that redirects to the page, or `None` once it has been used. The browser is launched with this
    /// token instead of the secret, because other users can read the browser's command line.
    one_time_token: Mutex<Option<String>>,
    /// The `titan run` arguments that select the explorer's hosts.
    host_args: Vec<String>,
    startup: StartupConfig,
    pub(super) status_feed: HostStatusFeed,
    pub(super) exporter: Exporter,
}

impl ExplorerApp {
    pub(super) fn new(
        tile_service: Arc<TileService>,
        host_args: Vec<String>,
        startup: StartupConfig,
    ) -> io::Result<Self> {
        let secret = random_token()?;
        let one_time_token = Mutex::new(Some(random_token()?));
        Ok(Self {
            tile_service,
            secret,
            one_time_token,
            host_args,
            startup,
            status_feed: HostStatusFeed::default(),
            exporter: Exporter::default(),
        })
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
        let (first_segment, route) = path.strip_prefix('/').and_then(|path| path.split_once('/')).unwrap_or_default();
        if first_segment == "once" && method == "GET" && self.redeem_token(route) {
            self.redirect_to_page(stream);
            return Ok(());
        }
        // Compare hashes, so that the timing of the comparison does not leak the secret.
        if Sha256::digest(first_segment) != Sha256::digest(&self.secret) {
            return Err(ResponseHead::error("403 Forbidden"));
        }
        let is_same_origin = origin.as_ref().is_some_and(|origin| *origin == format!("http://{host}"));
        // Browsers omit the `Origin` header from same-origin GET requests, so only those may lack it.
        if !is_same_origin && (method != "GET" || origin.is_some()) {
            return Err(ResponseHead::error("403 Forbidden"));
        }
        // Ignore write errors, which mean that the client has disconnected.
        let _ = match (method.as_str(), route) {
            ("GET", "hosts") => self.status_feed.serve(&self.tile_service, stream),
            ("GET", "places") => http::send_response(stream, JSON_OK, presets_json().as_bytes()),
            ("GET", "startup") => {
                http::send_response(stream, JSON_OK, self.startup.response_json.to_string().as_bytes())
            }
            ("GET", file_name) => match STATIC_FILES.iter().find(|(name, ..)| *name == file_name) {
                Some((_, content_type, content)) => {
                    http::send_response(stream, ResponseHead { status: "200 OK", content_type }, content.as_bytes())
                }
                None => return Err(ResponseHead::error("404 Not Found")),
            },
            ("POST", "view" | "minibrot" | "save" | "command") => {
                self.handle_post(route, &request.body, stream).unwrap_or_else(|error| {
                    http::send_response(stream, ResponseHead::error("400 Bad Request"), error.to_string().as_bytes())
                })
            }
            _ => return Err(ResponseHead::error("405 Method Not Allowed")),
        };
        Ok(())
    }

    /// Handles a POST request. Fails if the request is invalid. Otherwise, returns the result of sending the response.
    fn handle_post(&self, route: &str, body: &[u8], stream: &mut TcpStream) -> Result<io::Result<()>, InvalidRequest> {
        let extra_args_for = |palette: &PaletteChoice| [&palette.extra_args[..], &self.host_args].concat();
        if let "save" | "command" = route {
            let request = ExportRequest::parse(body)?;
            let extra_args = extra_args_for(self.startup.palette(&request.view.palette)?);
            return Ok(match route {
                "save" => self.exporter.export(&extra_args, &request, stream),
                _ => http::send_response(stream, TEXT_OK, request.shell_command(&extra_args).as_bytes()),
            });
        }
        let view = ViewRequest::parse(body)?;
        let palette = self.startup.palette(&view.palette)?;
        Ok(match route {
            "view" => stream_view(&self.tile_service, &view, &palette.colorizer, &extra_args_for(palette), stream),
            _ => minibrot::find(&view, stream)
                .and_then(|location| http::send_response(stream, JSON_OK, location.to_string().as_bytes())),
        })
    }

    /// Returns true if `candidate` is the one-time token, and invalidates the token in that case.
    fn redeem_token(&self, candidate: &str) -> bool {
        let mut token = lock(&self.one_time_token);
        token.take_if(|expected| Sha256::digest(expected) == Sha256::digest(candidate)).is_some()
    }

    fn redirect_to_page(&self, stream: &mut TcpStream) {
        let head = format!(
            "HTTP/1.1 303 See Other\r\nLocation: {}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
            self.root_path()
        );
        let _ = http::write(stream, head.as_bytes());
    }
}

const JSON_OK: ResponseHead = ResponseHead { status: "200 OK", content_type: "application/json" };
const TEXT_OK: ResponseHead = ResponseHead { status: "200 OK", content_type: "text/plain; charset=utf-8" };

/// Returns the built-in named locations in the Mandelbrot set as a JSON array.
fn presets_json() -> String {
    let to_json = |view: &PresetView| {
        let PresetView { name, center, width, max_iterations, .. } = view;
        json!({ "name": name, "center": center, "width": width, "iterations": max_iterations })
    };
    serde_json::Value::Array(VIEWS.iter().map(to_json).collect()).to_string()
}

/// Generates a cryptographically random token in hexadecimal.
fn random_token() -> io::Result<String> {
    let mut bytes = [0; TOKEN_BYTES];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(bytes.iter().map(|byte| format!("{byte:02x}")).collect())
}
