//! The framing in which each record is preceded by its length, as a little-endian `u32`.
//!
//! It suits streams and files that need no checksum. A session uses [`crate::frame`] instead.

/// A record's length exceeds the reader's limit, so the rest of the stream is unreadable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a message of {0} bytes is too long")]
pub struct TooLong(usize);

impl From<TooLong> for std::io::Error {
    fn from(error: TooLong) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, error)
    }
}

/// Returns `record` with its prefix. The caller must have limited its length.
pub fn add(record: &[u8]) -> Vec<u8> {
    let length = u32::try_from(record.len()).expect("every format limits its records to less than 4 GiB");
    [&length.to_le_bytes()[..], record].concat()
}

/// Returns the length of the record that follows `prefix`.
///
/// # Errors
/// The length exceeds `max_bytes`.
pub fn parse(prefix: [u8; 4], max_bytes: usize) -> Result<usize, TooLong> {
    let length = u32::from_le_bytes(prefix) as usize;
    if length <= max_bytes { Ok(length) } else { Err(TooLong(length)) }
}

/// Removes the first record from `bytes`, and returns it. Changes nothing if the record is incomplete.
///
/// # Errors
/// The record's length exceeds `max_bytes`.
pub fn take<'a>(bytes: &mut &'a [u8], max_bytes: usize) -> Result<Option<&'a [u8]>, TooLong> {
    let Some((prefix, rest)) = bytes.split_first_chunk() else { return Ok(None) };
    let Some((record, rest)) = rest.split_at_checked(parse(*prefix, max_bytes)?) else { return Ok(None) };
    *bytes = rest;
    Ok(Some(record))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_is_taken_only_once_it_is_complete_and_within_the_limit() {
        let stream = [add(b"abc"), add(b"")].concat();
        assert_eq!(stream, b"\x03\0\0\0abc\0\0\0\0");
        for length in 0..7 {
            let mut partial = &stream[..length];
            assert_eq!((take(&mut partial, 3), partial.len()), (Ok(None), length));
        }
        let mut rest = &stream[..];
        assert_eq!([(); 3].map(|()| take(&mut rest, 3).unwrap()), [Some(&b"abc"[..]), Some(b""), None]);
        assert_eq!(take(&mut &stream[..4], 2), Err(TooLong(3)));
    }
}
