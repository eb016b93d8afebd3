//! A rotating shallow-water model on a grid of square cells with periodic boundaries.
//!
//! Each time step consists of two one-dimensional updates (sweeps): one along the rows and one along the columns. Their
//! order alternates between steps (Strang splitting; LeVeque, *Finite Volume Methods for Hyperbolic Problems*, 2002,
//! ch. 19). The sweeps conserve mass, because each flux from [`super::flux`] is subtracted from one cell and added to
//! its neighbor. The Coriolis force is then applied as a rotation of the momentum. The rotation is computed with the
//! Cayley transform, which needs no trigonometric functions and preserves the magnitude of the momentum.

use super::flux::{LineLayout, compute_fluxes};
use super::initial_state;
use super::params::WeatherParams;
use crate::kernel::{CancelFlag, Cancelled};
use crate::simd::Simd;

/// Maximum number of cells that a wave may travel in one time step. The scheme is stable up to 1 (the CFL condition).
const COURANT_NUMBER: f64 = 0.8;

/// The Coriolis parameter, in units where the domain's shorter side and the speed of long waves are both 1. With this
/// value, eddies that are a quarter as wide as the shorter side persist.
pub(super) const CORIOLIS: f64 = 4.0;

/// Number of ghost cells at each end of a row. They are copied from the opposite end to make the row periodic.
const GHOST_CELLS: usize = 2;

/// The simulation state: the depth `h` and the momenta `hu` and `hv` of each cell, in row-major order.
pub(super) struct ShallowWaterModel {
    columns: usize,
    rows: usize,
    h: Vec<f64>,
    hu: Vec<f64>,
    hv: Vec<f64>,
    /// The time step divided by the cell size.
    dt_over_dx: f64,
    /// Cosine and sine of the Coriolis rotation per time step.
    rotation: (f64, f64),
    buffers: SweepBuffers,
}

/// Scratch buffers for the sweeps. Each buffer holds one line: the three fields of one grid row (or their fluxes),
/// stored one after another as [`LineLayout`] describes.
struct SweepBuffers {
    /// A sliding window of four adjacent lines.
    lines: [Vec<f64>; 4],
    /// A copy of the first line from before the sweep, needed when the window wraps around.
    first_line: Vec<f64>,
    /// The fluxes into and out of the line being updated.
    fluxes: [Vec<f64>; 2],
    /// The flux into the first line, which is also the flux out of the last line.
    first_flux: Vec<f64>,
}

/// Returns a time step that satisfies the CFL condition for the most extreme possible initial state.
///
/// Let c be the celerity: the speed of a wave relative to the water, which is the square root of the depth. The
/// invariant u ± 2c is constant across a simple wave (LeVeque 2002, ch. 13). Starting from rest, the wave speed |u| + c
/// therefore stays below 2 max(c) - min(c).
pub(super) fn time_step(params: &WeatherParams) -> f64 {
    let max_wave_height = params.max_perturbation * initial_state::MAX_TOTAL_WAVE_HEIGHT;
    let max_celerity = (1.0 + initial_state::MAX_TOTAL_BUMP_HEIGHT + max_wave_height).sqrt();
    let min_celerity = (1.0 - max_wave_height).sqrt();
    COURANT_NUMBER * initial_state::cell_size(params.grid) / (2.0 * max_celerity - min_celerity)
}

impl ShallowWaterModel {
    /// Creates the model in the initial state of ensemble member `member`.
    pub(super) fn new(params: &WeatherParams, member: u32, cancel: &CancelFlag) -> Result<Self, Cancelled> {
        let h = initial_state::depths(params, member, cancel).ok_or(Cancelled)?;
        let cell_count = h.len();
        let columns = params.grid.width as usize;
        let rows = params.grid.height as usize;
        let dt = time_step(params);
        let half_angle = 0.5 * CORIOLIS * dt;
        let denominator = 1.0 + half_angle * half_angle;
        let new_line = || vec![0.0; 3 * (columns + 2 * GHOST_CELLS)];
        Ok(Self {
            columns,
            rows,
            h,
            hu: vec![0.0; cell_count],
            hv: vec![0.0; cell_count],
            dt_over_dx: dt / initial_state::cell_size(params.grid),
            rotation: ((1.0 - half_angle * half_angle) / denominator, 2.0 * half_angle / denominator),
            buffers: SweepBuffers {
                lines: [new_line(), new_line(), new_line(), new_line()],
                first_line: new_line(),
                fluxes: [new_line(), new_line()],
                first_flux: new_line(),
            },
        })
    }

    /// Returns the depth of each cell, in row-major order.
    pub(super) fn into_depths(self) -> Vec<f64> {
        self.h
    }

    /// Returns `true` if every depth is finite and positive.
    pub(super) fn is_stable(&self) -> bool {
        self.h.iter().all(|&depth| depth > 0.0 && depth < f64::INFINITY)
    }

    /// Advances the model by one time step. The result is bit-identical for every instruction set.
    pub(super) fn step(&mut self, step_index: u32, simd: Simd, cancel: &CancelFlag) -> Result<(), Cancelled> {
        match simd.or_fallback() {
            // NEON is a baseline feature on aarch64, so the generic code already uses it.
            Simd::Portable | Simd::Neon => self.step_generic(step_index, cancel),
            #[cfg(target_arch = "x86_64")]
            #[expect(unsafe_code, reason = "calls a `target_feature` function after runtime detection")]
            // SAFETY: `or_fallback` only returns instruction sets that the CPU supports, and AVX-512 implies AVX2.
            Simd::Avx2 | Simd::Avx512 => unsafe { self.step_avx2(step_index, cancel) },
            #[cfg(not(target_arch = "x86_64"))]
            Simd::Avx2 | Simd::Avx512 => {
                unreachable!("`or_fallback` never returns an x86 instruction set on this target")
            }
        }
    }

    #[cfg(target_arch = "x86_64")]
    #[target_feature(enable = "avx2")]
    fn step_avx2(&mut self, step_index: u32, cancel: &CancelFlag) -> Result<(), Cancelled> {
        self.step_generic(step_index, cancel)
    }

    #[inline(always)]
    fn step_generic(&mut self, step_index: u32, cancel: &CancelFlag) -> Result<(), Cancelled> {
        if step_index.is_multiple_of(2) {
            self.sweep_rows(cancel)?;
            self.sweep_columns(cancel)?;
        } else {
            self.sweep_columns(cancel)?;
            self.sweep_rows(cancel)?;
        }
        self.apply_coriolis(cancel)
    }

    /// Returns the offset between consecutive fields in a line buffer.
    fn stride(&self) -> usize {
        self.columns + 2 * GHOST_CELLS
    }

    /// Applies the horizontal fluxes.
    #[inline(always)]
    fn sweep_rows(&mut self, cancel: &CancelFlag) -> Result<(), Cancelled> {
        let columns = self.columns;
        let stride = self.stride();
        let layout = LineLayout { stride, flux_count: columns + 1, dt_over_dx: self.dt_over_dx };
        let SweepBuffers { lines: [line, ..], fluxes: [flux, _], .. } = &mut self.buffers;
        let h_and_hu_rows = self.h.chunks_exact_mut(columns).zip(self.hu.chunks_exact_mut(columns));
        for ((h, hu), hv) in h_and_hu_rows.zip(self.hv.chunks_exact_mut(columns)) {
            if cancel.is_set() {
                return Err(Cancelled);
            }
            load_line(h, hu, hv, line, stride, GHOST_CELLS);
            // Fill the ghost cells at both ends.
            for field in line.chunks_exact_mut(stride) {
                field.copy_within(columns..columns + GHOST_CELLS, 0);
                field.copy_within(GHOST_CELLS..2 * GHOST_CELLS, columns + GHOST_CELLS);
            }
            compute_fluxes(layout, line, &line[1..], &line[2..], &line[3..], flux);
            for (field, flux) in [h, hu, hv].into_iter().zip(flux.chunks_exact(stride)) {
                apply_fluxes(field, flux, &flux[1..], self.dt_over_dx);
            }
        }
        Ok(())
    }

    /// Applies the vertical fluxes. All columns are updated together, one row at a time. The sliding window holds the
    /// values of four rows from before the update.
    ///
    /// In this direction `hv` is the normal momentum and `hu` the transverse one, so the two are passed in swapped
    /// order.
    #[inline(always)]
    fn sweep_columns(&mut self, cancel: &CancelFlag) -> Result<(), Cancelled> {
        let columns = self.columns;
        let rows = self.rows;
        let stride = self.stride();
        let layout = LineLayout { stride, flux_count: columns, dt_over_dx: self.dt_over_dx };
        let SweepBuffers { lines, first_line, fluxes: [flux_in, flux_out], first_flux } = &mut self.buffers;
        let h = &mut self.h;
        let hu = &mut self.hu;
        let hv = &mut self.hv;
        for (line, row) in lines.iter_mut().zip([rows - 2, rows - 1, 0, 1]) {
            let cells = row * columns..(row + 1) * columns;
            load_line(&h[cells.clone()], &hv[cells.clone()], &hu[cells], line, stride, 0);
        }
        first_line.copy_from_slice(&lines[2]);
        compute_fluxes(layout, &lines[0], &lines[1], &lines[2], &lines[3], first_flux);
        flux_in.copy_from_slice(first_flux);
        for row in 0..rows {
            if cancel.is_set() {
                return Err(Cancelled);
            }
            lines.rotate_left(1);
            if row + 2 < rows {
                let cells = (row + 2) * columns..(row + 3) * columns;
                load_line(&h[cells.clone()], &hv[cells.clone()], &hu[cells], &mut lines[3], stride, 0);
            } else {
                lines[3].copy_from_slice(first_line);
            }
            if row + 1 < rows {
                compute_fluxes(layout, &lines[0], &lines[1], &lines[2], &lines[3], flux_out);
            } else {
                flux_out.copy_from_slice(first_flux);
            }
            let cells = row * columns..(row + 1) * columns;
            let fields = [&mut h[cells.clone()], &mut hv[cells.clone()], &mut hu[cells]];
            let field_fluxes = flux_in.chunks_exact(stride).zip(flux_out.chunks_exact(stride));
            for (field, (inflow, outflow)) in fields.into_iter().zip(field_fluxes) {
                apply_fluxes(field, inflow, outflow, self.dt_over_dx);
            }
            std::mem::swap(flux_in, flux_out);
        }
        Ok(())
    }

    /// Rotates each cell's momentum clockwise by one time step's Coriolis deflection.
    #[inline(always)]
    fn apply_coriolis(&mut self, cancel: &CancelFlag) -> Result<(), Cancelled> {
        let (cosine, sine) = self.rotation;
        let momentum_rows = self.hu.chunks_exact_mut(self.columns).zip(self.hv.chunks_exact_mut(self.columns));
        for (hu, hv) in momentum_rows {
            if cancel.is_set() {
                return Err(Cancelled);
            }
            for (hu, hv) in hu.iter_mut().zip(hv) {
                (*hu, *hv) = (cosine * *hu + sine * *hv, cosine * *hv - sine * *hu);
            }
        }
        Ok(())
    }
}

/// Converts a row's depths and momenta to depths and velocities, and stores them in the buffer `line`. The fields of
/// `line` are `stride` apart, and the first `offset` values of each field are skipped.
#[inline(always)]
fn load_line(
    h: &[f64],
    normal_momentum: &[f64],
    transverse_momentum: &[f64],
    line: &mut [f64],
    stride: usize,
    offset: usize,
) {
    let cell_count = h.len();
    let (line_h, rest) = line.split_at_mut(stride);
    let (line_u, line_v) = rest.split_at_mut(stride);
    let line_h = &mut line_h[offset..][..cell_count];
    let line_u = &mut line_u[offset..][..cell_count];
    let line_v = &mut line_v[offset..][..cell_count];
    let normal_momentum = &normal_momentum[..cell_count];
    let transverse_momentum = &transverse_momentum[..cell_count];
    for i in 0..cell_count {
        let inverse_depth = 1.0 / h[i];
        line_h[i] = h[i];
        line_u[i] = normal_momentum[i] * inverse_depth;
        line_v[i] = transverse_momentum[i] * inverse_depth;
    }
}

/// Updates each cell of `field` by its net flux.
#[inline(always)]
fn apply_fluxes(field: &mut [f64], inflow: &[f64], outflow: &[f64], dt_over_dx: f64) {
    for ((value, inflow), outflow) in field.iter_mut().zip(inflow).zip(outflow) {
        *value -= dt_over_dx * (outflow - inflow);
    }
}

#[cfg(test)]
impl ShallowWaterModel {
    /// Resets the water to rest, with the depths given by `depth(column, row)`.
    pub(super) fn set_depths(&mut self, depth: impl Fn(usize, usize) -> f64) {
        for (cell, h) in self.h.iter_mut().enumerate() {
            *h = depth(cell % self.columns, cell / self.columns);
        }
        self.hu.fill(0.0);
        self.hv.fill(0.0);
    }
}
