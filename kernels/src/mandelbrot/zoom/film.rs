//! A film's parameters.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::course::{Course, Depth, MOST_FRAMES};
use super::cut::{Matrix, yuv};
use crate::decode::ParamsError;
use crate::mandelbrot::deep::{Decimal, Orbit, Place, Wide};
use crate::mandelbrot::palettes::Palette;
use crate::mandelbrot::params::Params;
use crate::mandelbrot::ramp::Ramp;
use crate::mandelbrot::tile::RGB_BYTES;
use crate::mandelbrot::tiles::Tiling;
use crate::picture::{Size, small};
use crate::{Cancel, ComputeError, Results};

/// The first bytes of the encoded parameters, for each [`Format`].
const MAGIC_V2: &str = "ZOM2";
const MAGIC_V3: &str = "ZOM3";
/// The most bytes that one task's frames have in a film, unless a single frame has more.
const MOST_BYTES: u64 = 64 << 20;
/// Bytes of the length of a frame in a task's result.
const LENGTH_BYTES: usize = 4;
/// Pixels of a key for each of its narrowest frame, across and down. With one for each, a frame that has a key of its own would be grainier
/// than others.
const FINENESS: f64 = 1.125;

/// The middle of all frames, and the width of the first one, as they were typed.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Middle {
    pub(super) from: String,
    pub(super) center: String,
}

impl Middle {
    /// Returns the place of a picture with this many columns. Its width is the first one times `scale`.
    fn place(&self, columns: u32, scale: Wide) -> Result<Place, ParamsError> {
        let (re, im) = self.center.split_once(',').ok_or(ParamsError::CenterForm)?;
        let [re, im, from] =
            [re, im, &self.from].map(|text| Decimal::parse(text.trim()).ok_or(ParamsError::NotANumber));
        Place::nearer([&re?, &im?], &from?, columns, scale).ok_or(ParamsError::TooNarrow)
    }

    /// Returns the place of the last frame, which is so many octaves deeper than the first.
    pub(super) fn end(&self, size: Size, octaves: f64) -> Result<Place, ParamsError> {
        self.place(size.width, Wide::new(libm::exp2(-octaves.fract()), 0.0, -(octaves as i32)))
    }
}

/// How frames are coloured and stored in task results. A video keeps the format that it was started with, so that frames rendered
/// before and after an upgrade match.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Format {
    /// Colours follow the square root of the iteration count, and frames are uncompressed BT.709.
    V2,
    /// Colours follow a ramp, and each frame is its length (u32, little-endian) followed by a PNG image.
    V3(Ramp, Matrix),
}

/// The outputs that will be written: the video, and an image of each frame.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Wanted {
    pub(super) film: bool,
    pub(super) frames: bool,
}

/// All that a host needs to compute any frame.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Film {
    /// The last frame.
    pub(super) last: Params,
    pub(super) course: Course,
    format: Format,
    pub(super) fps: u32,
    middle: Middle,
    pub(super) wanted: Wanted,
    /// Frames of each task.
    tasks: Vec<Range<u32>>,
}

impl Film {
    pub(super) fn new(last: Params, course: Course, format: Format, fps: u32, middle: Middle, wanted: Wanted) -> Self {
        let mut film = Self { last, course, format, fps, middle, wanted, tasks: Vec::new() };
        // Frames depend on their task's key, so tasks are the same whatever is written.
        film.tasks = course.tasks((MOST_BYTES / film.yuv_bytes().max(1)).clamp(1, 1 << 16) as u32);
        film
    }

    /// Converts a frame to the video's YUV planes.
    pub(super) fn yuv(&self, frame: &[[u8; 3]]) -> Vec<u8> {
        yuv(frame, self.size(), if let Format::V3(_, matrix) = self.format { matrix } else { Matrix::Bt709 })
    }

    pub(super) fn size(&self) -> Size {
        self.last.tiling.size
    }

    pub(super) fn tasks(&self) -> u32 {
        self.tasks.len() as u32
    }

    pub(super) fn frames(&self, task: u32) -> Range<u32> {
        self.tasks[task as usize].clone()
    }

    pub(super) fn pixels(&self) -> u64 {
        self.size().area()
    }

    /// Bytes of a frame in a film.
    pub(super) fn yuv_bytes(&self) -> u64 {
        self.pixels() * 3 / 2
    }

    /// The most bytes of a frame in a task's result.
    pub(super) fn frame_bytes(&self) -> u64 {
        let columns = u64::from(self.size().width);
        let rows = u64::from(self.size().height);
        let file = if self.wanted.frames { (rows, columns * RGB_BYTES) } else { (rows * 3 / 2, columns) };
        LENGTH_BYTES as u64 + small::most_bytes(file.0, file.1)
    }

    /// Size of the image that stores a frame: RGB if image files are wanted, otherwise the video's YUV planes as one gray image.
    fn stored_size(&self) -> Size {
        let Size { width: columns, height: rows } = self.size();
        Size::new(columns, if self.wanted.frames { rows } else { rows * 3 / 2 })
    }

    /// Appends a frame to a task's result.
    pub(super) fn pack(&self, frame: &[[u8; 3]], result: &mut Vec<u8>) -> io::Result<()> {
        let pixels = if self.wanted.frames { frame.as_flattened() } else { &self.yuv(frame) };
        if self.format == Format::V2 {
            result.extend(pixels);
            return Ok(());
        }
        let at = result.len();
        result.extend([0; LENGTH_BYTES]);
        small::write(&mut *result, self.stored_size(), pixels)?;
        let length = (result.len() - at - LENGTH_BYTES) as u32;
        result[at..][..LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
        Ok(())
    }

    /// Reads the picture of a frame that begins there in a task's result, and moves on to the next.
    pub(super) fn picture_at(&self, task: u32, at: &mut u64, results: &dyn Results) -> io::Result<Vec<u8>> {
        if self.format == Format::V2 {
            let bytes = if self.wanted.frames { self.pixels() * RGB_BYTES } else { self.yuv_bytes() };
            let mut pixels = vec![0; bytes as usize];
            let mut image = Vec::new();
            results.read_at(task, *at, &mut pixels)?;
            *at += bytes;
            small::write(&mut image, self.stored_size(), &pixels)?;
            return Ok(image);
        }
        let mut length = [0; LENGTH_BYTES];
        results.read_at(task, *at, &mut length)?;
        let length = u32::from_le_bytes(length);
        if u64::from(length) > self.frame_bytes() {
            return Err(io::Error::other("a frame exceeds its maximum size in bytes"));
        }
        let mut picture = vec![0; length as usize];
        results.read_at(task, *at + LENGTH_BYTES as u64, &mut picture)?;
        *at += LENGTH_BYTES as u64 + u64::from(length);
        Ok(picture)
    }

    /// Returns what the film needs of a frame's picture.
    pub(super) fn yuv_of(&self, picture: &[u8]) -> io::Result<Vec<u8>> {
        match self.wanted.frames {
            true => Ok(self.yuv(small::read(picture, self.pixels() * RGB_BYTES)?.as_chunks().0)),
            false => small::read(picture, self.yuv_bytes()),
        }
    }

    /// Size of a key whose narrowest frame spans this part of it.
    pub(super) fn key_size(&self, part: f64) -> Size {
        let Size { width: columns, height: rows } = self.size();
        let width = (f64::from(columns) * (FINENESS / part).min(std::f64::consts::SQRT_2)).ceil() as u32;
        Size::new(width, (u64::from(rows) * u64::from(width)).div_ceil(u64::from(columns)) as u32)
    }

    /// Returns the picture of this size at a place of the course.
    pub(super) fn picture(&self, depth: Depth, size: Size) -> Result<Params, ParamsError> {
        let Depth { half_octave: number, fraction: part } = depth;
        let halved = (0..number / 2).fold(self.middle.from.parse().unwrap_or(0.0), |width: f64, _| width / 2.0);
        let rest = if number.is_multiple_of(2) { part } else { part * std::f64::consts::FRAC_1_SQRT_2 };
        let mut picture = Params {
            width: halved * rest,
            tiling: Tiling::whole(size),
            has_counts: false,
            deep: None,
            from_count: Some(0),
            ..self.last.clone()
        };
        if picture.is_too_narrow() || picture.needs_perturbation() && self.format != Format::V2 {
            picture.deep =
                Some(self.middle.place(picture.points().width, Wide::new(rest, 0.0, -((number / 2) as i32)))?);
        }
        picture.check()?;
        Ok(picture)
    }

    /// Computes the orbit of the middle, as exactly as the last frame needs it.
    pub(super) fn orbit(&self, known: Option<Arc<Orbit>>, cancel: &Cancel) -> Result<Arc<Orbit>, ComputeError> {
        let place = self.middle.end(self.size(), self.course.octaves)?;
        Ok(place.orbit(known, self.last.orbit_length(self.last.iterations), cancel)?)
    }

    pub(super) fn palette(&self) -> Palette {
        Palette::of_film(&self.last.colours, self.last.mapping, self.ramp().cloned())
    }

    pub(super) fn ramp(&self) -> Option<&Ramp> {
        match &self.format {
            Format::V2 => None,
            Format::V3(ramp, _) => Some(ramp),
        }
    }

    /// Writes the parameters: a line of text, then those of the last frame.
    pub(super) fn encode(&self) -> Vec<u8> {
        let Self { course: Course { octaves, frames, is_soft }, fps, middle, wanted, .. } = self;
        let Middle { from, center } = middle;
        let octaves = octaves.to_bits();
        let line = format!("{octaves} {frames} {is_soft} {fps} {} {} {from} {center}\n", wanted.film, wanted.frames);
        let header = match &self.format {
            Format::V2 => MAGIC_V2.to_owned(),
            Format::V3(ramp, Matrix::Bt601) => format!("{MAGIC_V3}{ramp} 601 "),
            Format::V3(ramp, Matrix::Bt709) => format!("{MAGIC_V3}{ramp} 709 "),
        };
        [header.as_bytes(), line.as_bytes(), &self.last.encode()].concat()
    }

    /// Reads the bytes that [`Film::encode`] wrote.
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, ParamsError> {
        let parse = || {
            let end = bytes.iter().position(|byte| *byte == b'\n')?;
            let line = std::str::from_utf8(&bytes[..end]).ok()?;
            let (format, line) = match line.strip_prefix(MAGIC_V2) {
                Some(line) => (Format::V2, line),
                None => {
                    let (ramp, line) = line.strip_prefix(MAGIC_V3)?.split_once(' ')?;
                    let (matrix, line) = match line.split_once(' ')? {
                        ("601", line) => (Matrix::Bt601, line),
                        ("709", line) => (Matrix::Bt709, line),
                        _ => return None,
                    };
                    (Format::V3(ramp.parse().ok()?, matrix), line)
                }
            };
            let words: Vec<&str> = line.splitn(8, ' ').collect();
            let [octaves, frames, is_soft, fps, has_film, has_frames, from, center] = words[..] else {
                return None;
            };
            let octaves = Some(f64::from_bits(octaves.parse().ok()?)).filter(|octaves| (0.0..1e5).contains(octaves))?;
            let frames = frames.parse().ok().filter(|frames| (1..=MOST_FRAMES as u32).contains(frames))?;
            let course = Course { octaves, frames, is_soft: is_soft.parse().ok()? };
            let wanted = Wanted { film: has_film.parse().ok()?, frames: has_frames.parse().ok()? };
            let middle = Middle { from: from.to_owned(), center: center.to_owned() };
            let fps = fps.parse().ok()?;
            Some(Params::decode(&bytes[end + 1..]).map(|last| Self::new(last, course, format, fps, middle, wanted)))
        };
        parse().unwrap_or(Err(ParamsError::UnknownFormat { kernel: "zoom" }))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::super::{FILM, FRAMES, plan};
    use super::*;
    use crate::typed::request;

    pub(in super::super) fn asked(options: &[(&str, &str)], outputs: &[&str]) -> Film {
        plan(&request(options, outputs)).unwrap().film
    }

    #[test]
    fn what_was_encoded_is_read_back() {
        for outputs in [&[FILM][..], &[FRAMES], &[FILM, FRAMES]] {
            let film = asked(&[("size", "32x18"), ("seconds", "2"), ("fps", "9"), ("to", "1e-40")], outputs);
            assert_eq!(Film::decode(&film.encode()), Ok(film.clone()));
        }
    }

    #[test]
    fn keys_go_from_numbers_of_64_bits_to_longer_ones() {
        let film = asked(&[("size", "64x36"), ("view", "amulet")], &[FILM]);
        let key = |half_octave| film.picture(Depth { half_octave, fraction: 1.0 }, film.key_size(1.0)).unwrap();
        let keys: Vec<Params> = (0..202).map(key).collect();
        let first_deep = keys.iter().position(|key| key.deep.is_some()).unwrap();
        assert!((60..80).contains(&first_deep), "{first_deep}");
        assert!(keys[first_deep..].iter().all(|key| key.deep.is_some()));
        assert!(keys.windows(2).all(|keys| (keys[0].width / keys[1].width - std::f64::consts::SQRT_2).abs() < 1e-12));
    }

    #[test]
    fn the_film_is_the_same_with_and_without_pictures_of_its_frames() {
        let options = [("view", "titan"), ("size", "1920x1080"), ("seconds", "60")];
        let [film, both] = [&[FILM][..], &[FILM, FRAMES]].map(|outputs| asked(&options, outputs));
        assert_eq!(film.tasks, both.tasks);
        let half_octave = |frames: &Range<u32>| film.course.place(frames.start).half_octave;
        assert!(film.tasks.windows(2).any(|two| half_octave(&two[0]) == half_octave(&two[1])));
    }

    #[test]
    fn the_first_frame_shows_the_whole_set() {
        for (view, rotate, size) in [("flake", "0", "64x36"), ("elephant", "0", "36x64"), ("spiral", "130", "64x36")] {
            let options = [("view", view), ("rotate", rotate), ("size", size), ("to", "1e-3"), ("iterations", "25")];
            let film = asked(&options, &[FILM]);
            let grid = film.picture(Depth { half_octave: 0, fraction: 1.0 }, film.size()).unwrap().grid();
            let Size { width: columns, height: rows } = film.size();
            let edges = (0..columns)
                .flat_map(|x| [(x, 0), (x, rows - 1)])
                .chain((0..rows).flat_map(|y| [(0, y), (columns - 1, y)]));
            for (re, im) in edges.map(|(x, y)| grid.point(x, y)) {
                let escape = crate::mandelbrot::escape::reference::escape(re, im, 25, &Cancel::default()).unwrap();
                assert!(escape.count < 12, "{view}: {re},{im}");
            }
        }
    }

    #[test]
    fn a_preview_has_fewer_frames_where_each_takes_longer() {
        let preview = |view| asked(&[("preview", ""), ("view", view)], &[FILM]);
        let [flake, dragon] = ["flake", "dragon"].map(preview);
        assert_eq!((flake.size(), flake.fps, dragon.fps), (Size::new(160, 90), 10, 1));
        assert_eq!(dragon.course.frames, 30);
    }

    proptest! {
        #[test]
        fn changed_bytes_are_refused_or_mean_something(at in 0..300usize, value in any::<u8>()) {
            let mut bytes = asked(&[("size", "32x18"), ("seconds", "2"), ("view", "titan")], &[FILM]).encode();
            let at = at % bytes.len();
            bytes[at] = value;
            if let Ok(film) = Film::decode(&bytes) {
                prop_assert!(film.tasks() > 0);
            }
        }
    }
}
