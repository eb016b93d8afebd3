//! Routes the explorer's HTTP requests.

use std::io;
use std::net::TcpStream;
use std::sync::Arc;

use kernels::mandelbrot::views::{PresetView, VIEWS};
use serde_json::json;
use titan_web::Routes;
use titan_web::http::{self, HttpRequest, ResponseHead};

use super::export::{ExportRequest, Exporter};
use super::minibrot;
use super::startup::{PaletteChoice, StartupConfig};
use super::status_feed::HostStatusFeed;
use super::tile_service::TileService;
use super::view::{InvalidRequest, ViewRequest};
use super::view_stream::stream_view;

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
    /// The `titan run` arguments that select the explorer's hosts.
    host_args: Vec<String>,
    startup: StartupConfig,
    pub(super) status_feed: HostStatusFeed,
    pub(super) exporter: Exporter,
}

impl Routes for ExplorerApp {
    fn handle(&self, route: &str, request: &HttpRequest, stream: &mut TcpStream) -> Result<(), ResponseHead> {
        // Ignore write errors, which mean that the client has disconnected.
        let _ = match (request.method.as_str(), route) {
            ("GET", "hosts") => self.status_feed.serve(&self.tile_service, stream),
            ("GET" | "HEAD", "places") => request.respond(stream, JSON_OK, presets_json().as_bytes()),
            ("GET" | "HEAD", "startup") => {
                request.respond(stream, JSON_OK, self.startup.response_json.to_string().as_bytes())
            }
            ("GET" | "HEAD", file_name) => match STATIC_FILES.iter().find(|(name, ..)| *name == file_name) {
                Some((_, content_type, content)) => {
                    request.respond(stream, ResponseHead { status: "200 OK", content_type }, content.as_bytes())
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
}

impl ExplorerApp {
    pub(super) fn new(tile_service: Arc<TileService>, host_args: Vec<String>, startup: StartupConfig) -> Self {
        Self { tile_service, host_args, startup, status_feed: HostStatusFeed::default(), exporter: Exporter::default() }
    }

    /// Handles a POST request. Fails if the request is invalid. Otherwise, returns the result of sending the response.
    fn handle_post(&self, route: &str, body: &[u8], stream: &mut TcpStream) -> Result<io::Result<()>, InvalidRequest> {
        let extra_args_for = |palette: &PaletteChoice| [&palette.extra_args[..], &self.host_args].concat();
        if let "save" | "command" = route {
            let request = ExportRequest::parse(body)?;
            let extra_args = extra_args_for(&self.startup.palette(&request.view)?);
            return Ok(match route {
                "save" => self.exporter.export(&extra_args, &request, stream),
                _ => http::send_response(stream, TEXT_OK, request.shell_command(&extra_args).as_bytes()),
            });
        }
        let view = ViewRequest::parse(body)?;
        let palette = self.startup.palette(&view)?;
        Ok(match route {
            "view" => stream_view(&self.tile_service, &view, &palette.colorizer, &extra_args_for(&palette), stream),
            _ => minibrot::find(&view, stream)
                .and_then(|location| http::send_response(stream, JSON_OK, location.to_string().as_bytes())),
        })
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
