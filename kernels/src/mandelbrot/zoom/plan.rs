//! Describes a video's tasks, memory needs and outputs to the scheduler.

use std::io;
use std::sync::Arc;

use super::options::{FRAMES_OUTPUT, RAMP_OPTION, VIDEO_OUTPUT};
use super::sink::VideoSink;
use super::video::VideoParams;
use crate::mandelbrot::deep::ReferenceOrbit;
use crate::mandelbrot::tile::RGB_BYTES;
use crate::{FrameRate, KernelPlan, OutputFactory, ResultSink};

/// Memory per pixel of a keyframe, the image from which a task's frames are cropped: the rendered sRGB bytes plus three
/// 16-bit linear channels.
const KEYFRAME_PIXEL_BYTES: u64 = RGB_BYTES + 6;
/// Memory that a task needs in addition to its images.
const TASK_OVERHEAD_BYTES: u64 = 2 << 20;

/// The result of planning a video.
pub(super) struct VideoPlan {
    pub(super) video: VideoParams,
    /// Messages for the user about values that planning chose or options that it ignored.
    pub(super) notices: Vec<String>,
    /// The reference orbit, if planning computed one. Local agents reuse it.
    pub(super) orbit: Option<Arc<ReferenceOrbit>>,
}

impl KernelPlan for VideoPlan {
    fn params(&self) -> Vec<u8> {
        self.video.encode()
    }

    fn task_count(&self) -> u32 {
        self.video.task_count()
    }

    fn describe_task(&self, task: u32) -> String {
        let frames = self.video.frame_range(task);
        let half_octave = self.video.schedule.depth_at(frames.start).half_octave;
        format!("{task}\tframes {} to {}\tzoom 2^{}", frames.start + 1, frames.end, f64::from(half_octave) / 2.0)
    }

    fn result_bytes(&self, task: u32) -> u64 {
        self.video.frame_range(task).len() as u64 * self.video.max_stored_frame_bytes()
    }

    fn task_memory_bytes(&self) -> u64 {
        let orbit_bytes = self.video.last_frame.orbit_bytes();
        // The smaller the crop fraction, the larger the keyframe, so 0 gives the maximum size.
        let keyframe_bytes = self.video.keyframe_size(0.0).area() * KEYFRAME_PIXEL_BYTES;
        let max_result_bytes = (0..self.task_count()).map(|task| self.result_bytes(task)).max().unwrap_or_default();
        max_result_bytes
            + keyframe_bytes
            + self.video.pixels_per_frame() * RGB_BYTES
            + orbit_bytes
            + TASK_OVERHEAD_BYTES
    }

    fn smaller_tasks_hint(&self) -> &'static str {
        "use a smaller --size"
    }

    fn smaller_batch_hint(&self) -> &'static str {
        "use a smaller --size or fewer --seconds"
    }

    fn output_bytes(&self) -> Vec<(&'static str, u64)> {
        let frame_count = u64::from(self.video.schedule.frame_count);
        // Assume that the encoder compresses the raw YUV data by a factor of at least 10.
        let video_output = (VIDEO_OUTPUT, frame_count * self.video.yuv_frame_bytes() / 10);
        let frames_output = (FRAMES_OUTPUT, frame_count * self.video.max_stored_frame_bytes());
        [(self.video.outputs.has_video, video_output), (self.video.outputs.has_frame_files, frames_output)]
            .into_iter()
            .filter_map(|(is_requested, output)| is_requested.then_some(output))
            .collect()
    }

    fn frame_rate(&self) -> Option<FrameRate> {
        Some(self.video.fps)
    }

    fn frame_count(&self) -> Option<u32> {
        Some(self.video.schedule.frame_count)
    }

    fn precomputed_data(&self) -> Option<Vec<u8>> {
        self.orbit.as_ref()?.encode()
    }

    fn notices(&self) -> Vec<String> {
        self.notices.clone()
    }

    fn resolved_options(&self) -> Vec<(&'static str, String)> {
        let ramp_option = self.video.ramp().map(|ramp| (RAMP_OPTION, ramp.to_string()));
        [("iterations", self.video.last_frame.max_iterations.to_string())].into_iter().chain(ramp_option).collect()
    }

    fn create_sink(&self, outputs: Box<dyn OutputFactory>) -> io::Result<Box<dyn ResultSink>> {
        Ok(Box::new(VideoSink::new(self.video.clone(), outputs)?))
    }
}
