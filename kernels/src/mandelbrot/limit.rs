//! Looks at some points of a picture before it is computed, to find a good limit of iterations.

use super::deep::{Deep, Place};
use super::escape::Cancelled;
use super::escape::reference::{Escape, escape};
use super::params::Params;
use super::shortcuts::never_escapes;
use crate::Cancel;

/// Words for a person who waits.
pub(super) const SEARCHING: &str = "is choosing an iteration limit; pass --iterations N to skip this step";

/// Points that are looked at, across and down.
const LOOKS: (u32, u32) = (24, 14);
/// The first limit that is tried, and the last.
const FIRST: u32 = 1 << 10;
const LAST: u32 = 1 << 23;
/// Largest part of the points that may escape in the last doubling of the limit, as a divisor.
const FEW: usize = 100;

/// Returns points all over a picture with this many across and down.
fn looks((across, down): (u32, u32)) -> impl Iterator<Item = (u32, u32)> {
    let place =
        |number: u32, looks: u32, points: u32| ((number * 2 + 1) * points.div_ceil(looks * 2).max(1)).min(points - 1);
    (0..LOOKS.0 * LOOKS.1)
        .map(move |look| (place(look % LOOKS.0, LOOKS.0, across), place(look / LOOKS.0, LOOKS.1, down)))
}

/// Returns the counts of some points, without those that don't escape. `deep` is the orbit so far, if the picture needs one.
fn counts(params: &Params, limit: u32, deep: &mut Option<Deep>) -> Vec<u32> {
    let (size, cancel) = (params.points(), Cancel::default());
    if let Some(place) = &params.deep {
        let further = match deep.take() {
            Some(deep) => deep.further(place, size, limit, &cancel),
            None => Deep::of(place, size, limit, &cancel),
        };
        let deep = deep.insert(further.expect("nobody cancels it"));
        return deep_counts(deep, place, size, limit, &cancel).expect("nobody cancels it");
    }
    let grid = params.grid();
    let count = |(column, row)| escape(grid.re(column), grid.im(row), limit, &cancel).expect("nobody cancels it").count;
    looks(size).map(count).filter(|&count| count < limit).collect()
}

/// Returns the counts of some points all over a deep picture, without those that don't escape.
pub(super) fn deep_counts(
    deep: &Deep,
    place: &Place,
    size: (u32, u32),
    limit: u32,
    cancel: &Cancel,
) -> Result<Vec<u32>, Cancelled> {
    let mut counts = Vec::new();
    for point in looks(size) {
        let Escape { count, .. } = deep.escape(place.distance(point, size), limit, cancel)?;
        counts.extend((count < limit).then_some(count));
    }
    Ok(counts)
}

/// Finds a limit that hardly any point of the picture reaches but those that never escape.
pub(super) fn find(params: &Params) -> u32 {
    if params.deep.is_some() && never_escapes(params.center.0, params.center.1) {
        return FIRST;
    }
    let (mut limit, mut deep) = (FIRST, None);
    loop {
        let counts = counts(params, limit, &mut deep);
        let late = counts.iter().filter(|&&count| count > limit / 2).count();
        let have_all_escaped = counts.len() == (LOOKS.0 * LOOKS.1) as usize;
        match counts.iter().max() {
            Some(most) if have_all_escaped || late <= counts.len() / FEW => return (2 * most).max(FIRST),
            Some(_) if limit == LAST => return LAST,
            // All of it is inside, as far as one can tell: a low limit shows that too.
            None if limit == LAST => return FIRST,
            _ => limit *= 2,
        }
    }
}
