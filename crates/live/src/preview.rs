//! The image that a batch renders: a preview that is assembled from the stored tiles, and in the end the output file.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use kernels::raster::Size;
use kernels::{PreviewPatch, ResultSink};
use titan_config::Error;
use titan_engine::image_format::encode_png;
use titan_engine::sinks::preview::preview_sink;
use titan_lifecycle::BatchReader;
use titan_manager::TaskLifecycle;
use titan_proto::id::{AttemptId, JobId, TaskId};
use titan_spec::batch::job::OutputTarget;
use titan_spec::batch::{Batch, RunSpec};
use titan_store::spool::batch_spool;

use super::request::Response;

/// Maximum width and height of the preview, in pixels.
const MAX_SIZE: (u32, u32) = (640, 480);
/// The brightness of the pixels that have not arrived.
const BACKGROUND: u8 = 128;
/// A larger output file is not sent to the browser.
const MAX_FILE_BYTES: u64 = 64 << 20;
/// How much older than its true time a file's timestamp can be.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(2);
/// The file name extensions of the formats that browsers show, with their content types.
const CONTENT_TYPES: [(&str, &str); 4] =
    [("png", "image/png"), ("jpg", "image/jpeg"), ("jpeg", "image/jpeg"), ("webp", "image/webp")];

pub(super) struct RenderPreview {
    /// Turns a task's result into a patch of the preview.
    sink: Box<dyn ResultSink>,
    /// The size and the RGB pixels of the preview. `None` before the first patch.
    canvas: Option<(Size, Vec<u8>)>,
    /// The tasks whose results have been drawn.
    drawn_tasks: HashSet<TaskId>,
    /// The path and content type of the batch's output, if a browser can show it.
    output_file: Option<(PathBuf, &'static str)>,
}

impl RenderPreview {
    /// Returns `None` unless the batch is one run of a kernel.
    pub(super) fn new(batch: &Batch) -> Option<Self> {
        let RunSpec::Kernel(run) = &batch.jobs.first()?.run else { return None };
        let sink = preview_sink(batch)?;
        let output_file = run.outputs.values().find_map(|target| {
            let OutputTarget::File(path) = target else { return None };
            Some((batch.working_dir.join(path), content_type(path)?))
        });
        Some(Self { sink, canvas: None, drawn_tasks: HashSet::new(), output_file })
    }

    /// Draws the tiles that have completed since the last call. Returns text that changes whenever the image does, or
    /// `None` if there is no image.
    pub(super) fn update(&mut self, reader: &BatchReader) -> Option<String> {
        if self.finished_output(reader).is_some() {
            return Some("finished".to_owned());
        }
        for batch_dir in reader.result_dirs() {
            self.draw_new_results(reader, batch_dir);
        }
        self.canvas.as_ref().map(|_| self.drawn_tasks.len().to_string())
    }

    /// Draws the new tiles that are on the hosts of a detached batch, which downscale them.
    pub(super) async fn draw_remote_results(&mut self, reader: &mut BatchReader) -> Result<(), Error> {
        if !reader.is_detached() {
            return Ok(());
        }
        let tasks: Vec<_> = self.new_results(reader).into_iter().map(|(task, attempt)| (task.index, attempt)).collect();
        for (index, patch) in reader.load_previews(&tasks, MAX_SIZE).await? {
            if let Some(patch) = patch {
                self.draw(&patch);
            }
            self.drawn_tasks.insert(TaskId { job: JobId(0), index });
        }
        Ok(())
    }

    /// Returns the completed tasks that have not been drawn, each with its attempt.
    fn new_results(&self, reader: &BatchReader) -> Vec<(TaskId, AttemptId)> {
        let completed_tasks = reader.history().tasks().filter(|task| task.state == TaskLifecycle::Completed);
        let new_tasks = completed_tasks.filter(|task| !self.drawn_tasks.contains(&task.task));
        new_tasks.filter_map(|task| Some((task.task, task.attempt?.id?))).collect()
    }

    fn draw_new_results(&mut self, reader: &BatchReader, batch_dir: &Path) {
        let new_results = self.new_results(reader);
        let spool = batch_spool(batch_dir);
        if new_results.is_empty() || spool.load(new_results.iter().copied()).is_err() {
            return;
        }
        let results = spool.reader(JobId(0));
        for (task, _) in new_results {
            // An error means that the result is not in this directory. A kernel without a preview has no patches.
            if let Ok(patch) = self.sink.preview(task.index, &results, MAX_SIZE) {
                if let Some(patch) = &patch {
                    self.draw(patch);
                }
                self.drawn_tasks.insert(task);
            }
        }
    }

    fn draw(&mut self, PreviewPatch { preview_size: (width, height), offset, size, rgb }: &PreviewPatch) {
        let new_canvas = || (Size::new(*width, *height), vec![BACKGROUND; (3 * width * height) as usize]);
        let (canvas_size, pixels) = self.canvas.get_or_insert_with(new_canvas);
        // A patch from a host may be for another size.
        if *canvas_size != Size::new(*width, *height) {
            return;
        }
        for (y, row) in (offset.1..).zip(rgb.chunks(3 * size.0.max(1) as usize)) {
            pixels[(3 * (y * width + offset.0)) as usize..][..row.len()].copy_from_slice(row);
        }
    }

    /// Returns the output file if the batch has finished, and nothing has replaced the file since.
    fn finished_output(&self, reader: &BatchReader) -> Option<&(PathBuf, &'static str)> {
        let output = self.output_file.as_ref()?;
        if reader.is_detached() || reader.is_running() {
            return None;
        }
        reader.history().outcome()?;
        let metadata = fs::metadata(&output.0).ok().filter(|metadata| metadata.len() <= MAX_FILE_BYTES)?;
        let started_at = UNIX_EPOCH + Duration::from_millis(reader.stored.header.as_ref()?.started_at_ms);
        // The journal's last write follows that of the output, also if the batch was downloaded long after it finished.
        let journal_path = reader.stored.path.join(titan_store::journal::JOURNAL_FILE);
        let recorded_at = fs::metadata(journal_path).and_then(|metadata| metadata.modified()).ok()?;
        (started_at - CLOCK_TOLERANCE..=recorded_at).contains(&metadata.modified().ok()?).then_some(output)
    }

    pub(super) fn read_image(&self, reader: &BatchReader) -> Option<Response> {
        if let Some((path, content_type)) = self.finished_output(reader) {
            return Some(Response { content_type, body: fs::read(path).ok()? });
        }
        let (size, pixels) = self.canvas.as_ref()?;
        Some(Response { content_type: "image/png", body: encode_png(pixels, *size) })
    }
}

fn content_type(path: &Path) -> Option<&'static str> {
    let extension = path.extension()?;
    CONTENT_TYPES.iter().find(|(known, _)| extension.eq_ignore_ascii_case(known)).map(|(_, content_type)| *content_type)
}
