//! Writers for raster data: PNG images and NumPy arrays.
//!
//! - [`png`] streams an image from top to bottom and compresses bands of rows in parallel. It is built on `filter` (row
//!   filters), `adler` (checksums) and `deflate`.
//! - `deflate` compresses data, using `runs` (which finds repeated bytes), `huffman` and `bit_writer`.
//! - `in_memory_png` encodes and decodes images that fit in memory.
//! - [`npy`] streams NumPy arrays row by row.
//!
//! Titan has its own deflate encoder because images must be byte-identical on every machine, and the output of fast
//! deflate libraries depends on the CPU.

mod adler;
mod bit_writer;
mod deflate;
mod filter;
mod huffman;
pub(crate) mod in_memory_png;
pub mod npy;
pub mod png;
mod runs;
mod size;

pub use size::Size;
