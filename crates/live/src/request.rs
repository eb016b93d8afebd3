//! Parses the requests of the live page, and passes them to the task that owns the batch's reader.

use std::net::TcpStream;

use serde_json::Value;
use titan_manager::TaskLifecycle;
use titan_store::history::query::{TaskOrder, TaskQuery};
use titan_web::Routes;
use titan_web::http::{self, HttpRequest, ResponseHead};
use tokio::sync::{mpsc, oneshot};

/// The path, content type and content of each static file.
const STATIC_FILES: [(&str, &str, &str); 3] = [
    ("page.css", "text/css; charset=utf-8", titan_report::STYLESHEET),
    ("page.js", "text/javascript; charset=utf-8", titan_report::TIMELINE_SCRIPT),
    ("live.js", "text/javascript; charset=utf-8", include_str!("live.js")),
];

/// A request that needs the batch.
#[derive(Debug)]
pub(super) enum PageRequest {
    /// The whole page.
    Page,
    /// Reads what is new, and returns the batch's state and the version of the content.
    Status,
    Content(ContentRequest),
    Image,
}

/// What a page shows.
#[derive(Debug)]
pub(super) struct ContentRequest {
    /// The version of the content that the page already has.
    pub(super) shown_version: Option<u64>,
    pub(super) query: TaskQuery,
    /// The position of the first listed task among those that match.
    pub(super) offset: usize,
    /// The id of the task whose details are open.
    pub(super) task_id: Option<String>,
}

pub(super) struct Response {
    pub(super) content_type: &'static str,
    pub(super) body: Vec<u8>,
}

pub(super) struct PendingRequest {
    pub(super) request: PageRequest,
    /// Takes `None` if the requested item does not exist.
    pub(super) reply: oneshot::Sender<Option<Response>>,
}

pub(super) struct RequestForwarder(pub(super) mpsc::Sender<PendingRequest>);

impl Response {
    pub(super) fn html(page: String) -> Self {
        Self { content_type: "text/html; charset=utf-8", body: page.into_bytes() }
    }

    pub(super) fn json(value: &Value) -> Self {
        Self { content_type: "application/json", body: value.to_string().into_bytes() }
    }
}

impl PageRequest {
    fn parse(route: &str) -> Option<Self> {
        let (path, query_string) = route.split_once('?').unwrap_or((route, ""));
        let parameter = |name| http::query_parameter(query_string, name).unwrap_or_default();
        Some(match path {
            "" => Self::Page,
            "status" => Self::Status,
            "image" => Self::Image,
            "content" => {
                let query = TaskQuery {
                    states: TaskLifecycle::parse(&parameter("state")).into_iter().collect(),
                    text: parameter("text"),
                    order: TaskOrder::parse(&parameter("order")).unwrap_or_default(),
                    ..TaskQuery::default()
                };
                Self::Content(ContentRequest {
                    shown_version: parameter("version").parse().ok(),
                    query,
                    offset: parameter("offset").parse().unwrap_or(0),
                    task_id: Some(parameter("task")).filter(|id| !id.is_empty()),
                })
            }
            _ => return None,
        })
    }
}

impl Routes for RequestForwarder {
    fn handle(&self, route: &str, request: &HttpRequest, stream: &mut TcpStream) -> Result<(), ResponseHead> {
        if !request.is_read_only() {
            return Err(ResponseHead::error("405 Method Not Allowed"));
        }
        let Response { content_type, body } = match STATIC_FILES.iter().find(|(path, ..)| *path == route) {
            Some((_, content_type, content)) => Response { content_type, body: content.as_bytes().to_vec() },
            None => self.forward(route).ok_or(ResponseHead::error("404 Not Found"))?,
        };
        // A write error means that the client has disconnected.
        let _ = request.respond(stream, ResponseHead { status: "200 OK", content_type }, &body);
        Ok(())
    }
}

impl RequestForwarder {
    fn forward(&self, route: &str) -> Option<Response> {
        let (reply, response) = oneshot::channel();
        self.0.blocking_send(PendingRequest { request: PageRequest::parse(route)?, reply }).ok()?;
        response.blocking_recv().ok()?
    }
}
