//! Renders a thumbnail of every preset Mandelbrot view with every built-in palette.
//!
//! Usage: `cargo run --release -p kernels --example gallery -- DIR [WxH]`

use kernels::mandelbrot::{PALETTE_NAMES, views};
use kernels::{CancelFlag, Kernel, OutputFactory, PlanRequest, ResultReader};
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// Writes each output to the same file.
struct SingleFileOutput(PathBuf);

impl OutputFactory for SingleFileOutput {
    fn create(&mut self, _output: &str, _file_name: Option<&str>) -> io::Result<Box<dyn Write + Send>> {
        Ok(Box::new(File::create(&self.0)?))
    }
}

/// The result of rendering an image as a single tile.
struct SingleTileResult(Vec<u8>);

impl ResultReader for SingleTileResult {
    fn read_at(&self, _task: u32, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let start = offset as usize;
        buffer.copy_from_slice(&self.0[start..start + buffer.len()]);
        Ok(())
    }
}

fn main() -> io::Result<()> {
    let mut args = std::env::args().skip(1);
    let dir = PathBuf::from(args.next().unwrap_or_else(|| ".".to_owned()));
    let size = args.next().unwrap_or_else(|| "480x360".to_owned());
    std::fs::create_dir_all(&dir)?;
    for view in views::NAMES {
        for palette in PALETTE_NAMES {
            render(&dir, view, palette, &size)?;
        }
    }
    Ok(())
}

/// Runs the kernel's only task in this process, and writes the image to `dir` as `VIEW-PALETTE.png`.
fn render(dir: &Path, view: &str, palette: &str, size: &str) -> io::Result<()> {
    let options = [("view", view), ("palette", palette), ("size", size), ("tiles", "1x1")];
    let options = options.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let request = PlanRequest { options, outputs: ["output".to_owned()].into(), slots: 1 };
    let plan = kernels::mandelbrot::Mandelbrot.plan(&request).map_err(io::Error::other)?;
    let renderer = kernels::mandelbrot::Mandelbrot.load(&plan.params()).map_err(io::Error::other)?;
    let result = SingleTileResult(renderer.compute(0, &CancelFlag::default()).map_err(io::Error::other)?);
    let mut sink = plan.create_sink(Box::new(SingleFileOutput(dir.join(format!("{view}-{palette}.png")))))?;
    sink.on_completed(0, &result)?;
    sink.finish()?;
    Ok(())
}
