//! The way from the first frame to the last.

use std::ops::Range;

/// Half octaves of an octave, which is a halving of the width.
const HALVES: f64 = 2.0;
/// Part of the film in which a soft one speeds up, and in which it slows down.
const RAMP: f64 = 0.1;

/// The maximum number of frames of a video: over nine hours.
pub(super) const MOST_FRAMES: f64 = 1e6;

/// How far a frame is zoomed in.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Depth {
    /// Number of the half octave that the frame is in.
    pub(super) half_octave: u32,
    /// The frame's width, relative to the width at which that half octave starts.
    pub(super) fraction: f64,
}

/// Depths of all frames.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Course {
    /// Halvings of the width from the first frame to the last.
    pub(super) octaves: f64,
    pub(super) frames: u32,
    /// The film begins and ends slowly.
    pub(super) is_soft: bool,
}

impl Course {
    /// Number of octaves below the first frame.
    fn depth(&self, frame: u32) -> f64 {
        let time = if self.frames > 1 { f64::from(frame) / f64::from(self.frames - 1) } else { 1.0 };
        self.octaves * if self.is_soft { soft(time) } else { time }
    }

    pub(super) fn place(&self, frame: u32) -> Depth {
        let halves = self.depth(frame) * HALVES;
        let half = halves.floor();
        Depth { half_octave: half as u32, fraction: libm::exp2((half - halves) / HALVES) }
    }

    /// Returns the frames of each task: neighbours in one half octave, at most so many.
    pub(super) fn tasks(&self, most: u32) -> Vec<Range<u32>> {
        let mut tasks: Vec<(u32, Range<u32>)> = Vec::new();
        for frame in 0..self.frames {
            let half = self.place(frame).half_octave;
            match tasks.last_mut() {
                Some((last, frames)) if *last == half && frames.len() < most as usize => frames.end += 1,
                _ => tasks.push((half, frame..frame + 1)),
            }
        }
        tasks.into_iter().map(|(_, frames)| frames).collect()
    }
}

/// Goes from 0 to 1 with an even speed but for its beginning and its end.
fn soft(time: f64) -> f64 {
    let begun = |time: f64| time * time / (2.0 * RAMP);
    let way = match time {
        _ if time < RAMP => begun(time),
        _ if time > 1.0 - RAMP => 1.0 - RAMP - begun(1.0 - time),
        _ => time - RAMP / 2.0,
    };
    way / (1.0 - RAMP)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_go_from_the_first_width_to_the_last_without_a_jump() {
        for is_soft in [false, true] {
            let course = Course { octaves: 10.25, frames: 1000, is_soft };
            assert_eq!([course.depth(0), course.depth(999)], [0.0, 10.25]);
            let steps: Vec<f64> = (1..1000).map(|frame| course.depth(frame) - course.depth(frame - 1)).collect();
            let fastest = if is_soft { 1.0 / (1.0 - RAMP) } else { 1.0 };
            assert!(steps.iter().all(|step| *step > 0.0 && *step < 10.25 / 999.0 * fastest * 1.0001));
        }
        let only = Course { octaves: 3.0, frames: 1, is_soft: true }.place(0);
        assert_eq!(only, Depth { half_octave: 6, fraction: 1.0 }, "one frame is the last");
    }

    #[test]
    fn every_frame_is_in_one_task_with_others_of_its_half_octave() {
        let course = Course { octaves: 5.0, frames: 100, is_soft: true };
        let tasks = course.tasks(7);
        assert!(
            tasks
                .iter()
                .map(|frames| frames.start)
                .eq([0].into_iter().chain(tasks.iter().map(|frames| frames.end)).take(tasks.len()))
        );
        assert_eq!(tasks.last().unwrap().end, 100);
        for frames in tasks {
            assert!(frames.len() <= 7);
            let places: Vec<Depth> = frames.map(|frame| course.place(frame)).collect();
            let is_near =
                |it: &Depth| it.half_octave == places[0].half_octave && it.fraction > 0.7 && it.fraction <= 1.0;
            assert!(places.iter().all(is_near), "{places:?}");
        }
    }
}
