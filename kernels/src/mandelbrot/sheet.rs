//! A map: a large picture of which only those tiles are computed that somebody looks at, each as finely as is wanted. Hosts send
//! [`Heights`], so that colours can change without computing anything again.

use std::collections::BTreeMap;

use super::deep::{self, Deep, Part};
use super::escape::{self, Simd};
use super::grid::{Grid, Rect};
use super::heights::Heights;
use super::params::Params;
use super::scene::{self, Scene};
use super::tiles::Tiling;
use crate::decode::ParamsError;
use crate::picture::Size;
use crate::{Cancel, Compute, ComputeError, OptionError, Prepared, Request};

/// Pixels of a sheet, across and down: some screens, so that moving about needs no new one.
pub const SIDE: u32 = 1 << 14;

/// A way to cut a sheet into tiles, and the points that these have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Grain {
    /// Pixels of a tile, across and down.
    pub pixels: u32,
    /// Points of a tile, across and down.
    pub points: u32,
}

/// A point for each 256 pixels, to see what there is.
pub const GLANCE: Grain = Grain { pixels: 1024, points: 64 };
/// A point for each 16 pixels.
pub const ROUGH: Grain = Grain { pixels: 512, points: 128 };
/// A point for each pixel, and then 4, 9 and 16.
pub const SHARP: [Grain; 4] = [sharp(1), sharp(2), sharp(3), sharp(4)];

/// All that can be had.
const GRAINS: [Grain; 6] = [GLANCE, ROUGH, SHARP[0], SHARP[1], SHARP[2], SHARP[3]];
/// Points across a pixel where a tile is finest.
const FINEST: u32 = 4;
/// The first bytes of the encoding. Those of a picture's parameters follow.
const MAGIC: [u8; 4] = *b"MBS1";

const fn sharp(samples: u32) -> Grain {
    Grain { pixels: 128, points: 128 * samples }
}

impl Grain {
    /// Points across a pixel; 1 if there is at most one for each.
    pub fn samples(self) -> u32 {
        (self.points / self.pixels).max(1)
    }

    /// Tiles of a sheet, across and down.
    fn tiles(self) -> u32 {
        SIDE / self.pixels
    }
}

/// The whole map at one scale.
#[derive(Debug, Clone, PartialEq)]
pub struct Sheet(Params);

impl Sheet {
    /// Makes the sheet around a picture of so many columns, whose centre and width are as for `titan run mandelbrot`.
    ///
    /// # Errors
    /// The option that is wrong, and why.
    pub fn new(center: &str, width: &str, columns: u32, iterations: u32) -> Result<Self, OptionError> {
        let options = [
            ("center", center.to_owned()),
            ("width", width.to_owned()),
            ("size", format!("{columns}x1")),
            ("samples", (FINEST * FINEST).to_string()),
            ("iterations", iterations.to_string()),
            ("tiles", "1x1".to_owned()),
        ];
        let options: BTreeMap<_, _> = options.map(|(name, value)| (name.to_owned(), value)).into();
        let picture = Scene::of(&Request { options, ..Request::default() })?.params;
        let mut params = Params {
            width: picture.width * (f64::from(SIDE) / f64::from(columns)),
            tiling: Tiling::whole(Size::square(SIDE)),
            ..picture
        };
        if params.deep.is_none() && params.is_too_narrow() {
            // It reaches further from 0 than the picture.
            params.deep = scene::place(center, width, columns * FINEST)?;
        }
        params.check()?;
        Ok(Self(params))
    }

    /// Returns the parameters that hosts need to compute any part.
    pub fn params(&self) -> Vec<u8> {
        [&MAGIC[..], &self.0.encode()].concat()
    }

    /// True if the sheet is too narrow for 64-bit numbers.
    pub fn is_deep(&self) -> bool {
        self.0.deep.is_some()
    }

    /// Returns the number of the part that is this tile. None: it can't be had.
    pub fn part(grain: Grain, column: u32, row: u32) -> Option<u32> {
        let kind = GRAINS.iter().position(|known| *known == grain)?;
        let before: u32 = GRAINS[..kind].iter().map(|grain| grain.tiles().pow(2)).sum();
        (column.max(row) < grain.tiles()).then_some(before + row * grain.tiles() + column)
    }

    /// Returns the tile that is a part. The error is the number of parts.
    fn tile(mut part: u32) -> Result<(Grain, (u32, u32)), u32> {
        for grain in GRAINS {
            let tiles = grain.tiles();
            if part < tiles.pow(2) {
                return Ok((grain, (part % tiles, part / tiles)));
            }
            part -= tiles.pow(2);
        }
        Err(GRAINS.iter().map(|grain| grain.tiles().pow(2)).sum())
    }
}

/// A sheet, loaded on a host.
#[derive(Debug)]
pub(super) struct Surface {
    params: Params,
    deep: Prepared<Deep>,
    simd: Simd,
}

impl Surface {
    /// Reads what [`Sheet::params`] wrote. None: these are other parameters.
    pub(super) fn load(bytes: &[u8]) -> Option<Result<Self, ParamsError>> {
        let params = Params::decode(bytes.strip_prefix(&MAGIC)?).and_then(|params| {
            let is_sheet = params.tiling == Tiling::whole(Size::square(SIDE)) && params.samples == FINEST;
            if is_sheet { Ok(params) } else { Err(ParamsError::NotASheet) }
        });
        let surface = |params| Self { params, deep: Prepared::default(), simd: Simd::chosen() };
        Some(params.map(surface))
    }
}

impl Compute for Surface {
    fn compute(&self, task: u32, cancel: &Cancel) -> Result<Vec<u8>, ComputeError> {
        let (grain, (column, row)) = Sheet::tile(task).map_err(|tasks| ComputeError::NoSuchTask { task, tasks })?;
        let across = grain.points;
        let limit = self.params.iterations;
        let size = Size::square(across * grain.tiles());
        let rect = Rect { left: column * across, top: row * across, width: across, height: across };
        let mut heights = Heights::new(across, limit);
        match &self.params.deep {
            None => {
                let grid = Grid::new(self.params.center, self.params.width, size);
                escape::compute(self.simd, &grid, rect, limit, &mut heights, cancel)?;
            }
            Some(place) => {
                let make = || Ok(Deep::of(place, self.params.points(), self.params.orbit_length(limit), cancel)?);
                let deep = self.deep.get(cancel, make)?;
                let place = place.coarser(f64::from(FINEST * grain.pixels) / f64::from(across));
                let part = Part { size, rotation: self.params.rotation(), rect, limit };
                deep::compute(self.simd, &deep, &place, part, &mut heights, cancel)?;
            }
        }
        Ok(heights.encode())
    }
}

#[cfg(test)]
mod tests {
    use super::super::heights::Look;
    use super::*;
    use crate::Kernel;
    use crate::mandelbrot::Mandelbrot;
    use crate::mandelbrot::options::PICTURE;
    use crate::typed::request;

    /// Computes the tile above and left of the centre, and colours it.
    fn tile(sheet: &Sheet, grain: Grain, look: &Look) -> Vec<u8> {
        let part = Sheet::part(grain, 63, 63).unwrap();
        let result = Mandelbrot.load(&sheet.params()).unwrap().compute(part, &Cancel::default()).unwrap();
        let pixels = look.colour(&Heights::decode(&result, grain.points, sheet.0.iterations).unwrap(), grain.samples());
        pixels.as_chunks::<4>().0.iter().flat_map(|pixel| pixel[..3].to_vec()).collect()
    }

    /// Computes the same pixels as a picture of its own: the four tiles around the centre.
    fn picture(options: &[(&str, &str)]) -> Vec<u8> {
        let options = [options, &[("size", "256x256"), ("tiles", "2x2")]].concat();
        let plan = Mandelbrot.plan(&request(&options, &[PICTURE]));
        let tiles = Mandelbrot.load(&plan.unwrap().params()).unwrap();
        tiles.compute(0, &Cancel::default()).unwrap()[8..].to_vec()
    }

    fn look(palette: &str) -> Look {
        Look::new(&request(&[("palette", palette)], &[])).unwrap()
    }

    #[test]
    fn a_tile_has_the_colours_of_the_picture_at_its_place() {
        let places = [("-0.746,0.102", "0.004", "700"), ("-1.25066,0.02012", "1.7e-4", "1500")];
        for (center, width, iterations) in places {
            for (palette, samples) in [("ultra", "1"), ("titan", "1"), ("fire", "4"), ("ink", "9")] {
                let sheet = Sheet::new(center, width, 256, iterations.parse().unwrap()).unwrap();
                let look = look(palette).for_counts(0, iterations.parse().unwrap());
                let across = samples.parse::<usize>().unwrap().isqrt();
                let drawn = tile(&sheet, SHARP[across - 1], &look);
                let options = [("center", center), ("width", width), ("iterations", iterations)];
                let expected = picture(&[&options[..], &[("palette", palette), ("samples", samples)]].concat());
                let far = drawn.iter().zip(&expected).filter(|(one, other)| one.abs_diff(**other) > 3).count();
                assert!(far * 200 < drawn.len(), "{center} {palette} {samples}: {far} of {}", drawn.len());
            }
        }
    }

    #[test]
    fn a_deep_tile_has_the_colours_of_the_picture_that_begin_at_the_same_count() {
        let view = crate::mandelbrot::views::find("amulet").unwrap();
        let sheet = Sheet::new(view.center, view.width, 256, view.iterations).unwrap();
        assert!(sheet.is_deep());
        let look = look("ultra").for_counts(2000, view.iterations);
        let drawn = tile(&sheet, SHARP[0], &look);
        let expected = picture(&[("view", "amulet"), ("from-count", "2000")]);
        let far = drawn.iter().zip(&expected).filter(|(one, other)| one.abs_diff(**other) > 3).count();
        assert!(far * 100 < drawn.len(), "{far} of {}", drawn.len());
    }

    #[test]
    fn parts_that_cannot_be_had_are_refused() {
        assert_eq!(Sheet::part(GLANCE, 16, 0), None);
        assert_eq!(Sheet::part(Grain { pixels: 128, points: 77 }, 0, 0), None);
        let all = GRAINS.map(|grain| (grain, (grain.tiles() - 1, 0)));
        assert!(all.iter().all(|&tile @ (grain, (x, y))| Sheet::tile(Sheet::part(grain, x, y).unwrap()) == Ok(tile)));
        let sheet = Sheet::new("0,0", "3", 800, 100).unwrap();
        let surface = Mandelbrot.load(&sheet.params()).unwrap();
        let none = surface.compute(u32::MAX, &Cancel::default()).unwrap_err();
        assert!(matches!(none, ComputeError::NoSuchTask { .. }), "{none}");
        assert!(Sheet::new("0,0", "1e-9999", 800, 100).is_err() && Sheet::new("0", "1", 800, 100).is_err());
        assert!(Mandelbrot.load(&sheet.params()[..40]).is_err());
    }
}
