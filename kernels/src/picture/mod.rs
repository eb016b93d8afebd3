//! Writers for pictures of any kind. They take rows from the top and never hold a whole picture.
//!
//! [`png`] compresses bands of rows side by side, with `filter`, `deflate` (on `runs`, `huffman` and `bits`) and
//! `adler`; `small` writes pictures that are in memory; [`npy`] writes arrays for NumPy.
//!
//! The deflate is our own, because fast libraries choose matches by CPU, and an image must be identical everywhere.

mod adler;
mod bits;
mod deflate;
mod filter;
mod huffman;
pub mod npy;
pub mod png;
mod runs;
mod size;
pub(crate) mod small;

pub use size::Size;
