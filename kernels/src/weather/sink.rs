//! Combines the results of an ensemble's simulations (members) into their mean and spread (standard deviation), and
//! writes the output files.
//!
//! Results arrive in any order, but floating-point sums depend on the order of their terms. Members are therefore added
//! in index order, each as soon as all earlier members have completed or been reported missing. Results are read in
//! chunks, so only two fields (arrays with one value per grid cell) are in memory, regardless of the ensemble size.

use std::io::{self, BufWriter, Write};

use super::colormap::ColorScale;
use super::options::OUTPUT_DIR_OPTION;
use super::params::{DEPTH_BYTES, WeatherParams};
use super::statistics::RunningStatistics;
use crate::raster::Size;
use crate::raster::npy::{self, ElementType};
use crate::raster::png::{self, PngWriter};
use crate::result_state::TaskResultState;
use crate::{OutputFactory, ResultReader, ResultSink, SinkReport};

const READ_CHUNK_BYTES: u64 = 1 << 20;

/// The depth of undisturbed water, which is white in the image of the mean.
const RESTING_DEPTH: f64 = 1.0;

type OutputWriter = BufWriter<Box<dyn Write + Send>>;

/// Receives the members' results, and writes their mean and spread.
pub(super) struct EnsembleSink {
    params: WeatherParams,
    member_states: Vec<TaskResultState>,
    /// Index of the first member that has not been added or skipped yet.
    next_member: usize,
    statistics: RunningStatistics,
    mean_files: FieldFiles,
    spread_files: FieldFiles,
}

/// The `.png` and `.npy` outputs for one field.
struct FieldFiles {
    png_file: OutputWriter,
    npy_file: OutputWriter,
}

impl FieldFiles {
    fn create(name: &str, outputs: &mut dyn OutputFactory) -> io::Result<Self> {
        let mut open_output =
            |extension| outputs.create(OUTPUT_DIR_OPTION, Some(&format!("{name}.{extension}"))).map(BufWriter::new);
        Ok(Self { png_file: open_output("png")?, npy_file: open_output("npy")? })
    }

    /// Writes `values` to the `.npy` file as numbers, and to the PNG file as the colors of `scale`.
    fn write(mut self, size: Size, values: &[f64], scale: ColorScale) -> io::Result<()> {
        npy::write_header(&mut self.npy_file, ElementType::F64, size)?;
        for value in values {
            self.npy_file.write_all(&value.to_le_bytes())?;
        }
        self.npy_file.flush()?;
        let columns = size.width as usize;
        let mut png_writer = PngWriter::new(self.png_file, size)?;
        for band in values.chunks(png::band_rows(size) as usize * columns) {
            let rgb: Vec<u8> = band.iter().flat_map(|value| scale.color(*value)).collect();
            png_writer.write_bands(&[&rgb])?;
        }
        png_writer.finish()
    }
}

impl EnsembleSink {
    pub(super) fn new(params: &WeatherParams, mut outputs: Box<dyn OutputFactory>) -> io::Result<Self> {
        Ok(Self {
            member_states: vec![TaskResultState::Pending; params.member_count as usize],
            next_member: 0,
            statistics: RunningStatistics::new(params.cell_count() as usize),
            mean_files: FieldFiles::create("mean", outputs.as_mut())?,
            spread_files: FieldFiles::create("spread", outputs.as_mut())?,
            params: params.clone(),
        })
    }

    /// Adds completed members in index order, stopping at the first pending one.
    fn add_ready_members(&mut self, results: &dyn ResultReader) -> io::Result<()> {
        while let Some(state) = self.member_states.get(self.next_member) {
            match state {
                TaskResultState::Pending => break,
                TaskResultState::Completed => self.add_member(self.next_member as u32, results)?,
                TaskResultState::Missing => {}
            }
            self.next_member += 1;
        }
        Ok(())
    }

    fn add_member(&mut self, member: u32, results: &dyn ResultReader) -> io::Result<()> {
        let result_len = self.params.result_bytes();
        let mut buffer = vec![0; READ_CHUNK_BYTES.min(result_len) as usize];
        for offset in (0..result_len).step_by(buffer.len()) {
            let chunk = &mut buffer[..READ_CHUNK_BYTES.min(result_len - offset) as usize];
            results.read_at(member, offset, chunk)?;
            let values = chunk.as_chunks().0.iter().map(|bytes| f64::from_le_bytes(*bytes));
            self.statistics.add_chunk((offset / DEPTH_BYTES) as usize, values);
        }
        self.statistics.finish_field();
        Ok(())
    }
}

impl ResultSink for EnsembleSink {
    fn on_completed(&mut self, task: u32, results: &dyn ResultReader) -> io::Result<()> {
        self.member_states[task as usize] = TaskResultState::Completed;
        self.add_ready_members(results)
    }

    fn on_missing(&mut self, task: u32, results: &dyn ResultReader) -> io::Result<()> {
        self.member_states[task as usize] = TaskResultState::Missing;
        self.add_ready_members(results)
    }

    fn finish(self: Box<Self>) -> io::Result<SinkReport> {
        assert_eq!(self.next_member, self.member_states.len(), "every task must have been reported");
        let member_count = u64::from(self.statistics.field_count());
        let (mean, spread) = self.statistics.finish();
        let grid = self.params.grid;
        self.mean_files.write(grid, &mean, ColorScale::diverging(RESTING_DEPTH, &mean))?;
        self.spread_files.write(grid, &spread, ColorScale::sequential(&spread))?;
        let cell_updates = member_count * u64::from(self.params.step_count) * self.params.cell_count();
        Ok(SinkReport { totals: vec![("members", member_count), ("updates", cell_updates)] })
    }
}
