//! The preset locations that `--view` selects.
//!
//! The five deep zooms come from the rust-fractal-core project. `starfish` is also a benchmark of the renderer Kalles
//! Fraktaler, and `flake` is credited to the fractal artist Dinkydau.

use super::grid::Rotation;
use super::params::{ImageParams, MAX_COORDINATE};
use crate::raster::Size;

/// Name of the preset that shows the whole set.
pub(super) const FULL: &str = "full";

/// A named region of the complex plane.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct PresetView {
    /// The name that `--view` accepts.
    pub name: &'static str,
    /// The center, in the syntax of `--center`.
    pub center: &'static str,
    /// The width in the complex plane, in the syntax of `--width`.
    pub width: &'static str,
    /// An iteration limit that is high enough for this view.
    pub max_iterations: u32,
}

/// Names of the presets, starting with the default.
pub static NAMES: &[&str] = &[
    "full", "titan", "seahorse", "elephant", "spiral", "eye", "minibrot", "amulet", "starfish", "flake", "dragon",
    "lace",
];

/// All presets, in the order of [`NAMES`]. The last five are beyond the precision of f64.
pub static VIEWS: &[PresetView] = &[
    PresetView { name: "full", center: "-0.5,0", width: "3", max_iterations: 1000 },
    PresetView { name: "titan", center: "-0.746,0.102", width: "0.004", max_iterations: 1000 },
    PresetView { name: "seahorse", center: "-0.7435669,0.1314023", width: "0.0022878", max_iterations: 3000 },
    PresetView { name: "elephant", center: "0.286931868895,0.014286693904", width: "0.00064", max_iterations: 2500 },
    PresetView { name: "spiral", center: "-0.77468061063,-0.13741688560", width: "1.5e-5", max_iterations: 4000 },
    PresetView { name: "eye", center: "-1.25066,0.02012", width: "0.00017", max_iterations: 4000 },
    PresetView { name: "minibrot", center: "-0.743643135,0.131825963", width: "1.6e-5", max_iterations: 5000 },
    PresetView {
        name: "amulet",
        center: "-1.94027658588345321091739528561871158285329803755715228746270703125,-0.00015063432290237573328275931307447270339596507504722367456943365",
        width: "1.00002e-30",
        max_iterations: 9_450,
    },
    PresetView {
        name: "starfish",
        center: "-0.0494700290631040937516922267273536301187457124882248793181049402326421947726869034279915499747594190000000000000000000,-0.6747875758446753640113920531305976563347707068224034806979997947909941983454845111514208499540310299999999999999999880",
        width: "7.11111e-50",
        max_iterations: 263_010,
    },
    PresetView {
        name: "flake",
        center: "-1.99996619445037030418434688506350579675531241540724851511761922944801584242342684381376129778868913812287046406560949864353810575744772166485672496092803920095331999999999999999999999979999999999999999999999999999999999999999,-0.00000000000000000000000000000000030013824367909383240724973039775924987346831190773335270174257280120474975614823581185647299288414075519224186504978181625478528999999999999999999999979999999999999999999999999999999999999999",
        width: "2.77557e-157",
        max_iterations: 60_000,
    },
    PresetView {
        name: "dragon",
        center: "-0.749999987350877481864108888020013802837969258626230419972587823828734338471228477079750588709551510361714463695461745528645748607681279674273355384334270208362211787387351792878073779449767292692440,0.001000038688236832013124581230049849132759425863378894883003211011278068229551274712347955044740933397589760194545872789087012331273586364914484522575986336846199522726507205442204060303594956029930",
        width: "1.92192e-191",
        max_iterations: 5_000_000,
    },
    PresetView {
        name: "lace",
        center: "-0.160671574544376235234299806562325714463713365698322466075294476769843023909577654790769037756572078750948504637062800069784283006963539070396938476002191397367130415091653379715775734728331195648418196184720437315573495294645574770752080340338379190322084091695814872716225514834195509029187461868448533384966001341735332278497598401959,1.0369425716116291171688106641088455988538567298124323080597903890054138172127708543024909014955338074002178250818737097944716605548909996311034876508441714228244078222420638636408073445850546946976971476583353238902945581912155462907695065826318848338789529151847288915828593504988849176913597129353591778847015303039106385284417320876575",
        width: "1.77778e-318",
        max_iterations: 212_138,
    },
];

/// Returns the preset with this name.
pub fn find(name: &str) -> Option<&'static PresetView> {
    VIEWS.iter().find(|view| view.name == name)
}

/// Returns true if an image of the preset [`FULL`] is too low for the set.
pub(super) fn full_view_crops_set(params: &ImageParams) -> bool {
    /// The extent of the set along the imaginary axis, rounded up.
    const SET_HEIGHT: f64 = 2.25;
    let Size { width: columns, height: rows } = params.tiling.size;
    // The preset's width is the diameter of a circle around the set, so a square image is enough at any angle.
    let min_height = if params.rotation_degrees % 180.0 == 0.0 { SET_HEIGHT } else { params.width };
    params.width * f64::from(rows) < min_height * f64::from(columns)
}

/// Returns the width in the complex plane at which an image shows the entire set, with a margin.
pub(super) fn width_to_fit_set(params: &ImageParams) -> f64 {
    /// The upper half of a polygon that encloses the set.
    const HULL: [(f64, f64); 4] = [(-2.1, 0.05), (-0.3, 1.25), (0.2, 1.15), (0.6, 0.5)];
    let Size { width: columns, height: rows } = params.tiling.size;
    let inverse_rotation = Rotation::from_degrees(-params.rotation_degrees);
    let width_to_fit_point = |(re, im): (f64, f64)| {
        // The point's offset from the center, along the image's axes.
        let (x, y) = inverse_rotation.to_plane(re - params.center.re, im - params.center.im);
        2.0 * x.abs().max(y.abs() * f64::from(columns) / f64::from(rows))
    };
    let corners = HULL.into_iter().flat_map(|(re, im)| [(re, im), (re, -im)]);
    ((corners.map(width_to_fit_point).fold(0.0, f64::max) * 10.0).ceil() / 10.0).min(MAX_COORDINATE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_match_presets() {
        assert!(VIEWS.iter().map(|view| view.name).eq(NAMES.iter().copied()));
        assert!(NAMES.iter().all(|name| find(name).is_some()));
        assert_eq!(find("nowhere"), None);
    }
}
