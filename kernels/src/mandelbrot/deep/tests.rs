//! Compares pixels with orbits that are computed with all bits, and with those of 64-bit numbers where these suffice.

use rayon::prelude::*;

use super::*;
use crate::mandelbrot::escape::reference;
use crate::mandelbrot::grid::Grid;
use crate::mandelbrot::views;

const SIZE: (u32, u32) = (1280, 720);

fn decimal(text: &str) -> Decimal {
    Decimal::parse(text).unwrap()
}

fn place(center: &str, width: &str) -> Place {
    let (re, im) = center.split_once(',').unwrap();
    Place::of([&decimal(re), &decimal(im)], &decimal(width), SIZE.0).unwrap()
}

/// Pixels all over the picture, in groups of neighbours.
fn groups(count: u32) -> impl Iterator<Item = (u32, u32)> {
    let group = GROUP as u32;
    (0..count).map(move |i| (i * 7919 % (SIZE.0 / group) * group, i * 104_729 % SIZE.1))
}

/// Count of a point whose orbit is computed with all bits.
fn exact(place: &Place, pixel: (u32, u32), limit: u32) -> u32 {
    let mut point = place.center.clone();
    for (part, distance) in point.iter_mut().zip(place.distance(pixel, SIZE).split()) {
        part.add(&Fixed::of_wide(distance, part.limbs()), false);
    }
    let mut orbit = Orbit::begin(&point);
    orbit.follow(&point, limit, &Cancel::default()).unwrap();
    orbit.count(limit)
}

/// Returns the number of pixels of a view whose count is wrong, of so many groups.
fn wrong(name: &str, count: u32) -> usize {
    let view = views::find(name).unwrap();
    wrong_at(&place(view.center, view.width), view.iterations, count)
}

fn wrong_at(place: &Place, limit: u32, count: u32) -> usize {
    let cancel = Cancel::default();
    let deep = Deep::of(place, SIZE, limit, &cancel).unwrap();
    let groups: Vec<_> = groups(count).collect();
    let of_group = |&(column, row): &(u32, u32)| {
        let pixels: [_; GROUP] = std::array::from_fn(|i| (column + i as u32, row));
        let escapes = deep
            .escapes(Simd::chosen(), pixels.map(|pixel| place.distance(pixel, SIZE)), GROUP, limit, &cancel)
            .unwrap();
        pixels.iter().zip(escapes).filter(|(pixel, escape)| exact(place, **pixel, limit) != escape.count).count()
    };
    groups.par_iter().map(of_group).sum()
}

#[test]
fn counts_are_those_of_orbits_with_all_bits() {
    assert_eq!(["amulet", "flake"].map(|name| wrong(name, 38)), [0, 0]);
    assert_eq!(wrong("lace", 2), 0);
    // A place where 64-bit numbers have only just ceased to suffice.
    let center =
        "-1.7598171308048478136108250105617982382439999999999999999998,-0.01259331079974986538374663184326485845034";
    assert_eq!(wrong_at(&place(center, "1.00002e-15"), 20_000, 38), 0);
    // Rounding moves one of some hundred points there.
    assert!(wrong("starfish", 38) <= 1);
}

#[test]
fn there_is_no_seam_where_64_bit_numbers_suffice() {
    let (center, width, limit, cancel) = ("-0.7435669,0.1314023", "0.0022878", 3000, Cancel::default());
    let place = place(center, width);
    let deep = Deep::of(&place, SIZE, limit, &cancel).unwrap();
    let grid = Grid::new((-0.743_566_9, 0.131_402_3), 0.002_287_8, SIZE);
    let others = groups(2000).filter(|&pixel| {
        let escape = deep.escape(place.distance(pixel, SIZE), limit, &cancel).unwrap();
        let (re, im) = (grid.re(pixel.0), grid.im(pixel.1));
        escape.count != reference::escape(re, im, limit, &cancel).unwrap().count
    });
    // Rounding decides about points that are very near the set.
    assert!(others.count() <= 10);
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
    assert!(Deep::of(&place("-1.5,0", "1e-40"), SIZE, 1 << 20, &cancel).is_err());
}

#[test]
fn neighbours_are_the_same_with_each_instruction_set_and_alone() {
    for name in ["amulet", "flake"] {
        let (view, cancel) = (views::find(name).unwrap(), Cancel::default());
        let place = place(view.center, view.width);
        let deep = Deep::of(&place, SIZE, view.iterations, &cancel).unwrap();
        for (column, row) in groups(10) {
            let c = std::array::from_fn(|i| place.distance((column + i as u32, row), SIZE));
            let escapes = |simd| deep.escapes(simd, c, GROUP, view.iterations, &cancel).unwrap();
            let plain = escapes(Simd::Portable);
            assert!(Simd::available().all(|simd| escapes(simd) == plain));
            for (c, escape) in c.into_iter().zip(plain) {
                assert_eq!(deep.escape(c, view.iterations, &cancel).unwrap().count, escape.count, "{name}");
            }
        }
    }
}

#[test]
fn the_inside_of_a_small_copy_is_recognised() {
    let center = "-1.94027658588345321091739528561871158285328799747744817704454417,-0.00015063432290237573328275931307447270339033681000309832320952";
    let place = place(center, "5e-53");
    assert!(wrong_at(&place, 100_000, 20) <= 1);
    // Nobody could wait for so many steps.
    let (limit, cancel) = (u32::MAX - 1, Cancel::default());
    let deep = Deep::of(&place, SIZE, limit, &cancel).unwrap();
    for pixel in [(640, 360), (660, 300), (900, 230)] {
        assert_eq!(deep.escape(place.distance(pixel, SIZE), limit, &cancel).unwrap().count, limit);
    }
}
