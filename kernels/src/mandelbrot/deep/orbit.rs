//! The orbit of the picture's centre, to which the orbits of all pixels are compared.

use super::fixed::Fixed;
use super::wide::Wide;
use crate::Cancel;
use crate::mandelbrot::escape::Cancelled;

/// Steps between two looks at `cancel`.
const STEPS_PER_LOOK: usize = 1 << 10;

/// Size below which a point is kept with an exponent of its own too.
pub(super) const TINY: f64 = f64::from_bits((1023 - 450) << 52);

/// Points of an orbit, from 0 on.
#[derive(Debug, Clone)]
pub(in crate::mandelbrot) struct Orbit {
    pub(super) points: Vec<[f64; 2]>,
    /// Points that are smaller than [`TINY`], by their number.
    tiny: Vec<(usize, Wide)>,
    /// The last point, with all its bits.
    end: [Fixed; 2],
    /// An earlier point and its number, to recognise a cycle.
    saved: ([Fixed; 2], usize),
    /// The earlier point that the last one has come back to. The centre is inside the set then, and goes round from there.
    pub(super) cycle: Option<usize>,
}

impl Orbit {
    /// The beginning of a point's orbit.
    pub(super) fn begin(center: &[Fixed; 2]) -> Self {
        let zero = center.clone().map(|part| part.cleared());
        let mut orbit = Self { points: Vec::new(), tiny: Vec::new(), end: zero.clone(), saved: (zero, 0), cycle: None };
        orbit.note_end();
        orbit
    }

    /// Follows the point until it has escaped, or has made `limit` steps in all.
    pub(super) fn follow(&mut self, center: &[Fixed; 2], limit: u32, cancel: &Cancel) -> Result<(), Cancelled> {
        let [mut xx, mut yy, mut xy] = [center[0].cleared(), center[0].cleared(), center[0].cleared()];
        let mut scratch = Vec::new();
        while self.points.len() <= limit as usize && !self.has_escaped() && self.cycle.is_none() {
            if self.points.len().is_multiple_of(STEPS_PER_LOOK) && cancel.is_set() {
                return Err(Cancelled);
            }
            let [x, y] = &mut self.end;
            xx.set_product(x, x, &mut scratch);
            yy.set_product(y, y, &mut scratch);
            xy.set_product(x, y, &mut scratch);
            xx.add(&yy, true);
            xx.add(&center[0], false);
            xy.double();
            xy.add(&center[1], false);
            std::mem::swap(x, &mut xx);
            std::mem::swap(y, &mut xy);
            self.note_end();
            self.look_for_cycle();
        }
        Ok(())
    }

    /// Notes if the last point is a saved one, as far as any pixel can tell. Saves it at times that double.
    fn look_for_cycle(&mut self) {
        let (saved, number) = &self.saved;
        if self.points.last() == self.points.get(*number)
            && self.end.iter().zip(saved).all(|(end, saved)| end.is_at(saved))
        {
            self.cycle = Some(*number);
        } else if self.last().is_power_of_two() {
            self.saved = (self.end.clone(), self.last());
        }
    }

    fn note_end(&mut self) {
        let [x, y] = self.end.each_ref().map(Fixed::to_wide);
        let (re, im) = (x.parts().0, y.parts().0);
        if re.abs().max(im.abs()) < TINY {
            self.tiny.push((self.points.len(), x.plus(y.times(0.0, 1.0))));
        }
        self.points.push([re, im]);
    }

    fn has_escaped(&self) -> bool {
        self.points.last().is_some_and(|[re, im]| re * re + im * im > 4.0)
    }

    /// A point with its own exponent.
    pub(super) fn wide(&self, number: usize) -> Wide {
        match self.tiny.binary_search_by_key(&number, |(number, _)| *number) {
            Ok(found) => self.tiny[found].1,
            Err(_) => Wide::new(self.points[number][0], self.points[number][1], 0),
        }
    }

    /// The centre's count: the limit if it doesn't escape.
    #[cfg(test)]
    pub(super) fn count(&self, limit: u32) -> u32 {
        if self.has_escaped() { self.last() as u32 } else { limit }
    }

    /// The number of the last point.
    pub(super) fn last(&self) -> usize {
        self.points.len() - 1
    }
}
