//! Renders the frames of a video on a host.

use std::sync::Arc;

use super::keyframe::Keyframe;
use super::schedule::FrameDepth;
use super::video::VideoParams;
use crate::mandelbrot::deep::{PerturbationReference, PreloadedOrbit, ReferenceOrbit};
use crate::mandelbrot::palettes::Palette;
use crate::mandelbrot::render::TileRenderer;
use crate::raster::Size;
use crate::{CancelFlag, Compute, ComputeError, SharedOnceCell};

/// Renders a task's keyframe, a single oversized image, and crops and scales it to produce each of the task's frames.
pub(super) struct VideoRenderer {
    video: VideoParams,
    palette: Arc<Palette>,
    /// The reference orbit for all keyframes, at the precision that the last frame needs.
    orbit: SharedOnceCell<Arc<ReferenceOrbit>>,
    /// The orbit from planning, if this host received it. `orbit` is initialized from it.
    preloaded_orbit: PreloadedOrbit,
}

impl VideoRenderer {
    pub(super) fn new(video: VideoParams) -> Self {
        Self {
            palette: Arc::new(video.palette()),
            video,
            orbit: SharedOnceCell::default(),
            preloaded_orbit: PreloadedOrbit::default(),
        }
    }

    /// Renders an image of the given size at `depth`, and returns its RGB data.
    fn render_rgb(&self, depth: FrameDepth, size: Size, cancel: &CancelFlag) -> Result<Vec<u8>, ComputeError> {
        let params = self.video.image_params(depth, size)?;
        let reference = match &params.deep_location {
            Some(location) => Some(PerturbationReference::from_orbit(
                self.reference_orbit(cancel)?,
                location.max_offset(params.sample_grid_size()),
                params.max_iterations,
            )),
            None => None,
        };
        // The image is a single tile, with index 0. Its RGB data follows a header, which is stripped.
        let rgb_offset = params.tile_layout(0).rgb_offset(0) as usize;
        let mut tile = TileRenderer::with_palette(params, Arc::clone(&self.palette), reference).compute(0, cancel)?;
        tile.drain(..rgb_offset);
        Ok(tile)
    }

    fn reference_orbit(&self, cancel: &CancelFlag) -> Result<Arc<ReferenceOrbit>, ComputeError> {
        let compute_orbit = || self.video.compute_orbit(self.preloaded_orbit.take(), cancel);
        Ok(Arc::clone(&*self.orbit.get_or_try_init(cancel, compute_orbit)?))
    }
}

impl Compute for VideoRenderer {
    fn preload(&self, precomputed: &[u8]) {
        self.preloaded_orbit.set(precomputed);
    }

    fn compute(&self, task: u32, cancel: &CancelFlag) -> Result<Vec<u8>, ComputeError> {
        let video = &self.video;
        let task_count = self.video.task_count();
        if task >= task_count {
            return Err(ComputeError::NoSuchTask { task, task_count });
        }
        let frames = video.frame_range(task);
        let shared_frames = video.frames_sharing_keyframe(frames.start);
        let keyframe_depth = video.schedule.depth_at(shared_frames.start);
        let crop_fraction = |frame| video.schedule.depth_at(frame).relative_width / keyframe_depth.relative_width;
        let size = video.keyframe_size(crop_fraction(shared_frames.end - 1));
        let keyframe = Keyframe::new(size, &self.render_rgb(keyframe_depth, size, cancel)?);
        let mut result = Vec::new();
        for frame in frames {
            if cancel.is_set() {
                return Err(ComputeError::Cancelled);
            }
            let pixels = keyframe.extract_frame(crop_fraction(frame), video.frame_size());
            video
                .append_frame(&pixels, &mut result)
                .map_err(|error| ComputeError::NoResult { reason: error.to_string() })?;
        }
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::super::video::tests::video_params;
    use super::super::{FRAMES_OUTPUT, VIDEO_OUTPUT};
    use super::*;
    use crate::ResultReader;
    use crate::mandelbrot::tile::RGB_BYTES;
    use crate::raster::in_memory_png;

    /// The result of a single task.
    struct InMemoryResult(Vec<u8>);

    impl ResultReader for InMemoryResult {
        fn read_at(&self, _task: u32, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
            buffer.copy_from_slice(&self.0[offset as usize..][..buffer.len()]);
            Ok(())
        }
    }

    /// Renders every frame of a video and returns the stored PNG images.
    fn render_pngs(video: &VideoParams) -> Vec<Vec<u8>> {
        let renderer = VideoRenderer::new(video.clone());
        let render_task = |task| {
            let result = InMemoryResult(renderer.compute(task, &CancelFlag::default()).unwrap());
            let mut offset = 0;
            assert!(result.0.len() as u64 <= video.frame_range(task).len() as u64 * video.max_stored_frame_bytes());
            let pngs = video
                .frame_range(task)
                .map(|_| video.read_frame_png(task, &mut offset, &result).unwrap())
                .collect::<Vec<_>>();
            assert_eq!(offset, result.0.len() as u64);
            pngs
        };
        (0..video.task_count()).flat_map(render_task).collect()
    }

    /// Renders every frame of a video and returns the decoded RGB data.
    fn render_rgb_frames(video: &VideoParams) -> Vec<Vec<u8>> {
        render_pngs(video)
            .iter()
            .map(|png| in_memory_png::read(png, video.pixels_per_frame() * RGB_BYTES).unwrap())
            .collect()
    }

    #[test]
    fn frame_files_do_not_affect_video() {
        let [video_only, with_frame_files] = [&[VIDEO_OUTPUT][..], &[VIDEO_OUTPUT, FRAMES_OUTPUT]].map(|outputs| {
            let video = video_params(&[("size", "32x18"), ("seconds", "2"), ("fps", "9"), ("to", "1e-40")], outputs);
            render_pngs(&video).iter().map(|png| video.png_to_yuv(png).unwrap()).collect::<Vec<_>>()
        });
        assert_eq!(video_only.len(), 18);
        assert!(video_only == with_frame_files);

        // A task index past the end is rejected.
        let video = video_params(&[], &[VIDEO_OUTPUT]);
        let renderer = VideoRenderer::new(video.clone());
        let task_count = video.task_count();
        assert_eq!(
            renderer.compute(task_count, &CancelFlag::default()),
            Err(ComputeError::NoSuchTask { task: task_count, task_count })
        );
    }

    #[test]
    fn splitting_tasks_does_not_affect_frames() {
        let video = video_params(&[("view", "seahorse"), ("size", "32x18"), ("seconds", "5")], &[VIDEO_OUTPUT]);
        let mut split_video = video.clone();
        split_video.split_long_tasks(3.try_into().unwrap());
        assert!(split_video.task_count() > video.task_count());
        assert!(render_pngs(&split_video) == render_pngs(&video));
    }

    #[test]
    fn every_frame_has_contrast() {
        let video = video_params(&[("size", "64x36"), ("seconds", "4"), ("fps", "10")], &[FRAMES_OUTPUT]);
        for (frame_index, frame) in render_rgb_frames(&video).iter().enumerate() {
            let mut greens: Vec<u8> = frame.iter().skip(1).step_by(3).copied().collect();
            greens.sort_unstable();
            let dark_level = greens[greens.len() / 10];
            let bright_level = greens[greens.len() * 9 / 10];
            assert!(bright_level - dark_level > 60, "frame {frame_index}: {dark_level} to {bright_level}");
        }
    }

    #[test]
    fn first_frame_has_no_flat_region() {
        let location = [("center", "-2,0"), ("from", "1e-12"), ("to", "1e-16")];
        let timing = [("size", "160x90"), ("seconds", "1"), ("fps", "2")];
        let frames = render_rgb_frames(&video_params(&[location, timing].concat(), &[FRAMES_OUTPUT]));
        let pixels = frames[0].as_chunks::<3>().0;
        let count_with_corner_color = pixels.iter().filter(|pixel| **pixel == pixels[0]).count();
        assert!(count_with_corner_color * 50 < pixels.len(), "{count_with_corner_color}");
    }

    #[test]
    fn frame_sharpness_is_independent_of_keyframe_sharing() {
        let render_at_fps = |fps| {
            let location_options = [("view", "starfish"), ("from", "1e-7"), ("to", "1e-8"), ("iterations", "20000")];
            let timing_options = [("size", "160x90"), ("speed", "constant"), ("seconds", "1"), ("fps", fps)];
            render_rgb_frames(&video_params(&[location_options, timing_options].concat(), &[FRAMES_OUTPUT]))
        };
        let total_difference =
            |a: &[u8], b: &[u8]| a.iter().zip(b).map(|(a, b)| u64::from(a.abs_diff(*b))).sum::<u64>();
        // The total difference between adjacent pixels, which are 3 bytes apart.
        let roughness = |frame: &[u8]| total_difference(frame, &frame[3..]) as f64;
        // At 7 fps, each frame has its own keyframe. At 49 fps, eight frames share a keyframe, and every eighth frame
        // has the same depth as a frame at 7 fps.
        let with_own_keyframes = render_at_fps("7");
        let with_shared_keyframes = render_at_fps("49");
        for (frame, shared_keyframe_frame) in with_own_keyframes.iter().zip(with_shared_keyframes.iter().step_by(8)) {
            let ratio = roughness(frame) / roughness(shared_keyframe_frame);
            assert!((0.93..1.07).contains(&ratio), "{ratio}");
            assert!(
                (total_difference(frame, shared_keyframe_frame) as f64) < roughness(frame),
                "both frames should show the same view"
            );
        }
    }
}
