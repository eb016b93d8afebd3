//! The parameters of a zoom video, and the format of the frames in a task's result.
//!
//! Each task renders one oversized image, its *keyframe*, and crops and scales it to produce several consecutive
//! frames. Zoom depth is measured in *octaves*: each octave halves the width of the view in the complex plane.

use std::io;
use std::num::NonZeroU32;
use std::ops::Range;
use std::sync::Arc;

use super::keyframe::{YuvMatrix, rgb_to_yuv420};
use super::schedule::{FrameDepth, MAX_FRAMES, ZoomSchedule};
use crate::decode::ParamsError;
use crate::mandelbrot::deep::{Decimal, DeepLocation, ReferenceOrbit, ScaledComplex};
use crate::mandelbrot::palettes::Palette;
use crate::mandelbrot::params::ImageParams;
use crate::mandelbrot::ramp::PaletteRamp;
use crate::mandelbrot::tile::RGB_BYTES;
use crate::mandelbrot::tiling::{Tiling, split_point};
use crate::raster::{Size, in_memory_png};
use crate::{CancelFlag, ComputeError, FrameRate, ResultReader};

/// The magic prefix of the encoded parameters, for each [`FrameFormat`].
const MAGIC_V2: &str = "ZOM2";
const MAGIC_V3: &str = "ZOM3";
/// Precedes the magic prefix if long tasks are split. The target number of frames and a space follow it.
const SPLIT_PREFIX: &str = "SPLIT";
/// Splitting a task is worth another keyframe only if the task takes more than this fraction of a slot's time.
const TASKS_PER_SLOT: u32 = 4;
/// Maximum total size of a task's frames as uncompressed YUV. A task has at least one frame, even if that frame is
/// larger.
const MAX_TASK_YUV_BYTES: u64 = 64 << 20;
/// Size of the length prefix of each frame in a task's result.
const LENGTH_PREFIX_BYTES: usize = 4;
/// Minimum ratio of keyframe resolution to frame resolution, along each axis.
///
/// At a ratio of 1, a frame that shares its keyframe with no other frame would not be downscaled, and would look
/// grainier than the others.
const KEYFRAME_OVERSAMPLING: f64 = 1.125;

/// The center of all frames and the width of the first frame, as decimal strings in full precision.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ZoomTarget {
    pub(super) initial_width: String,
    pub(super) center: String,
}

impl ZoomTarget {
    /// Returns the location of an image that has `columns` pixels per row and spans `scale` times the initial width.
    fn location(&self, columns: u32, scale: ScaledComplex) -> Result<DeepLocation, ParamsError> {
        let (re, im) = self.center.split_once(',').ok_or(ParamsError::MalformedCenter)?;
        let [re, im, initial_width] =
            [re, im, &self.initial_width].map(|text| Decimal::parse(text.trim()).ok_or(ParamsError::NotANumber));
        DeepLocation::with_scaled_width([&re?, &im?], &initial_width?, columns, scale)
            .ok_or(ParamsError::FrameTooNarrow)
    }

    /// Returns the location of the last frame, which is `octaves` deeper than the first.
    pub(super) fn final_location(&self, size: Size, octaves: f64) -> Result<DeepLocation, ParamsError> {
        self.location(size.width, ScaledComplex::new(libm::exp2(-octaves.fract()), 0.0, -(octaves as i32)))
    }
}

/// How frames are colored and stored in task results.
///
/// A video keeps the format that it was started with, so that frames rendered before and after an upgrade match.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum FrameFormat {
    /// Colors follow the square root of the iteration count. Frames are stored uncompressed, and YUV uses BT.709.
    V2,
    /// Colors follow the [`PaletteRamp`]. Each frame is stored as a little-endian `u32` length followed by a PNG image.
    V3(PaletteRamp, YuvMatrix),
}

/// The requested outputs: a video file, one PNG file per frame, or both.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct VideoOutputs {
    pub(super) has_video: bool,
    pub(super) has_frame_files: bool,
}

/// The parameters that a host needs to render any frame of a video.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct VideoParams {
    pub(super) last_frame: ImageParams,
    pub(super) schedule: ZoomSchedule,
    format: FrameFormat,
    pub(super) fps: FrameRate,
    target: ZoomTarget,
    pub(super) outputs: VideoOutputs,
    /// The frame range of each task.
    task_frames: Vec<Range<u32>>,
    /// The frames that share each keyframe.
    keyframe_frames: Vec<Range<u32>>,
    /// The argument of [`VideoParams::split_long_tasks`], if that has split a task.
    target_task_frames: Option<NonZeroU32>,
}

impl VideoParams {
    pub(super) fn new(
        last_frame: ImageParams,
        schedule: ZoomSchedule,
        format: FrameFormat,
        fps: FrameRate,
        target: ZoomTarget,
        outputs: VideoOutputs,
    ) -> Self {
        // A frame's pixels depend on its keyframe, so the keyframes must not depend on the requested outputs.
        let yuv_frame_bytes = last_frame.tiling.size.area() * 3 / 2;
        let keyframe_frames =
            schedule.split_into_tasks((MAX_TASK_YUV_BYTES / yuv_frame_bytes.max(1)).clamp(1, 1 << 16) as u32);
        let task_frames = keyframe_frames.clone();
        Self {
            last_frame,
            schedule,
            format,
            fps,
            target,
            outputs,
            task_frames,
            keyframe_frames,
            target_task_frames: None,
        }
    }

    /// Returns the number of frames per task with which `slots` finish at about the same time. It is at least that of a
    /// typical keyframe, because each part of a split task renders the keyframe again.
    pub(super) fn balanced_task_frames(&self, slots: u32) -> NonZeroU32 {
        let mut frame_counts: Vec<u32> = self.keyframe_frames.iter().map(|frames| frames.len() as u32).collect();
        frame_counts.sort_unstable();
        let median = frame_counts[frame_counts.len() / 2];
        let share = self.schedule.frame_count / TASKS_PER_SLOT / slots.max(1);
        NonZeroU32::new(median.max(share)).expect("a keyframe has at least one frame")
    }

    /// Splits the frames of each keyframe into tasks of about `target_frames`. The pixels do not change.
    ///
    /// An eased zoom is slowest at its ends, where the tasks have the most frames. No frame can be written before the
    /// first task has finished, and the last task runs alone.
    pub(super) fn split_long_tasks(&mut self, target_frames: NonZeroU32) {
        self.task_frames.clear();
        for frames in &self.keyframe_frames {
            let frame_count = frames.len() as u32;
            let part_count = ((frame_count + target_frames.get() / 2) / target_frames).max(1);
            let part_start = |part| frames.start + split_point(part, frame_count, part_count);
            self.task_frames.extend((0..part_count).map(|part| part_start(part)..part_start(part + 1)));
        }
        self.target_task_frames = (self.task_frames != self.keyframe_frames).then_some(target_frames);
    }

    /// Returns all frames that are cropped from the same keyframe as `frame`.
    pub(super) fn frames_sharing_keyframe(&self, frame: u32) -> Range<u32> {
        self.keyframe_frames[self.keyframe_frames.partition_point(|frames| frames.end <= frame)].clone()
    }

    /// Converts a frame to the video's YUV planes.
    pub(super) fn frame_to_yuv(&self, frame: &[[u8; 3]]) -> Vec<u8> {
        rgb_to_yuv420(
            frame,
            self.frame_size(),
            if let FrameFormat::V3(_, matrix) = self.format { matrix } else { YuvMatrix::Bt709 },
        )
    }

    pub(super) fn frame_size(&self) -> Size {
        self.last_frame.tiling.size
    }

    pub(super) fn task_count(&self) -> u32 {
        self.task_frames.len() as u32
    }

    pub(super) fn frame_range(&self, task: u32) -> Range<u32> {
        self.task_frames[task as usize].clone()
    }

    pub(super) fn pixels_per_frame(&self) -> u64 {
        self.frame_size().area()
    }

    /// Returns the size of a frame in YUV 4:2:0.
    pub(super) fn yuv_frame_bytes(&self) -> u64 {
        self.pixels_per_frame() * 3 / 2
    }

    /// Returns an upper bound on the size of a frame in a task's result.
    pub(super) fn max_stored_frame_bytes(&self) -> u64 {
        let columns = u64::from(self.frame_size().width);
        let rows = u64::from(self.frame_size().height);
        let (png_rows, row_bytes) =
            if self.outputs.has_frame_files { (rows, columns * RGB_BYTES) } else { (rows * 3 / 2, columns) };
        LENGTH_PREFIX_BYTES as u64 + in_memory_png::max_file_bytes(png_rows, row_bytes)
    }

    /// Returns the dimensions of the image that stores a frame. The image is RGB if frame files were requested.
    /// Otherwise, it is a grayscale image that holds the YUV planes.
    fn stored_image_size(&self) -> Size {
        let Size { width: columns, height: rows } = self.frame_size();
        Size::new(columns, if self.outputs.has_frame_files { rows } else { rows * 3 / 2 })
    }

    /// Appends a frame to a task's result.
    pub(super) fn append_frame(&self, frame: &[[u8; 3]], result: &mut Vec<u8>) -> io::Result<()> {
        let pixels = if self.outputs.has_frame_files { frame.as_flattened() } else { &self.frame_to_yuv(frame) };
        if self.format == FrameFormat::V2 {
            result.extend(pixels);
            return Ok(());
        }
        let prefix_offset = result.len();
        result.extend([0; LENGTH_PREFIX_BYTES]);
        in_memory_png::write(&mut *result, self.stored_image_size(), pixels)?;
        let length = (result.len() - prefix_offset - LENGTH_PREFIX_BYTES) as u32;
        result[prefix_offset..][..LENGTH_PREFIX_BYTES].copy_from_slice(&length.to_le_bytes());
        Ok(())
    }

    /// Reads the frame at `offset` in a task's result as a PNG image, and advances `offset` to the next frame.
    pub(super) fn read_frame_png(
        &self,
        task: u32,
        offset: &mut u64,
        results: &dyn ResultReader,
    ) -> io::Result<Vec<u8>> {
        if self.format == FrameFormat::V2 {
            let frame_len =
                if self.outputs.has_frame_files { self.pixels_per_frame() * RGB_BYTES } else { self.yuv_frame_bytes() };
            let mut pixels = vec![0; frame_len as usize];
            let mut png = Vec::new();
            results.read_at(task, *offset, &mut pixels)?;
            *offset += frame_len;
            in_memory_png::write(&mut png, self.stored_image_size(), &pixels)?;
            return Ok(png);
        }
        let mut length = [0; LENGTH_PREFIX_BYTES];
        results.read_at(task, *offset, &mut length)?;
        let length = u32::from_le_bytes(length);
        if u64::from(length) > self.max_stored_frame_bytes() {
            return Err(io::Error::other("a frame exceeds its maximum size in bytes"));
        }
        let mut png = vec![0; length as usize];
        results.read_at(task, *offset + LENGTH_PREFIX_BYTES as u64, &mut png)?;
        *offset += LENGTH_PREFIX_BYTES as u64 + u64::from(length);
        Ok(png)
    }

    /// Decodes a stored frame to the video's YUV planes.
    pub(super) fn png_to_yuv(&self, png: &[u8]) -> io::Result<Vec<u8>> {
        if self.outputs.has_frame_files {
            Ok(self.frame_to_yuv(in_memory_png::read(png, self.pixels_per_frame() * RGB_BYTES)?.as_chunks().0))
        } else {
            in_memory_png::read(png, self.yuv_frame_bytes())
        }
    }

    /// Returns the size in pixels of a task's keyframe.
    ///
    /// `min_crop_fraction` is the fraction of the keyframe's columns that the task's deepest frame is cropped from. A
    /// smaller fraction needs a larger keyframe, up to √2 times the frame's size along each axis.
    pub(super) fn keyframe_size(&self, min_crop_fraction: f64) -> Size {
        let Size { width: columns, height: rows } = self.frame_size();
        let keyframe_columns = (f64::from(columns)
            * (KEYFRAME_OVERSAMPLING / min_crop_fraction).min(std::f64::consts::SQRT_2))
        .ceil() as u32;
        Size::new(keyframe_columns, (u64::from(rows) * u64::from(keyframe_columns)).div_ceil(u64::from(columns)) as u32)
    }

    /// Returns the parameters for rendering an image of the given size at `depth`.
    pub(super) fn image_params(&self, depth: FrameDepth, size: Size) -> Result<ImageParams, ParamsError> {
        let FrameDepth { half_octave, relative_width } = depth;
        let width_at_octave_start =
            (0..half_octave / 2).fold(self.target.initial_width.parse().unwrap_or(0.0), |width: f64, _| width / 2.0);
        let scale = if half_octave.is_multiple_of(2) {
            relative_width
        } else {
            relative_width * std::f64::consts::FRAC_1_SQRT_2
        };
        let mut params = ImageParams {
            width: width_at_octave_start * scale,
            tiling: Tiling::single_tile(size),
            has_counts: false,
            deep_location: None,
            palette_start: Some(0),
            ..self.last_frame.clone()
        };
        if params.exceeds_f64_precision() || params.needs_perturbation() && self.format != FrameFormat::V2 {
            params.deep_location = Some(self.target.location(
                params.sample_grid_size().width,
                ScaledComplex::new(scale, 0.0, -((half_octave / 2) as i32)),
            )?);
        }
        params.validate()?;
        Ok(params)
    }

    /// Computes the reference orbit at the precision that the last frame needs.
    pub(super) fn compute_orbit(
        &self,
        cached_orbit: Option<Arc<ReferenceOrbit>>,
        cancel: &CancelFlag,
    ) -> Result<Arc<ReferenceOrbit>, ComputeError> {
        let location = self.target.final_location(self.frame_size(), self.schedule.octaves)?;
        Ok(location.compute_orbit(cached_orbit, self.last_frame.orbit_rules(self.last_frame.max_iterations), cancel)?)
    }

    pub(super) fn palette(&self) -> Palette {
        Palette::for_video(&self.last_frame.palette, self.last_frame.mapping, self.ramp().cloned())
    }

    pub(super) fn ramp(&self) -> Option<&PaletteRamp> {
        match &self.format {
            FrameFormat::V2 => None,
            FrameFormat::V3(ramp, _) => Some(ramp),
        }
    }

    /// Serializes the parameters as a line of text, followed by the encoded parameters of the last frame.
    pub(super) fn encode(&self) -> Vec<u8> {
        let Self { schedule: ZoomSchedule { octaves, frame_count, is_eased }, fps, target, outputs, .. } = self;
        let ZoomTarget { initial_width, center } = target;
        let octaves = octaves.to_bits();
        let line = format!(
            "{octaves} {frame_count} {is_eased} {fps} {} {} {initial_width} {center}\n",
            outputs.has_video, outputs.has_frame_files
        );
        let header = match &self.format {
            FrameFormat::V2 => MAGIC_V2.to_owned(),
            FrameFormat::V3(ramp, YuvMatrix::Bt601) => format!("{MAGIC_V3}{ramp} 601 "),
            FrameFormat::V3(ramp, YuvMatrix::Bt709) => format!("{MAGIC_V3}{ramp} 709 "),
        };
        let split = self.target_task_frames.map(|frames| format!("{SPLIT_PREFIX}{frames} ")).unwrap_or_default();
        [split.as_bytes(), header.as_bytes(), line.as_bytes(), &self.last_frame.encode()].concat()
    }

    /// Parses the output of [`VideoParams::encode`].
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, ParamsError> {
        let parse = || {
            let line_end = bytes.iter().position(|byte| *byte == b'\n')?;
            let line = std::str::from_utf8(&bytes[..line_end]).ok()?;
            let (target_task_frames, line) = match line.strip_prefix(SPLIT_PREFIX).and_then(|line| line.split_once(' '))
            {
                Some((frames, line)) => (Some(frames.parse().ok()?), line),
                None => (None, line),
            };
            let (format, line) = match line.strip_prefix(MAGIC_V2) {
                Some(line) => (FrameFormat::V2, line),
                None => {
                    let (ramp, line) = line.strip_prefix(MAGIC_V3)?.split_once(' ')?;
                    let (matrix, line) = match line.split_once(' ')? {
                        ("601", line) => (YuvMatrix::Bt601, line),
                        ("709", line) => (YuvMatrix::Bt709, line),
                        _ => return None,
                    };
                    (FrameFormat::V3(ramp.parse().ok()?, matrix), line)
                }
            };
            let fields: Vec<&str> = line.splitn(8, ' ').collect();
            let [octaves, frame_count, is_eased, fps, has_video, has_frame_files, initial_width, center] = fields[..]
            else {
                return None;
            };
            let octaves = Some(f64::from_bits(octaves.parse().ok()?)).filter(|octaves| (0.0..1e5).contains(octaves))?;
            let frame_count =
                frame_count.parse().ok().filter(|frame_count| (1..=MAX_FRAMES as u32).contains(frame_count))?;
            let schedule = ZoomSchedule { octaves, frame_count, is_eased: is_eased.parse().ok()? };
            let outputs =
                VideoOutputs { has_video: has_video.parse().ok()?, has_frame_files: has_frame_files.parse().ok()? };
            let target = ZoomTarget { initial_width: initial_width.to_owned(), center: center.to_owned() };
            let fps = FrameRate::parse(fps)?;
            Some(ImageParams::decode(&bytes[line_end + 1..]).map(|last_frame| {
                let mut video = Self::new(last_frame, schedule, format, fps, target, outputs);
                if let Some(target_frames) = target_task_frames {
                    video.split_long_tasks(target_frames);
                }
                video
            }))
        };
        parse().unwrap_or(Err(ParamsError::UnknownFormat { kernel: "zoom" }))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::super::{FORMAT_6, FRAMES_OUTPUT, VIDEO_OUTPUT, plan_video};
    use super::*;
    use crate::PlanRequest;
    use crate::option_parser::test_request;

    pub(in super::super) fn video_params(options: &[(&str, &str)], outputs: &[&str]) -> VideoParams {
        plan_video(&test_request(options, outputs)).unwrap().video
    }

    #[test]
    fn params_round_trip() {
        for outputs in [&[VIDEO_OUTPUT][..], &[FRAMES_OUTPUT], &[VIDEO_OUTPUT, FRAMES_OUTPUT]] {
            let video = video_params(&[("size", "32x18"), ("seconds", "2"), ("fps", "9.5"), ("to", "1e-40")], outputs);
            assert_eq!(VideoParams::decode(&video.encode()), Ok(video.clone()));
        }
    }

    #[test]
    fn keyframes_switch_from_f64_to_perturbation() {
        let video = video_params(&[("size", "64x36"), ("view", "amulet")], &[VIDEO_OUTPUT]);
        let keyframe_at = |half_octave| {
            video.image_params(FrameDepth { half_octave, relative_width: 1.0 }, video.keyframe_size(1.0)).unwrap()
        };
        let keyframes: Vec<ImageParams> = (0..202).map(keyframe_at).collect();
        let first_deep_index = keyframes.iter().position(|keyframe| keyframe.deep_location.is_some()).unwrap();
        assert!((60..80).contains(&first_deep_index), "{first_deep_index}");
        assert!(keyframes[first_deep_index..].iter().all(|keyframe| keyframe.deep_location.is_some()));
        assert!(
            keyframes
                .windows(2)
                .all(|keyframes| (keyframes[0].width / keyframes[1].width - std::f64::consts::SQRT_2).abs() < 1e-12)
        );
    }

    #[test]
    fn frame_files_do_not_affect_task_split() {
        let options = [("view", "titan"), ("size", "1920x1080"), ("seconds", "60")];
        let [video_only, with_frame_files] =
            [&[VIDEO_OUTPUT][..], &[VIDEO_OUTPUT, FRAMES_OUTPUT]].map(|outputs| video_params(&options, outputs));
        assert_eq!(video_only.task_frames, with_frame_files.task_frames);
        // Check that the task size limit took effect, by splitting some half octave into several tasks.
        let half_octave = |frames: &Range<u32>| video_only.schedule.depth_at(frames.start).half_octave;
        assert!(video_only.task_frames.windows(2).any(|pair| half_octave(&pair[0]) == half_octave(&pair[1])));
    }

    #[test]
    fn long_tasks_are_split_only_for_many_slots_in_new_batches() {
        let plan = |slots, extra_options: &[_]| {
            let options = [&[("view", "seahorse"), ("size", "32x18"), ("seconds", "10")], extra_options].concat();
            plan_video(&PlanRequest { slots, ..test_request(&options, &[VIDEO_OUTPUT]) }).unwrap().video
        };
        let longest_task = |video: &VideoParams| video.task_frames.iter().map(ExactSizeIterator::len).max().unwrap();
        let [unsplit, split] = [1, 16].map(|slots| plan(slots, &[]));
        assert_eq!([&unsplit, &split].map(|video| (video.task_count(), longest_task(video))), [(23, 27), (25, 14)]);
        assert_eq!(plan(16, &[(FORMAT_6, "")]), unsplit);
        assert_eq!(VideoParams::decode(&split.encode()), Ok(split));
    }

    #[test]
    fn first_frame_shows_entire_set() {
        for (view, rotate, size) in [("flake", "0", "64x36"), ("elephant", "0", "36x64"), ("spiral", "130", "64x36")] {
            let options = [("view", view), ("rotate", rotate), ("size", size), ("to", "1e-3"), ("iterations", "25")];
            let video = video_params(&options, &[VIDEO_OUTPUT]);
            let grid = video
                .image_params(FrameDepth { half_octave: 0, relative_width: 1.0 }, video.frame_size())
                .unwrap()
                .sample_grid();
            let Size { width: columns, height: rows } = video.frame_size();
            let edges = (0..columns)
                .flat_map(|x| [(x, 0), (x, rows - 1)])
                .chain((0..rows).flat_map(|y| [(0, y), (columns - 1, y)]));
            for (re, im) in edges.map(|(x, y)| grid.point(x, y)) {
                let result = crate::mandelbrot::escape::scalar::iterate_point(
                    re,
                    im,
                    video.last_frame.rules(),
                    &CancelFlag::default(),
                )
                .unwrap();
                assert!(result.count < 12, "{view}: {re},{im}");
            }
        }
    }

    #[test]
    fn preview_lowers_frame_rate_for_expensive_views() {
        let preview = |view| video_params(&[("preview", ""), ("view", view)], &[VIDEO_OUTPUT]);
        let [flake, dragon] = ["flake", "dragon"].map(preview);
        assert_eq!(
            (flake.frame_size(), flake.fps, dragon.fps),
            (Size::new(160, 90), FrameRate::whole(10), FrameRate::whole(1))
        );
        assert_eq!(dragon.schedule.frame_count, 30);
    }

    proptest! {
        #[test]
        fn corrupted_params_are_rejected_or_valid(position in 0..300usize, value in any::<u8>()) {
            let mut bytes = video_params(&[("size", "32x18"), ("seconds", "2"), ("view", "titan")], &[VIDEO_OUTPUT]).encode();
            let position = position % bytes.len();
            bytes[position] = value;
            if let Ok(video) = VideoParams::decode(&bytes) {
                prop_assert!(video.task_count() > 0);
            }
        }
    }
}
