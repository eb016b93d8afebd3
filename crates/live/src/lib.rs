//! The web server of `titan report --serve`: the report of a batch, kept current while the batch runs.
//!
//! The server only reads, and only when a page asks. One task owns the [`BatchReader`] and answers the requests in
//! turn. Each response has the time that the page must wait before its next request. That time is proportional to the
//! cost of the response, so that watching takes a fixed small share of the CPU for any number of tasks.
//!
//! # Layout
//! - [`request`] parses requests on the web server's threads, and passes them to the owning task.
//! - [`preview`] assembles the image that a batch renders.
//! - `live.js` polls, and puts the fragments that `titan-report` renders into the page.

#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "internal crate; self-explanatory items are undocumented")]
#![expect(
    rustdoc::private_intra_doc_links,
    reason = "module overviews link to private files, which keeps the links checked"
)]

mod preview;
mod request;

use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use titan_config::Error;
use titan_lifecycle::BatchReader;
use titan_report::{Fragment, PageKind};
use titan_web::WebServer;
use tokio::sync::mpsc;

use preview::RenderPreview;
use request::{PageRequest, PendingRequest, RequestForwarder, Response};

/// A page waits this many times as long as its request took.
const WAIT_FACTOR: u32 = 200;
/// Limits on the wait between two requests for the status. The lower limits bound the time that the browser spends
/// drawing, which exceeds that of the server for a small batch.
const STATUS_WAIT: RangeInclusive<Duration> = Duration::from_secs(3)..=Duration::from_secs(5);
/// Limits on the wait between two requests for anything else.
const DETAIL_WAIT: RangeInclusive<Duration> = Duration::from_secs(6)..=Duration::from_secs(60);
/// Minimum interval between two reads of the batch, however many pages are open.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(500);
const MAX_QUEUED_REQUESTS: usize = 32;

/// The server of one batch's live page.
pub struct LiveReport {
    pub server: WebServer,
    requests: mpsc::Receiver<PendingRequest>,
    reader: BatchReader,
    refreshed_at: Instant,
    /// Why the last refresh failed.
    refresh_error: Option<Error>,
    /// `None` unless the batch renders an image.
    preview: Option<RenderPreview>,
}

impl LiveReport {
    pub fn start(reader: BatchReader) -> Result<Self, Error> {
        let (sender, requests) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let server = WebServer::start(Arc::new(RequestForwarder(sender)))
            .map_err(|error| Error::local(format!("cannot start the web server: {error}")))?;
        let preview = reader.history().batch.as_ref().and_then(RenderPreview::new);
        Ok(Self { server, requests, reader, refreshed_at: Instant::now(), refresh_error: None, preview })
    }

    /// Answers requests until the future is dropped.
    pub async fn serve(&mut self) -> Infallible {
        while let Some(PendingRequest { request, reply }) = self.requests.recv().await {
            // Sending fails if the page has gone.
            let _ = reply.send(self.respond(request).await);
        }
        std::future::pending().await
    }

    async fn respond(&mut self, request: PageRequest) -> Option<Response> {
        let started_at = Instant::now();
        let is_status = matches!(request, PageRequest::Status | PageRequest::Page);
        if is_status && self.refreshed_at.elapsed() >= MIN_REFRESH_INTERVAL {
            self.refresh_error = self.reader.refresh().await.err();
            self.refreshed_at = Instant::now();
        }
        let source = self.reader.report_source();
        let mut update = match request {
            PageRequest::Page => return Some(Response::html(source.render_page(PageKind::Live))),
            PageRequest::Image => return self.preview.as_ref()?.read_image(&self.reader),
            PageRequest::Status => {
                let mut update = to_update(source.status_fragments(self.refresh_error.as_ref()));
                update["state"] = source.view.state.as_str().into();
                update
            }
            PageRequest::Analysis => {
                let (fragments, timeline) = source.analysis_fragments();
                let mut update = to_update(fragments);
                update["timeline"] = timeline;
                update
            }
            PageRequest::Preview => {
                let mut update = to_update([]);
                if let Some(preview) = &mut self.preview {
                    update["image"] = preview.update(&self.reader).map(|version| format!("image?{version}")).into();
                }
                update
            }
            PageRequest::Tasks { query, offset } => to_update([source.task_list_fragment(&query, offset)]),
            PageRequest::Task { id } => to_update([source.task_fragment(&id)]),
        };
        let limits = if is_status { STATUS_WAIT } else { DETAIL_WAIT };
        let wait = (started_at.elapsed() * WAIT_FACTOR).clamp(*limits.start(), *limits.end());
        update["wait_ms"] = (wait.as_millis() as u64).into();
        Some(Response::json(&update))
    }
}

fn to_update(fragments: impl IntoIterator<Item = Fragment>) -> Value {
    let fragments: Value = fragments.into_iter().map(|(id, markup)| (id, markup.into_string())).collect();
    json!({ "fragments": fragments })
}
