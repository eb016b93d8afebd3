//! Computes the frames of a film on a host.

use std::sync::Arc;

use super::course::Depth;
use super::cut::Key;
use super::film::Film;
use crate::mandelbrot::deep::{Deep, Orbit, Preloaded};
use crate::mandelbrot::palettes::Palette;
use crate::mandelbrot::render::Tiles;
use crate::picture::Size;
use crate::{Cancel, Compute, ComputeError, Prepared};

/// A film, loaded on a host.
pub(super) struct Frames {
    film: Film,
    palette: Arc<Palette>,
    /// Orbit of the middle, as exact as the last frame needs it.
    orbit: Prepared<Arc<Orbit>>,
    preloaded: Preloaded,
}

impl Frames {
    pub(super) fn new(film: Film) -> Self {
        Self { palette: Arc::new(film.palette()), film, orbit: Prepared::default(), preloaded: Preloaded::default() }
    }

    /// Computes a picture's colours.
    fn paint(&self, depth: Depth, size: Size, cancel: &Cancel) -> Result<Vec<u8>, ComputeError> {
        let params = self.film.picture(depth, size)?;
        let deep = match &params.deep {
            Some(place) => Some(Deep::along(self.orbit(cancel)?, place.reach(params.points()), params.iterations)),
            None => None,
        };
        let colours = params.layout(0).rgb_at(0) as usize;
        let mut tile = Tiles::of_film(params, Arc::clone(&self.palette), deep).compute(0, cancel)?;
        tile.drain(..colours);
        Ok(tile)
    }

    fn orbit(&self, cancel: &Cancel) -> Result<Arc<Orbit>, ComputeError> {
        let orbit = || self.film.orbit(self.preloaded.take(), cancel);
        Ok(Arc::clone(&*self.orbit.get(cancel, orbit)?))
    }
}

impl Compute for Frames {
    fn preload(&self, precomputed: &[u8]) {
        self.preloaded.set(precomputed);
    }

    fn compute(&self, task: u32, cancel: &Cancel) -> Result<Vec<u8>, ComputeError> {
        let film = &self.film;
        let tasks = self.film.tasks();
        if task >= tasks {
            return Err(ComputeError::NoSuchTask { task, tasks });
        }
        let frames = film.frames(task);
        let widest = film.course.place(frames.start);
        let part = |frame| film.course.place(frame).fraction / widest.fraction;
        let size = film.key_size(part(frames.end - 1));
        let key = Key::new(size, &self.paint(widest, size, cancel)?);
        let mut result = Vec::new();
        for frame in frames {
            if cancel.is_set() {
                return Err(ComputeError::Cancelled);
            }
            let packed = film.pack(&key.frame(part(frame), film.size()), &mut result);
            packed.map_err(|error| ComputeError::NoResult { reason: error.to_string() })?;
        }
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::super::film::tests::asked;
    use super::super::{FILM, FRAMES};
    use super::*;
    use crate::Results;
    use crate::mandelbrot::tile::RGB_BYTES;
    use crate::picture::small;

    /// A task's result.
    struct Held(Vec<u8>);

    impl Results for Held {
        fn read_at(&self, _task: u32, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
            buffer.copy_from_slice(&self.0[offset as usize..][..buffer.len()]);
            Ok(())
        }
    }

    /// Computes all pictures of a film's frames.
    fn pictures(film: &Film) -> Vec<Vec<u8>> {
        let frames = Frames::new(film.clone());
        let of_task = |task| {
            let held = Held(frames.compute(task, &Cancel::default()).unwrap());
            let mut at = 0;
            assert!(held.0.len() as u64 <= film.frames(task).len() as u64 * film.frame_bytes());
            let pictures =
                film.frames(task).map(|_| film.picture_at(task, &mut at, &held).unwrap()).collect::<Vec<_>>();
            assert_eq!(at, held.0.len() as u64);
            pictures
        };
        (0..film.tasks()).flat_map(of_task).collect()
    }

    /// Computes the colours of all frames.
    fn colours(film: &Film) -> Vec<Vec<u8>> {
        pictures(film).iter().map(|picture| small::read(picture, film.pixels() * RGB_BYTES).unwrap()).collect()
    }

    #[test]
    fn a_film_is_the_same_with_and_without_pictures_of_its_frames() {
        let [alone, both] = [&[FILM][..], &[FILM, FRAMES]].map(|outputs| {
            let film = asked(&[("size", "32x18"), ("seconds", "2"), ("fps", "9"), ("to", "1e-40")], outputs);
            pictures(&film).iter().map(|picture| film.yuv_of(picture).unwrap()).collect::<Vec<_>>()
        });
        assert_eq!(alone.len(), 18);
        assert!(alone == both);
        let film = asked(&[], &[FILM]);
        let frames = Frames::new(film.clone());
        let tasks = film.tasks();
        assert_eq!(frames.compute(tasks, &Cancel::default()), Err(ComputeError::NoSuchTask { task: tasks, tasks }));
    }

    #[test]
    fn every_frame_shows_something() {
        let film = asked(&[("size", "64x36"), ("seconds", "4"), ("fps", "10")], &[FRAMES]);
        for (number, frame) in colours(&film).iter().enumerate() {
            let mut greens: Vec<u8> = frame.iter().skip(1).step_by(3).copied().collect();
            greens.sort_unstable();
            let dark = greens[greens.len() / 10];
            let bright = greens[greens.len() * 9 / 10];
            assert!(bright - dark > 60, "frame {number}: {dark} to {bright}");
        }
    }

    #[test]
    fn frames_look_the_same_however_many_are_cut_from_a_key() {
        let frames = |fps| {
            let place = [("view", "starfish"), ("from", "1e-7"), ("to", "1e-8"), ("iterations", "20000")];
            let course = [("size", "160x90"), ("speed", "even"), ("seconds", "1"), ("fps", fps)];
            colours(&asked(&[place, course].concat(), &[FRAMES]))
        };
        let far = |one: &[u8], other: &[u8]| {
            one.iter().zip(other).map(|(one, other)| u64::from(one.abs_diff(*other))).sum::<u64>()
        };
        let roughness = |frame: &[u8]| far(frame, &frame[3..]) as f64;
        // Each frame of the first film has a key of its own, and is in the second film too, where eight have one key.
        let alone = frames("7");
        let cut = frames("49");
        for (frame, other) in alone.iter().zip(cut.iter().step_by(8)) {
            let ratio = roughness(frame) / roughness(other);
            assert!((0.93..1.07).contains(&ratio), "{ratio}");
            assert!((far(frame, other) as f64) < roughness(frame), "they show the same place");
        }
    }
}
