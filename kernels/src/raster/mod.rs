//! Writers for raster data: PNG images and NumPy arrays.
//!
//! - [`png`] streams an image from top to bottom and compresses bands of rows in parallel. It is built on `filter`,
//!   `adler` and `deflate`, which in turn uses `runs`, `huffman` and `bit_writer`.
//! - `in_memory_png` encodes and decodes images that fit in memory.
//! - [`npy`] streams NumPy arrays row by row.
//!
//! Titan has its own deflate encoder because images must be byte-identical on every machine, and fast deflate libraries
//! find different matches on different CPUs.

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
