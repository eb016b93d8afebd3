//! The output of a command task and the files that it left, as one stream of records. A record is a channel and its
//! bytes, and records stand in the order in which they were read.

/// Part of a task's output that a record belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Channel {
    /// Standard output.
    Stdout = 1,
    /// Standard error.
    Stderr = 2,
    /// The header of an output: an encoded [`crate::files::Entry`].
    Entry = 3,
    /// Bytes of the file that the last entry described.
    Content = 4,
}

/// Length of a record's header, in bytes: the channel, and the record's length as a little-endian u32.
pub const HEADER_BYTES: usize = 5;
/// Longest record without its header, in bytes.
pub const MAX_RECORD_BYTES: usize = 64 << 10;

/// Makes a record's header.
pub fn header(channel: Channel, length: u32) -> [u8; HEADER_BYTES] {
    let [a, b, c, d] = length.to_le_bytes();
    [channel as u8, a, b, c, d]
}

/// Reads the channel and the length from a header; None: it is no valid header.
pub fn parse_header(bytes: [u8; HEADER_BYTES]) -> Option<(Channel, u32)> {
    let [channel, a, b, c, d] = bytes;
    let length = u32::from_le_bytes([a, b, c, d]);
    let known = [Channel::Stdout, Channel::Stderr, Channel::Entry, Channel::Content];
    let channel = known.into_iter().find(|known| *known as u8 == channel)?;
    (length as usize <= MAX_RECORD_BYTES).then_some((channel, length))
}

/// Splits a stream of records, which comes in pieces of any size.
#[derive(Debug, Default)]
pub struct Splitter {
    header: Vec<u8>,
    /// The record under way, and how many of its bytes are still to come.
    current: Option<(Channel, usize)>,
}

/// Error for a stream with something in it that is no record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the captured stdout and stderr are malformed")]
pub struct NoRecord;

impl Splitter {
    /// Passes the bytes of records in this piece to `take`, each with its channel.
    ///
    /// # Errors
    /// Something in the piece is no record. Nothing after it can be read.
    pub fn push(&mut self, mut piece: &[u8], mut take: impl FnMut(Channel, &[u8])) -> Result<(), NoRecord> {
        while !piece.is_empty() {
            match self.current.take() {
                Some((channel, left)) => {
                    let length = left.min(piece.len());
                    take(channel, &piece[..length]);
                    piece = &piece[length..];
                    self.current = (left > length).then_some((channel, left - length));
                }
                None => piece = self.push_header(piece)?,
            }
        }
        Ok(())
    }

    fn push_header<'a>(&mut self, piece: &'a [u8]) -> Result<&'a [u8], NoRecord> {
        let length = (HEADER_BYTES - self.header.len()).min(piece.len());
        self.header.extend_from_slice(&piece[..length]);
        if let Ok(header) = <[u8; HEADER_BYTES]>::try_from(&self.header[..]) {
            self.header.clear();
            let (channel, length) = parse_header(header).ok_or(NoRecord)?;
            self.current = (length > 0).then_some((channel, length as usize));
        }
        Ok(&piece[length..])
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn split(pieces: &[&[u8]]) -> Result<(Vec<u8>, Vec<u8>), NoRecord> {
        let mut out = Vec::new();
        let mut err = Vec::new();
        let mut splitter = Splitter::default();
        for piece in pieces {
            splitter.push(piece, |channel, bytes| match channel {
                Channel::Stdout => out.extend_from_slice(bytes),
                _ => err.extend_from_slice(bytes),
            })?;
        }
        Ok((out, err))
    }

    proptest! {
        #[test]
        fn records_come_apart_however_they_are_cut(
            records in proptest::collection::vec((any::<bool>(), proptest::collection::vec(any::<u8>(), 0..40)), 0..10),
            size in 1..20_usize,
        ) {
            let (mut stream, mut out, mut err) = (Vec::new(), Vec::new(), Vec::new());
            for (is_out, bytes) in &records {
                let (channel, whole) = if *is_out { (Channel::Stdout, &mut out) } else { (Channel::Stderr, &mut err) };
                stream.extend(header(channel, bytes.len() as u32));
                stream.extend(bytes);
                whole.extend(bytes);
            }
            let pieces: Vec<&[u8]> = stream.chunks(size).collect();
            prop_assert_eq!(split(&pieces), Ok((out, err)));
        }
    }
}
