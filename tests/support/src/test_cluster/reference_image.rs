//! The image that cluster tests render, and the expected result from a local run.

use crate::program::titan_path;
use std::process::Command;
use std::sync::OnceLock;

/// The titan arguments that render the image.
pub const RENDER_ARGS: [&str; 8] = ["run", "mandelbrot", "--size", "512x512", "--iterations", "100", "--tiles", "8x8"];
/// Number of tiles in each row and each column. Tiles are numbered in row-major order.
const TILES_PER_ROW: u32 = 8;
/// Total number of tiles. Each tile is one task.
pub const TILE_COUNT: usize = 64;
/// Width and height of a tile.
const TILE_SIZE_PIXELS: u32 = 64;

/// Returns the PNG file that a local render produces. The result is cached.
pub fn expected_png() -> &'static [u8] {
    static BYTES: OnceLock<Vec<u8>> = OnceLock::new();
    BYTES.get_or_init(|| {
        let temp_dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let path = temp_dir.path().join("local.png");
        let mut command = Command::new(titan_path());
        for name in ["HOME", "XDG_STATE_HOME", "XDG_CONFIG_HOME", "XDG_CACHE_HOME", "XDG_RUNTIME_DIR"] {
            command.env(name, temp_dir.path());
        }
        command.env_remove("TITAN_CLUSTER").env_remove("TITAN_TEST_FAULTS").current_dir(temp_dir.path());
        let output =
            command.args(RENDER_ARGS).args(["--local=1", "-o"]).arg(&path).output().expect("failed to run titan");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        std::fs::read(path).expect("failed to read the image")
    })
}

/// Asserts that only `tile` is missing from the PNG data `actual`: the image differs from the expected one in that tile
/// and nowhere else.
#[track_caller]
pub fn assert_only_tile_missing(actual: &[u8], tile: u32) {
    let decode = |bytes: &[u8]| image::load_from_memory(bytes).expect("failed to decode the image").to_rgba8();
    let expected = decode(expected_png());
    let actual = decode(actual);
    assert_eq!(expected.dimensions(), actual.dimensions());
    let differing_tiles: Vec<u32> = (0..TILE_COUNT as u32)
        .filter(|candidate_tile| {
            let left = (candidate_tile % TILES_PER_ROW) * TILE_SIZE_PIXELS;
            let top = (candidate_tile / TILES_PER_ROW) * TILE_SIZE_PIXELS;
            let mut pixels = (0..TILE_SIZE_PIXELS * TILE_SIZE_PIXELS)
                .map(|i| (left + i % TILE_SIZE_PIXELS, top + i / TILE_SIZE_PIXELS));
            pixels.any(|(x, y)| expected.get_pixel(x, y) != actual.get_pixel(x, y))
        })
        .collect();
    assert_eq!(differing_tiles, [tile], "unexpected set of differing tiles");
}
