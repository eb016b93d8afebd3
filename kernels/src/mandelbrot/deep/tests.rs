//! Compares pixels with orbits computed in full precision, and with the f64 kernel where that is accurate.
//!
//! The view `dragon` is not compared, because its full-precision orbits take minutes.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use rayon::prelude::*;

use super::orbit::Iteration;
use super::*;
use crate::mandelbrot::escape::reference::{self, Escape};
use crate::mandelbrot::grid::{Grid, Point};
use crate::mandelbrot::views;

const SIZE: Size = Size::new(1280, 720);

fn decimal(text: &str) -> Decimal {
    Decimal::parse(text).unwrap()
}

fn place(center: &str, width: &str) -> Place {
    let (re, im) = center.split_once(',').unwrap();
    Place::of([&decimal(re), &decimal(im)], &decimal(width), SIZE.width).unwrap()
}

/// Pixels all over the image.
fn pixels(count: u32) -> impl Iterator<Item = (u32, u32)> {
    (0..count).map(|i| (i * 7919 % SIZE.width, i * 104_729 % SIZE.height))
}

fn offsets(place: &Place, count: u32) -> Vec<Wide> {
    pixels(count).map(|(column, row)| place.distance(column, row, SIZE, Rotation::NONE)).collect()
}

fn escapes(place: &Place, offsets: &[Wide], limit: u32) -> Vec<Escape> {
    let cancel = Cancel::default();
    Deep::of(place, SIZE, limit, &cancel).unwrap().escapes(Simd::chosen(), offsets.to_vec(), limit, &cancel).unwrap()
}

/// The count of a point whose orbit is computed in full precision.
fn exact(place: &Place, offset: Wide, limit: u32) -> u32 {
    let mut point = place.center.clone();
    for (part, offset) in point.iter_mut().zip(offset.split()) {
        part.add(&Fixed::of_wide(offset, part.limbs()), false);
    }
    let mut orbit = Iteration::new(&point);
    let escapes = |_: &u32| {
        orbit.advance();
        orbit.has_escaped()
    };
    (1..limit).find(escapes).unwrap_or(limit)
}

/// Returns how many of `count` pixels are wrong.
fn wrong_at(place: &Place, limit: u32, count: u32) -> usize {
    let offsets = offsets(place, count);
    let escapes = escapes(place, &offsets, limit);
    offsets.par_iter().zip(escapes).filter(|(offset, escape)| exact(place, **offset, limit) != escape.count).count()
}

fn wrong(name: &str, count: u32) -> usize {
    let view = views::find(name).unwrap();
    wrong_at(&place(view.center, view.width), view.iterations, count)
}

/// Finds a minibrot near i that is about 10^(-2 * `digits`) wide.
fn minibrot_near_i(digits: u32, re: u32, im: u32) -> Minibrot {
    let center = format!("{re}e-{digits},1.{im:0>width$}", width = digits as usize);
    Minibrot::near(&center, &format!("400e-{digits}"), 100_000, &Cancel::default()).unwrap().unwrap()
}

#[test]
fn counts_are_those_of_orbits_with_all_bits() {
    assert_eq!(["amulet", "flake"].map(|name| wrong(name, 304)), [0, 0]);
    assert_eq!(wrong("lace", 16), 0);
    let center =
        "-1.7598171308048478136108250105617982382439999999999999999998,-0.01259331079974986538374663184326485845034";
    assert_eq!(wrong_at(&place(center, "1.00002e-15"), 20_000, 304), 0);
    // Rounding changes about one in 300 counts here.
    assert!(wrong("starfish", 304) <= 1);
}

#[test]
fn no_approximation_step_skips_a_rebase() {
    // The location `rug` of rust-fractal-core. Its reference orbit passes closer to 0 than the deltas of its pixels.
    let center = "-0.7985611590204708567171630392809740137619313134790635328292948548669324869519,\
                  -0.1659296203839650236898870138072480490346065399244869387004276756584620522659";
    assert_eq!(wrong_at(&place(center, "2.14e-56"), 100000, 100), 0);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, max_shrink_iters: 0, rng_seed: RngSeed::Fixed(39), ..ProptestConfig::default() })]

    #[test]
    fn counts_around_minibrots_of_any_depth_are_exact(digits in 10..550_u32, (re, im) in (1..99_u32, 1..99_u32)) {
        let Minibrot { center, width, period } = minibrot_near_i(digits, re, im);
        let (place, limit) = (place(&center, &width), 25 * period);
        prop_assert_eq!(wrong_at(&place, limit, 48), 0, "{} wide", width);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(39), ..ProptestConfig::default() })]

    #[test]
    fn a_square_is_accurate_to_the_last_limb(whole in 0..1000_u64, digits in prop::collection::vec(0..10_u8, 1..150)) {
        // The square of a decimal fraction has twice as many decimals, which schoolbook multiplication gives exactly.
        let all: Vec<u64> = std::iter::once(whole).chain(digits.iter().map(|digit| u64::from(*digit))).collect();
        let mut columns = vec![0; 2 * all.len() - 1];
        (0..all.len().pow(2)).for_each(|n| columns[n / all.len() + n % all.len()] += all[n / all.len()] * all[n % all.len()]);
        for i in (1..columns.len()).rev() {
            (columns[i - 1], columns[i]) = (columns[i - 1] + columns[i] / 10, columns[i] % 10);
        }
        let limbs = digits.len() / 19 + 2;
        let expected = Fixed::of_decimals(false, columns[0], columns[1..].iter().map(|digit| *digit as u8), limbs);
        let mut square = Fixed::zero(limbs);
        square.set_square(&Fixed::of_decimals(true, whole, digits.into_iter(), limbs));
        prop_assert!(square.is_at(&expected), "{square:?} {expected:?}");
    }
}

#[test]
fn there_is_no_seam_where_64_bit_numbers_suffice() {
    let place = place("-0.7435669,0.1314023", "0.0022878");
    let limit = 3000;
    for rotation in [0.0, 33.0].map(Rotation::degrees) {
        let grid = Grid::new(Point::new(-0.743_566_9, 0.131_402_3), 0.002_287_8, SIZE).rotated(rotation);
        let offsets: Vec<Wide> =
            pixels(2000).map(|(column, row)| place.distance(column, row, SIZE, rotation)).collect();
        let others = pixels(2000).zip(escapes(&place, &offsets, limit)).filter(|((column, row), escape)| {
            let (re, im) = grid.point(*column, *row);
            escape.count != reference::escape(re, im, limit, &Cancel::default()).unwrap().count
        });
        // Rounding decides the count of points that are very near the set.
        let others = others.count();
        assert!(others <= 10, "{others}");
    }
}

#[test]
fn a_place_is_read_as_it_was_written_and_nothing_else_is() {
    let view = views::find("dragon").unwrap();
    let place = place(view.center, view.width);
    let bytes = place.encode();
    assert_eq!(Place::decode(&bytes), Some(place));
    for length in 0..bytes.len() {
        assert_eq!(Place::decode(&bytes[..length]), None);
    }
}

#[test]
fn a_set_cancel_ends_the_orbit() {
    let cancel = Cancel::default();
    cancel.set();
    assert!(Deep::of(&place("-1.5,0", "1e-400"), SIZE, 1 << 20, &cancel).is_err());
}

#[test]
fn a_pixel_depends_neither_on_its_group_nor_on_the_instruction_set() {
    let named = ["spiral", "amulet", "starfish", "flake"].map(|name| views::find(name).unwrap());
    let minibrots = [100, 180, 330].map(|digits| minibrot_near_i(digits, 10, 1));
    let named = named.iter().map(|view| (place(view.center, view.width), view.iterations));
    for (place, limit) in named.chain(minibrots.iter().map(|it| (place(&it.center, &it.width), 40 * it.period))) {
        let offsets = offsets(&place, 100);
        let cancel = Cancel::default();
        let deep = Deep::of(&place, SIZE, limit, &cancel).unwrap();
        let alone = |offset: &Wide| deep.escapes(Simd::Portable, [*offset], limit, &cancel).unwrap()[0];
        let expected: Vec<Escape> = offsets.iter().map(alone).collect();
        for simd in Simd::available() {
            assert_eq!(deep.escapes(simd, offsets.clone(), limit, &cancel).unwrap(), expected, "{simd:?}");
        }
    }
}

#[test]
fn the_interior_of_a_minibrot_is_detected_at_every_depth() {
    // Nobody could wait for this many iterations.
    let limit = u32::MAX - 1;
    for digits in [10, 100, 180, 330] {
        let Minibrot { center, width, period } = minibrot_near_i(digits, 10, 1);
        let at_nucleus = place(&center, &width);
        assert_eq!(at_nucleus.orbit(None, limit, &Cancel::default()).unwrap().last(), period as usize);
        // A center that is inside, but far from the nucleus.
        let mut inside = at_nucleus.coarser(0.01);
        inside.center[0].add(&Fixed::of_wide(at_nucleus.step.times(20.0, 0.0), inside.center[0].limbs()), false);
        for place in [at_nucleus.coarser(0.02), inside] {
            assert!(escapes(&place, &offsets(&place, 50), limit).iter().all(|escape| escape.count == limit));
        }
    }
}

#[test]
fn newton_finds_known_minibrots() {
    let near = |center, width| Minibrot::near(center, width, 10_000, &Cancel::default()).unwrap();
    let Minibrot { center, width, period } = near("-1.77,0.002", "0.1").unwrap();
    assert!(center.starts_with("-1.754877666246") && center.ends_with(",0"), "{center}");
    assert_eq!((&width[..4], &width[7..], period), ("1.52", "e-1", 3));
    let Minibrot { center, period, .. } = near("0.0000000000065257,0.9999999999967437", "1e-14").unwrap();
    assert!(center.starts_with("0.000000000006525741376844194") && period == 31, "{center} {period}");
    assert_eq!([near("3,3", "0.1"), near("x", "1"), near("0,0", "0")], [None, None, None]);
}
