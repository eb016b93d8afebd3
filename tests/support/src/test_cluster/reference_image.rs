//! The image that cluster tests render, and the expected result from a local run.

use crate::program::titan_path;
use std::process::Command;
use std::sync::OnceLock;

/// The titan arguments that render the image.
pub const RENDER_ARGS: [&str; 8] = ["run", "mandelbrot", "--size", "512x512", "--iterations", "100", "--tiles", "8x8"];
/// Total number of tiles. Each tile is one task.
pub const TILE_COUNT: usize = 64;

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
