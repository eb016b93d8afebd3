//! Plan of a picture: all that is known before any of it is computed.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use super::deep::Orbit;
use super::options::{COUNTS, PICTURE, SAVE_LOCATION, TILES_DIR};
use super::params::Params;
use super::shading;
use super::sink::PictureSink;
use super::tile::{COUNT_BYTES, RGB_BYTES};
use crate::picture::npy::{self, Element};
use crate::picture::png;
use crate::{Outputs, Plan, Sink};

/// Memory that a computation takes beside its result: the palette's table, the queues, the stack.
const COMPUTE_BYTES: u64 = 512 * 1024;

/// A picture that was asked for, and the outputs that will be written.
pub(super) struct Picture {
    pub(super) params: Params,
    pub(super) outputs: BTreeSet<String>,
    /// The parameters as a location file.
    pub(super) description: Option<String>,
    pub(super) notices: Vec<String>,
    pub(super) orbit: Option<Arc<Orbit>>,
}

impl Plan for Picture {
    fn params(&self) -> Vec<u8> {
        self.params.encode()
    }

    fn found(&self) -> Vec<(&'static str, String)> {
        vec![("iterations", self.params.iterations.to_string())]
    }

    fn precomputed(&self) -> Option<Vec<u8>> {
        self.orbit.as_ref()?.encode()
    }

    fn notices(&self) -> Vec<String> {
        self.notices.clone()
    }

    fn image_size(&self, output: &str) -> Option<(u32, u32)> {
        let size = self.params.tiling.size;
        (output == PICTURE).then_some((size.width, size.height))
    }

    fn tasks(&self) -> u32 {
        self.params.tiling.count()
    }

    fn describe(&self, task: u32) -> String {
        let (column, row) = self.params.tiling.place(task);
        let rect = self.params.tiling.rect(task);
        format!("{task}\ttile row {row} column {column}\t{}x{} at {},{}", rect.width, rect.height, rect.left, rect.top)
    }

    fn result_bytes(&self, task: u32) -> u64 {
        self.params.result_bytes(self.params.tiling.rect(task))
    }

    fn task_memory_bytes(&self) -> u64 {
        let orbit = self.params.orbit_bytes();
        let points = match self.params.samples {
            1 => 0,
            across => u64::from(self.params.tiling.largest().width * across * across) * (RGB_BYTES + COUNT_BYTES),
        };
        let largest = self.params.tiling.largest();
        let shading = match (self.params.colours.are_shaded(), self.params.samples) {
            (false, _) => 0,
            (true, 1) => shading::bytes(u64::from(largest.width + 2) * u64::from(largest.height + 2)),
            (true, across) => shading::bytes(u64::from(largest.width * across * across)),
        };
        self.params.longest_result() + COMPUTE_BYTES + orbit + points + shading
    }

    fn smaller_tasks_hint(&self) -> &'static str {
        if self.params.is_too_narrow() { "use fewer --iterations" } else { "use --tiles auto" }
    }

    fn smaller_batch_hint(&self) -> &'static str {
        "use a smaller --size"
    }

    fn output_bytes(&self) -> Vec<(&'static str, u64)> {
        let size = self.params.tiling.size;
        let tile = self.params.tiling.largest();
        let tiles = u64::from(self.tasks()) * png::most_bytes(tile.size());
        let description = self.description.as_ref().map_or(0, |text| text.len() as u64);
        let estimates = [
            (PICTURE, png::most_bytes(size) + description),
            (SAVE_LOCATION, description),
            (TILES_DIR, tiles),
            (COUNTS, npy::bytes(Element::U32, size)),
        ];
        estimates.into_iter().filter(|(name, _)| self.outputs.contains(*name)).collect()
    }

    fn sink(&self, outputs: Box<dyn Outputs>) -> io::Result<Box<dyn Sink>> {
        Ok(Box::new(PictureSink::new(self.params.clone(), self.description.as_deref(), &self.outputs, outputs)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mandelbrot::params::tests::small;
    use crate::mandelbrot::tile;

    fn plan(outputs: &[&str]) -> Picture {
        let outputs = outputs.iter().map(|&name| name.to_owned()).collect();
        Picture { params: small(), outputs, description: None, notices: Vec::new(), orbit: None }
    }

    #[test]
    fn a_task_is_described_by_its_rectangle() {
        assert_eq!(plan(&[]).describe(4), "4\ttile row 1 column 1\t13x15 at 13,15");
    }

    #[test]
    fn results_have_a_header_counts_and_colours() {
        assert_eq!(plan(&[]).result_bytes(4), tile::HEADER_BYTES + 13 * 15 * 7);
        assert!(plan(&[]).task_memory_bytes() > plan(&[]).result_bytes(5));
    }

    #[test]
    fn only_wanted_outputs_are_estimated() {
        assert_eq!(plan(&[]).output_bytes(), []);
        let names: Vec<&str> = plan(&[COUNTS, PICTURE]).output_bytes().iter().map(|(name, _)| *name).collect();
        assert_eq!(names, [PICTURE, COUNTS]);
    }
}
