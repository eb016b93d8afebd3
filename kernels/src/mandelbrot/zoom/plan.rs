//! The plan of a video.

use std::io;
use std::sync::Arc;

use super::film::Film;
use super::options::{FILM, FRAMES, SPREAD};
use super::sink::FilmSink;
use crate::mandelbrot::deep::Orbit;
use crate::mandelbrot::tile::RGB_BYTES;
use crate::{Outputs, Plan, Sink};

/// Bytes per pixel of a key image while frames are cut from it.
const KEY_PIXEL_BYTES: u64 = RGB_BYTES + 6;
/// Memory that a task needs in addition to its images.
const COMPUTE_BYTES: u64 = 2 << 20;

/// A video's parameters, and the by-products of choosing them.
pub(super) struct VideoPlan {
    pub(super) film: Film,
    pub(super) notices: Vec<String>,
    pub(super) orbit: Option<Arc<Orbit>>,
}

impl Plan for VideoPlan {
    fn params(&self) -> Vec<u8> {
        self.film.encode()
    }

    fn tasks(&self) -> u32 {
        self.film.tasks()
    }

    fn describe(&self, task: u32) -> String {
        let frames = self.film.frames(task);
        let half = self.film.course.place(frames.start).half_octave;
        format!("{task}\tframes {} to {}\tzoom 2^{}", frames.start + 1, frames.end, f64::from(half) / 2.0)
    }

    fn result_bytes(&self, task: u32) -> u64 {
        self.film.frames(task).len() as u64 * self.film.frame_bytes()
    }

    fn task_memory_bytes(&self) -> u64 {
        let orbit = self.film.last.orbit_bytes();
        let key = self.film.key_size(0.0).area() * KEY_PIXEL_BYTES;
        let frames = (0..self.tasks()).map(|task| self.result_bytes(task)).max().unwrap_or_default();
        frames + key + self.film.pixels() * RGB_BYTES + orbit + COMPUTE_BYTES
    }

    fn smaller_tasks_hint(&self) -> &'static str {
        "use a smaller --size"
    }

    fn smaller_batch_hint(&self) -> &'static str {
        "use a smaller --size or fewer --seconds"
    }

    fn output_bytes(&self) -> Vec<(&'static str, u64)> {
        let frames = u64::from(self.film.course.frames);
        // An encoded film has at most a tenth of its bytes.
        let film = (FILM, frames * self.film.yuv_bytes() / 10);
        let pictures = (FRAMES, frames * self.film.frame_bytes());
        [(self.film.wanted.film, film), (self.film.wanted.frames, pictures)]
            .into_iter()
            .filter_map(|(has, of)| has.then_some(of))
            .collect()
    }

    fn frames_per_second(&self) -> Option<u32> {
        Some(self.film.fps)
    }

    fn frames(&self) -> Option<u32> {
        Some(self.film.course.frames)
    }

    fn precomputed(&self) -> Option<Vec<u8>> {
        self.orbit.as_ref()?.encode()
    }

    fn notices(&self) -> Vec<String> {
        self.notices.clone()
    }

    fn found(&self) -> Vec<(&'static str, String)> {
        let spread = self.film.ramp().map(|ramp| (SPREAD, ramp.to_string()));
        [("iterations", self.film.last.iterations.to_string())].into_iter().chain(spread).collect()
    }

    fn sink(&self, outputs: Box<dyn Outputs>) -> io::Result<Box<dyn Sink>> {
        Ok(Box::new(FilmSink::new(self.film.clone(), outputs)?))
    }
}
