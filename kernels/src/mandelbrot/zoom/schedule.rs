//! Computes the zoom depth of each frame and groups the frames into tasks.
//!
//! Depth is measured in octaves: one octave halves the width of the view.

use std::ops::Range;

const HALF_OCTAVES_PER_OCTAVE: f64 = 2.0;
/// Fraction of an eased video's duration that is spent accelerating. The same fraction is spent decelerating.
const EASING_FRACTION: f64 = 0.1;

/// Maximum number of frames in a video: over nine hours at 30 fps.
pub(super) const MAX_FRAMES: f64 = 1e6;

/// The zoom depth of a frame.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct FrameDepth {
    /// Index of the half octave that contains the frame.
    pub(super) half_octave: u32,
    /// The width of the frame's view, as a fraction of the view's width at the start of that half octave. It is in
    /// (1/√2, 1].
    pub(super) relative_width: f64,
}

/// Maps frame numbers to zoom depths.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct ZoomSchedule {
    /// Total zoom from the first frame to the last, in octaves.
    pub(super) octaves: f64,
    pub(super) frame_count: u32,
    /// Whether the zoom eases in and out instead of running at a constant speed.
    pub(super) is_eased: bool,
}

impl ZoomSchedule {
    /// Returns the depth of `frame` in octaves, relative to the first frame.
    fn octaves_at(&self, frame: u32) -> f64 {
        let time = if self.frame_count > 1 { f64::from(frame) / f64::from(self.frame_count - 1) } else { 1.0 };
        self.octaves * if self.is_eased { ease_in_out(time) } else { time }
    }

    pub(super) fn depth_at(&self, frame: u32) -> FrameDepth {
        let half_octaves = self.octaves_at(frame) * HALF_OCTAVES_PER_OCTAVE;
        let half_octave = half_octaves.floor();
        FrameDepth {
            half_octave: half_octave as u32,
            relative_width: libm::exp2((half_octave - half_octaves) / HALF_OCTAVES_PER_OCTAVE),
        }
    }

    /// Returns the frame range of each task. All frames of a task are in the same half octave.
    pub(super) fn split_into_tasks(&self, max_frames_per_task: u32) -> Vec<Range<u32>> {
        let mut tasks: Vec<(u32, Range<u32>)> = Vec::new();
        for frame in 0..self.frame_count {
            let half_octave = self.depth_at(frame).half_octave;
            match tasks.last_mut() {
                Some((task_half_octave, frames))
                    if *task_half_octave == half_octave && frames.len() < max_frames_per_task as usize =>
                {
                    frames.end += 1;
                }
                _ => tasks.push((half_octave, frame..frame + 1)),
            }
        }
        tasks.into_iter().map(|(_, frames)| frames).collect()
    }
}

/// Maps time in [0, 1] to progress in [0, 1]. The speed ramps up linearly, stays constant, and then ramps down.
fn ease_in_out(time: f64) -> f64 {
    let ease_in = |time: f64| time * time / (2.0 * EASING_FRACTION);
    let distance = match time {
        _ if time < EASING_FRACTION => ease_in(time),
        _ if time > 1.0 - EASING_FRACTION => 1.0 - EASING_FRACTION - ease_in(1.0 - time),
        _ => time - EASING_FRACTION / 2.0,
    };
    distance / (1.0 - EASING_FRACTION)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zoom_is_continuous_from_first_to_last_frame() {
        for is_eased in [false, true] {
            let schedule = ZoomSchedule { octaves: 10.25, frame_count: 1000, is_eased };
            assert_eq!([schedule.octaves_at(0), schedule.octaves_at(999)], [0.0, 10.25]);
            let steps: Vec<f64> =
                (1..1000).map(|frame| schedule.octaves_at(frame) - schedule.octaves_at(frame - 1)).collect();
            let max_speed = if is_eased { 1.0 / (1.0 - EASING_FRACTION) } else { 1.0 };
            assert!(steps.iter().all(|step| *step > 0.0 && *step < 10.25 / 999.0 * max_speed * 1.0001));
        }
        let single_frame = ZoomSchedule { octaves: 3.0, frame_count: 1, is_eased: true }.depth_at(0);
        assert_eq!(
            single_frame,
            FrameDepth { half_octave: 6, relative_width: 1.0 },
            "a single frame has the final depth"
        );
    }

    #[test]
    fn tasks_partition_frames_within_half_octaves() {
        let schedule = ZoomSchedule { octaves: 5.0, frame_count: 100, is_eased: true };
        let tasks = schedule.split_into_tasks(7);
        // Each task starts where the previous one ends.
        assert!(
            tasks
                .iter()
                .map(|frames| frames.start)
                .eq([0].into_iter().chain(tasks.iter().map(|frames| frames.end)).take(tasks.len()))
        );
        assert_eq!(tasks.last().unwrap().end, 100);
        for frames in tasks {
            assert!(frames.len() <= 7);
            let depths: Vec<FrameDepth> = frames.map(|frame| schedule.depth_at(frame)).collect();
            let is_in_half_octave = |depth: &FrameDepth| {
                depth.half_octave == depths[0].half_octave && depth.relative_width > 0.7 && depth.relative_width <= 1.0
            };
            assert!(depths.iter().all(is_in_half_octave), "{depths:?}");
        }
    }
}
