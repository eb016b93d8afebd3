//! Numerical fluxes for the one-dimensional shallow-water equations, using a second-order Godunov method.
//!
//! Gravity and the mean depth are both 1. With depth h, velocity u along the x axis and transverse velocity v,
//! the equations are (LeVeque, *Finite Volume Methods for Hyperbolic Problems*, 2002, ch. 13):
//!
//! ```text
//! h_t    + (hu)_x         = 0
//! (hu)_t + (hu² + h²/2)_x = 0
//! (hv)_t + (huv)_x        = 0
//! ```
//!
//! 1. Slopes are limited with van Leer's monotonized central (MC) limiter (LeVeque, ch. 6).
//! 2. The values at each cell edge are advanced by half a time step in the variables h, u and v (MUSCL-Hancock; Toro,
//!    *Riemann Solvers and Numerical Methods for Fluid Dynamics*, 2009, ch. 14).
//! 3. The values on both sides of an edge are combined into the Rusanov flux (LeVeque, ch. 12).
//!
//! The code uses only +, -, *, /, comparisons and square roots, and no fused operations. Results are therefore
//! bit-identical on every platform.

/// The layout of a line buffer, which stores three fields for a line of cells: h at offset 0, u at `stride` and v at
/// `2 * stride`.
#[derive(Debug, Clone, Copy)]
pub(super) struct LineLayout {
    /// Offset between consecutive fields.
    pub(super) stride: usize,
    /// Number of cells to read from each field, which is the number of fluxes to compute. At most `stride`.
    pub(super) flux_count: usize,
    /// The time step divided by the cell size.
    pub(super) dt_over_dx: f64,
}

/// One value for each of the three equations: either the state of the water at a point, or a flux through an edge.
#[derive(Debug, Clone, Copy)]
struct FieldValues {
    /// In a state, the depth. In a flux, the flux of mass.
    h: f64,
    /// In a state, the velocity along the x axis. In a flux, the flux of the momentum hu.
    u: f64,
    /// In a state, the transverse velocity. In a flux, the flux of the momentum hv.
    v: f64,
}

/// Returns the smaller value. Unlike `f64::min`, the result is fully specified for signed zeros and NaN.
#[inline(always)]
fn min(a: f64, b: f64) -> f64 {
    if a < b { a } else { b }
}

/// Returns the larger value. See [`min`] for why this does not use `f64::max`.
#[inline(always)]
fn max(a: f64, b: f64) -> f64 {
    if a > b { a } else { b }
}

/// Returns half of the MC-limited slope at `center`, which is the change from the cell's center to its edge.
#[inline(always)]
fn half_slope(before: f64, center: f64, after: f64) -> f64 {
    let backward_diff = center - before;
    let forward_diff = after - center;
    let half_central_diff = 0.25 * (backward_diff + forward_diff);
    let positive_slope = min(min(backward_diff, forward_diff), half_central_diff);
    let negative_slope = max(max(backward_diff, forward_diff), half_central_diff);
    max(positive_slope, 0.0) + min(negative_slope, 0.0)
}

/// Predicts the state at an edge of the cell `center`, half a time step ahead. `side` is 1 for the edge shared with
/// `after`, and -1 for the edge shared with `before`.
#[inline(always)]
fn predict_at_edge(
    before: FieldValues,
    center: FieldValues,
    after: FieldValues,
    dt_over_dx: f64,
    side: f64,
) -> FieldValues {
    let h_half_slope = half_slope(before.h, center.h, after.h);
    let u_half_slope = half_slope(before.u, center.u, after.u);
    let v_half_slope = half_slope(before.v, center.v, after.v);
    FieldValues {
        h: center.h + side * h_half_slope - dt_over_dx * (center.u * h_half_slope + center.h * u_half_slope),
        u: center.u + side * u_half_slope - dt_over_dx * (center.u * u_half_slope + h_half_slope),
        v: center.v + side * v_half_slope - dt_over_dx * (center.u * v_half_slope),
    }
}

/// Returns the flux through an edge, given the states on its two sides.
#[inline(always)]
fn rusanov_flux(left: FieldValues, right: FieldValues) -> FieldValues {
    let wave_speed = max(left.u.abs(), right.u.abs()) + max(left.h, right.h).sqrt();
    let left_momentum = left.h * left.u;
    let right_momentum = right.h * right.u;
    // These sums over both sides are twice the fluxes. They are halved at the end.
    let mass_flux = left_momentum + right_momentum - wave_speed * (right.h - left.h);
    let pressure_sum = 0.5 * (left.h * left.h + right.h * right.h);
    let normal_momentum_flux = left_momentum * left.u + right_momentum * right.u + pressure_sum
        - wave_speed * (right_momentum - left_momentum);
    let transverse_momentum_flux =
        left_momentum * left.v + right_momentum * right.v - wave_speed * (right.h * right.v - left.h * left.v);
    FieldValues { h: 0.5 * mass_flux, u: 0.5 * normal_momentum_flux, v: 0.5 * transverse_momentum_flux }
}

/// Splits a line buffer into its h, u and v fields.
#[inline(always)]
fn split_fields(line: &[f64], layout: LineLayout) -> [&[f64]; 3] {
    let LineLayout { stride, flux_count, .. } = layout;
    [&line[..flux_count], &line[stride..][..flux_count], &line[2 * stride..][..flux_count]]
}

/// Computes the flux between each cell of `left` and the corresponding cell of `right`, and stores it in `out`.
///
/// Each flux depends on four consecutive cells, taken from the same index of `before`, `left`, `right` and `after`.
#[inline(always)]
pub(super) fn compute_fluxes(
    layout: LineLayout,
    before: &[f64],
    left: &[f64],
    right: &[f64],
    after: &[f64],
    out: &mut [f64],
) {
    let LineLayout { stride, flux_count, dt_over_dx } = layout;
    let [before, left, right, after] = [before, left, right, after].map(|line| split_fields(line, layout));
    let (out_h, rest) = out.split_at_mut(stride);
    let (out_u, out_v) = rest.split_at_mut(stride);
    let out_h = &mut out_h[..flux_count];
    let out_u = &mut out_u[..flux_count];
    let out_v = &mut out_v[..flux_count];
    for i in 0..flux_count {
        let cell = |line: [&[f64]; 3]| FieldValues { h: line[0][i], u: line[1][i], v: line[2][i] };
        let before = cell(before);
        let left = cell(left);
        let right = cell(right);
        let after = cell(after);
        let left_of_edge = predict_at_edge(before, left, right, dt_over_dx, 1.0);
        let right_of_edge = predict_at_edge(left, right, after, dt_over_dx, -1.0);
        let flux = rusanov_flux(left_of_edge, right_of_edge);
        out_h[i] = flux.h;
        out_u[i] = flux.u;
        out_v[i] = flux.v;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cell(h: f64, u: f64, v: f64) -> FieldValues {
        FieldValues { h, u, v }
    }

    #[test]
    fn slope_is_exact_on_linear_data_and_zero_at_extrema() {
        assert_eq!(half_slope(1.0, 3.0, 5.0), 1.0);
        assert_eq!(half_slope(5.0, 3.0, 1.0), -1.0);
        assert_eq!(half_slope(1.0, 3.0, 2.0), 0.0);
        assert_eq!(half_slope(0.0, 1.0, 100.0), 1.0, "an edge value must not overshoot the neighboring cell");
    }

    #[test]
    fn flux_between_equal_cells_is_analytic_flux() {
        let state = cell(2.0, 3.0, 5.0);
        let flux = rusanov_flux(state, state);
        assert_eq!([flux.h, flux.u, flux.v], [6.0, 2.0 * 9.0 + 2.0, 30.0]);
    }

    #[test]
    fn water_flows_symmetrically_from_deep_to_shallow() {
        let deep = cell(1.5, 0.0, 0.0);
        let shallow = cell(1.0, 0.0, 0.0);
        assert!(rusanov_flux(deep, shallow).h > 0.0);
        assert_eq!(rusanov_flux(shallow, deep).h, -rusanov_flux(deep, shallow).h);
    }

    #[test]
    fn line_fluxes_match_per_cell_fluxes() {
        let layout = LineLayout { stride: 5, flux_count: 4, dt_over_dx: 0.3 };
        let create_line =
            |shift: usize| -> Vec<f64> { (0..15).map(|i| 1.0 + ((i + shift) * 7 % 5) as f64 / 9.0).collect() };
        let [before, left, right, after] = [0, 1, 2, 3].map(create_line);
        let mut out = vec![0.0; 15];
        compute_fluxes(layout, &before, &left, &right, &after, &mut out);
        for i in 0..4 {
            let [before, left, right, after] =
                [&before, &left, &right, &after].map(|line| cell(line[i], line[5 + i], line[10 + i]));
            let expected = rusanov_flux(
                predict_at_edge(before, left, right, 0.3, 1.0),
                predict_at_edge(left, right, after, 0.3, -1.0),
            );
            assert_eq!([out[i], out[5 + i], out[10 + i]], [expected.h, expected.u, expected.v]);
        }
        assert_eq!([out[4], out[9], out[14]], [0.0; 3]);
    }
}
