//! The plan of a still image: its tasks, and estimates of the memory and disk space that they need.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use super::deep::ReferenceOrbit;
use super::options::{COUNTS_OUTPUT, IMAGE_OUTPUT, LOCATION_OUTPUT, TILES_DIR_OUTPUT};
use super::params::ImageParams;
use super::sink::ImageSink;
use super::tile::{COUNT_BYTES, RGB_BYTES};
use super::{shading, supersampling};
use crate::raster::npy::{self, ElementType};
use crate::raster::png;
use crate::{KernelPlan, OutputFactory, ResultSink};

/// Memory that every task needs in addition to its result: the palette's lookup table, the iteration loop's pixel
/// queues and the stack.
const BASE_MEMORY_BYTES: u64 = 512 * 1024;

/// The plan for rendering one image.
pub(super) struct ImagePlan {
    pub(super) params: ImageParams,
    /// Names of the outputs to write.
    pub(super) requested_outputs: BTreeSet<String>,
    /// The parameters, formatted as a file that `--location` accepts. `None` if the batch's storage format predates
    /// such files.
    pub(super) location_text: Option<String>,
    /// Messages for the user about settings that Titan chose automatically or ignored.
    pub(super) notices: Vec<String>,
    /// The high-precision reference orbit of a deep zoom, if planning already computed it.
    pub(super) orbit: Option<Arc<ReferenceOrbit>>,
}

impl KernelPlan for ImagePlan {
    fn params(&self) -> Vec<u8> {
        self.params.encode()
    }

    fn resolved_options(&self) -> Vec<(&'static str, String)> {
        vec![("iterations", self.params.max_iterations.to_string())]
    }

    fn precomputed_data(&self) -> Option<Vec<u8>> {
        self.orbit.as_ref()?.encode()
    }

    fn notices(&self) -> Vec<String> {
        self.notices.clone()
    }

    fn image_size(&self, output: &str) -> Option<(u32, u32)> {
        let size = self.params.tiling.size;
        (output == IMAGE_OUTPUT).then_some((size.width, size.height))
    }

    fn task_count(&self) -> u32 {
        self.params.tiling.tile_count()
    }

    fn describe_task(&self, task: u32) -> String {
        let (column, row) = self.params.tiling.column_and_row(task);
        let rect = self.params.tiling.rect(task);
        format!("{task}\ttile row {row} column {column}\t{}x{} at {},{}", rect.width, rect.height, rect.left, rect.top)
    }

    fn result_bytes(&self, task: u32) -> u64 {
        self.params.max_result_bytes_for(self.params.tiling.rect(task))
    }

    fn task_memory_bytes(&self) -> u64 {
        let orbit_bytes = self.params.orbit_bytes();
        let tile_size = self.params.tiling.largest_rect().size();
        // The samples that are rendered together are a whole tile, or one strip when supersampling.
        let (rendered_size, supersampling_bytes) = match self.params.samples_per_axis {
            1 => (tile_size, 0),
            samples_per_axis => {
                let strip_size = supersampling::strip_size(samples_per_axis, tile_size);
                (strip_size, strip_size.area() * (RGB_BYTES + COUNT_BYTES))
            }
        };
        let shading_bytes = if self.params.palette.is_shaded() { shading::scratch_bytes(rendered_size) } else { 0 };
        self.params.max_result_bytes() + BASE_MEMORY_BYTES + orbit_bytes + supersampling_bytes + shading_bytes
    }

    fn smaller_tasks_hint(&self) -> &'static str {
        // The reference orbit of a deep zoom grows with the iteration limit, regardless of the tile size.
        if self.params.exceeds_f64_precision() { "use fewer --iterations" } else { "use --tiles auto" }
    }

    fn smaller_batch_hint(&self) -> &'static str {
        "use a smaller --size"
    }

    fn output_bytes(&self) -> Vec<(&'static str, u64)> {
        let size = self.params.tiling.size;
        let largest_tile = self.params.tiling.largest_rect();
        let tile_files_bytes = u64::from(self.task_count()) * png::max_file_bytes(largest_tile.size());
        let location_bytes = self.location_text.as_ref().map_or(0, |text| text.len() as u64);
        let estimates = [
            (IMAGE_OUTPUT, png::max_file_bytes(size) + location_bytes),
            (LOCATION_OUTPUT, location_bytes),
            (TILES_DIR_OUTPUT, tile_files_bytes),
            (COUNTS_OUTPUT, npy::file_bytes(ElementType::U32, size)),
        ];
        estimates.into_iter().filter(|(name, _)| self.requested_outputs.contains(*name)).collect()
    }

    fn create_sink(&self, outputs: Box<dyn OutputFactory>) -> io::Result<Box<dyn ResultSink>> {
        Ok(Box::new(ImageSink::new(
            self.params.clone(),
            self.location_text.as_deref(),
            &self.requested_outputs,
            outputs,
        )?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mandelbrot::params::tests::small_image;
    use crate::mandelbrot::tile;

    fn plan_with_outputs(outputs: &[&str]) -> ImagePlan {
        let requested_outputs = outputs.iter().map(|&name| name.to_owned()).collect();
        ImagePlan { params: small_image(), requested_outputs, location_text: None, notices: Vec::new(), orbit: None }
    }

    #[test]
    fn task_description_includes_tile_rectangle() {
        assert_eq!(plan_with_outputs(&[]).describe_task(4), "4\ttile row 1 column 1\t13x15 at 13,15");
    }

    #[test]
    fn result_size_covers_header_counts_and_rgb() {
        // Tile 4 has 13x15 pixels, each with a 4-byte count and 3 bytes of RGB.
        assert_eq!(plan_with_outputs(&[]).result_bytes(4), tile::HEADER_BYTES + 13 * 15 * 7);
        assert!(plan_with_outputs(&[]).task_memory_bytes() > plan_with_outputs(&[]).result_bytes(5));
    }

    #[test]
    fn estimates_only_requested_outputs() {
        assert_eq!(plan_with_outputs(&[]).output_bytes(), []);
        let names: Vec<&str> =
            plan_with_outputs(&[COUNTS_OUTPUT, IMAGE_OUTPUT]).output_bytes().iter().map(|(name, _)| *name).collect();
        assert_eq!(names, [IMAGE_OUTPUT, COUNTS_OUTPUT]);
    }
}
