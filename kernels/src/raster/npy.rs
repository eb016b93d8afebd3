//! Writes two-dimensional arrays as `.npy` files (format 1.0, little-endian, C order).

use std::io::{self, Write};

use super::Size;

/// The magic string and format version.
const MAGIC: [u8; 8] = *b"\x93NUMPY\x01\x00";

/// The array data must start at a multiple of this many bytes.
const ALIGNMENT: usize = 64;

/// Size of the padded header, which is large enough for any two `u32` dimensions.
const HEADER_BYTES: usize = 2 * ALIGNMENT;

/// Type of an array's elements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ElementType {
    /// 32-bit unsigned integers.
    U32,
    /// 64-bit floating-point numbers.
    F64,
}

impl ElementType {
    /// Returns the NumPy type string.
    fn dtype(self) -> &'static str {
        match self {
            Self::U32 => "<u4",
            Self::F64 => "<f8",
        }
    }

    fn size_bytes(self) -> u64 {
        match self {
            Self::U32 => 4,
            Self::F64 => 8,
        }
    }
}

/// Returns the total file size for an array with the given element type and dimensions.
pub fn file_bytes(element_type: ElementType, size: Size) -> u64 {
    HEADER_BYTES as u64 + size.area() * element_type.size_bytes()
}

/// Writes an array's header. The caller must then write the elements in row-major order.
///
/// # Errors
/// Fails if writing to `out` fails.
pub fn write_header(out: &mut impl Write, element_type: ElementType, Size { width, height }: Size) -> io::Result<()> {
    let dtype = element_type.dtype();
    let dictionary = format!("{{'descr': '{dtype}', 'fortran_order': False, 'shape': ({height}, {width}), }}");
    // The dictionary follows a two-byte length field. It is padded with spaces and ends with a newline.
    let dictionary_len = HEADER_BYTES - MAGIC.len() - 2;
    out.write_all(&MAGIC)?;
    out.write_all(&(dictionary_len as u16).to_le_bytes())?;
    writeln!(out, "{dictionary:<padded_len$}", padded_len = dictionary_len - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode_header(element_type: ElementType, size: Size) -> Vec<u8> {
        let mut header = Vec::new();
        write_header(&mut header, element_type, size).unwrap();
        header
    }

    #[test]
    fn header_matches_numpy_format() {
        for (element_type, dtype) in [(ElementType::U32, "<u4"), (ElementType::F64, "<f8")] {
            let header = encode_header(element_type, Size::new(640, 480));
            assert_eq!(header[..10], *b"\x93NUMPY\x01\x00\x76\x00");
            let text = std::str::from_utf8(&header[10..]).unwrap();
            let dictionary = format!("{{'descr': '{dtype}', 'fortran_order': False, 'shape': (480, 640), }}");
            assert_eq!(text.trim_end(), dictionary);
            assert!(text.ends_with(" \n"));
        }
    }

    #[test]
    fn data_is_aligned_for_any_shape() {
        for size in [Size::new(1, 1), Size::new(65536, 65536), Size::new(u32::MAX, u32::MAX)] {
            assert_eq!(encode_header(ElementType::U32, size).len(), HEADER_BYTES);
            assert_eq!(encode_header(ElementType::F64, size).len() % ALIGNMENT, 0);
        }
        assert_eq!(file_bytes(ElementType::U32, Size::new(10, 20)), 128 + 800);
        assert_eq!(file_bytes(ElementType::F64, Size::new(10, 20)), 128 + 1600);
    }
}
