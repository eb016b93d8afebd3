//! The web server of `titan report --serve`: the report of a batch, kept current while the batch runs.
//!
//! The server only reads, and only when a page asks. One task owns the [`BatchReader`] and answers the requests in
//! turn. A page polls the *status*, which is cheap, to learn that the batch has changed. It then gets all of its
//! *content* in one response, so that every part shows the same moment. That response has the time that the page must
//! wait before it asks again. The time is proportional to the cost of rendering, so that watching takes a fixed small
//! share of the CPU for any number of tasks.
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

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use titan_config::Error;
use titan_lifecycle::BatchReader;
use titan_report::PageKind;
use titan_web::WebServer;
use tokio::sync::mpsc;

use preview::RenderPreview;
use request::{ContentRequest, PageRequest, PendingRequest, RequestForwarder, Response};

/// A page waits this many times as long as its content took to render.
const WAIT_FACTOR: u32 = 100;
const MAX_WAIT: Duration = Duration::from_secs(60);
/// Minimum interval between two reads of the batch, however many pages are open.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(500);
const MAX_QUEUED_REQUESTS: usize = 32;

/// The server of one batch's live page.
pub struct LiveReport {
    pub server: WebServer,
    requests: mpsc::Receiver<PendingRequest>,
    reader: BatchReader,
    refreshed_at: Instant,
    /// Counts the refreshes that may have changed the content.
    version: u64,
    /// Why the last refresh failed, or a download since then.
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
        Ok(Self { server, requests, reader, refreshed_at: Instant::now(), version: 0, refresh_error: None, preview })
    }

    /// Answers requests until the future is dropped.
    pub async fn serve(&mut self) -> ! {
        while let Some(PendingRequest { request, reply }) = self.requests.recv().await {
            // Sending fails if the page has gone.
            let _ = reply.send(self.respond(request).await);
        }
        std::future::pending().await
    }

    async fn respond(&mut self, request: PageRequest) -> Option<Response> {
        if matches!(request, PageRequest::Status | PageRequest::Page)
            && self.refreshed_at.elapsed() >= MIN_REFRESH_INTERVAL
        {
            self.refresh().await;
        }
        match request {
            PageRequest::Page => {
                self.load_outputs(None).await;
                Some(Response::html(self.reader.report_source().render_page(PageKind::Live)))
            }
            PageRequest::Status => Some(Response::json(&self.status())),
            PageRequest::Content(request) => Some(Response::json(&self.content(&request).await)),
            PageRequest::Image => self.preview.as_ref()?.read_image(&self.reader),
        }
    }

    async fn refresh(&mut self) {
        let fingerprint =
            |reader: &BatchReader| (reader.view.state, reader.is_detached(), reader.history().last_event_ms);
        let previous = fingerprint(&self.reader);
        let had_error = std::mem::replace(&mut self.refresh_error, self.reader.refresh().await.err()).is_some();
        self.refreshed_at = Instant::now();
        // After an error, the content may lack output or tiles.
        if self.reader.is_running() || had_error || fingerprint(&self.reader) != previous {
            self.version += 1;
        }
    }

    /// Loads the output that the failures show, and that of the task with this id.
    async fn load_outputs(&mut self, task_id: Option<&str>) {
        let was_detached = self.reader.is_detached();
        let load = self.reader.load_outputs(|history| {
            let task_outputs = task_id.map(|id| titan_report::task_outputs(history, id)).unwrap_or_default();
            [task_outputs, titan_report::failure_outputs(history)].concat()
        });
        if let Err(error) = load.await {
            self.refresh_error = Some(error);
        }
        self.version += u64::from(was_detached != self.reader.is_detached());
    }

    fn status(&self) -> Value {
        let problem = self.refresh_error.as_ref().map(|error| &error.problem);
        json!({ "version": self.version, "state": self.reader.view.state.as_str(), "problem": problem })
    }

    /// Renders the requested tasks, and the rest of the page unless it already shows the same moment.
    async fn content(&mut self, request: &ContentRequest) -> Value {
        self.load_outputs(request.task_id.as_deref()).await;
        let is_outdated = request.shown_version != Some(self.version);
        let mut image_version = None;
        if is_outdated && let Some(preview) = &mut self.preview {
            if let Err(error) = preview.draw_remote_results(&mut self.reader).await {
                self.refresh_error = Some(error);
            }
            image_version = Some(preview.update(&self.reader));
        }
        let mut content = self.status();
        if let Some(image_version) = image_version {
            content["image"] = image_version.map(|version| format!("image?{version}")).into();
        }
        // Each tile is drawn once however often the page asks, so the preview does not count toward the wait.
        let started_at = Instant::now();
        let source = self.reader.report_source();
        let mut fragments = vec![source.task_list_fragment(&request.query, request.offset)];
        fragments.extend(request.task_id.as_ref().map(|id| source.task_fragment(id)));
        if is_outdated {
            let (overview, timeline) = source.overview_fragments();
            fragments.extend(overview);
            content["timeline"] = timeline;
        }
        content["fragments"] = fragments.into_iter().map(|(id, markup)| (id, markup.into_string())).collect();
        content["wait_ms"] = ((started_at.elapsed() * WAIT_FACTOR).min(MAX_WAIT).as_millis() as u64).into();
        content
    }
}
