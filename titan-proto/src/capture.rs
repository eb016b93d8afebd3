//! Multiplexes a command task's stdout, stderr and output files into one stream of records.
//!
//! Each record has a header with its channel and length, followed by its data. Records appear in the order in which the
//! agent read the data.

/// The kind of task output that a record carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CaptureChannel {
    /// Standard output.
    Stdout = 1,
    /// Standard error.
    Stderr = 2,
    /// Metadata of an output file: a [`crate::files::FileEntry`], encoded by [`crate::files::encode_entry`].
    Entry = 3,
    /// Content of the file that the most recent [`Self::Entry`] describes.
    Content = 4,
    /// Part of a nested archive, with the files that a pod cannot keep for `titan fetch`. They are not outputs.
    Kept = 5,
}

impl CaptureChannel {
    const ALL: [Self; 5] = [Self::Stdout, Self::Stderr, Self::Entry, Self::Content, Self::Kept];

    /// Returns true if the channel carries files. They follow all of a task's stdout and stderr.
    pub fn is_for_files(self) -> bool {
        !matches!(self, Self::Stdout | Self::Stderr)
    }
}

/// Length of a record header: one byte for the channel, then the data length as a little-endian `u32`.
pub const HEADER_BYTES: usize = 5;
/// Maximum length of a record, excluding its header.
pub const MAX_RECORD_BYTES: usize = 64 << 10;

/// Encodes a record header.
pub fn encode_header(channel: CaptureChannel, length: u32) -> [u8; HEADER_BYTES] {
    let [a, b, c, d] = length.to_le_bytes();
    [channel as u8, a, b, c, d]
}

/// Parses a record header into its channel and data length. Returns `None` if the header is invalid.
pub fn parse_header(bytes: [u8; HEADER_BYTES]) -> Option<(CaptureChannel, u32)> {
    let [channel, a, b, c, d] = bytes;
    let length = u32::from_le_bytes([a, b, c, d]);
    let channel = CaptureChannel::ALL.into_iter().find(|candidate| *candidate as u8 == channel)?;
    (length as usize <= MAX_RECORD_BYTES).then_some((channel, length))
}

/// Incrementally splits a stream of records by channel. The stream may arrive in chunks of any size.
#[derive(Debug, Default)]
pub struct RecordSplitter {
    partial_header: Vec<u8>,
    /// The channel and the remaining data length of the record that is being read.
    current_record: Option<(CaptureChannel, usize)>,
}

/// The stream contains an invalid record header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the captured stdout and stderr are malformed")]
pub struct InvalidRecord;

impl RecordSplitter {
    /// Consumes the next chunk of the stream, and calls `on_data` with the channel and data of each record in it.
    ///
    /// A record that spans several chunks is passed to `on_data` in several parts.
    ///
    /// # Errors
    /// Fails if a record header is invalid. The rest of the stream is then unreadable.
    pub fn push(
        &mut self,
        mut chunk: &[u8],
        mut on_data: impl FnMut(CaptureChannel, &[u8]),
    ) -> Result<(), InvalidRecord> {
        while !chunk.is_empty() {
            match self.current_record.take() {
                Some((channel, remaining_bytes)) => {
                    let length = remaining_bytes.min(chunk.len());
                    on_data(channel, &chunk[..length]);
                    chunk = &chunk[length..];
                    self.current_record = (remaining_bytes > length).then_some((channel, remaining_bytes - length));
                }
                None => chunk = self.push_header(chunk)?,
            }
        }
        Ok(())
    }

    /// Consumes the header bytes at the start of `chunk`, and returns the rest of the chunk.
    fn push_header<'a>(&mut self, chunk: &'a [u8]) -> Result<&'a [u8], InvalidRecord> {
        let consumed_len = (HEADER_BYTES - self.partial_header.len()).min(chunk.len());
        self.partial_header.extend_from_slice(&chunk[..consumed_len]);
        if let Ok(header) = <[u8; HEADER_BYTES]>::try_from(&self.partial_header[..]) {
            self.partial_header.clear();
            let (channel, data_len) = parse_header(header).ok_or(InvalidRecord)?;
            self.current_record = (data_len > 0).then_some((channel, data_len as usize));
        }
        Ok(&chunk[consumed_len..])
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn split_stdout_and_stderr(chunks: &[&[u8]]) -> Result<(Vec<u8>, Vec<u8>), InvalidRecord> {
        let mut stdout = Vec::new();
        let mut stderr = Vec::new();
        let mut splitter = RecordSplitter::default();
        for chunk in chunks {
            splitter.push(chunk, |channel, bytes| match channel {
                CaptureChannel::Stdout => stdout.extend_from_slice(bytes),
                _ => stderr.extend_from_slice(bytes),
            })?;
        }
        Ok((stdout, stderr))
    }

    proptest! {
        #[test]
        fn splitter_handles_any_chunk_boundaries(
            records in proptest::collection::vec((any::<bool>(), proptest::collection::vec(any::<u8>(), 0..40)), 0..10),
            chunk_size in 1..20_usize,
        ) {
            let mut stream = Vec::new();
            let mut stdout = Vec::new();
            let mut stderr = Vec::new();
            for (is_stdout, bytes) in &records {
                let (channel, expected) = if *is_stdout {
                    (CaptureChannel::Stdout, &mut stdout)
                } else {
                    (CaptureChannel::Stderr, &mut stderr)
                };
                stream.extend(encode_header(channel, bytes.len() as u32));
                stream.extend(bytes);
                expected.extend(bytes);
            }
            let chunks: Vec<&[u8]> = stream.chunks(chunk_size).collect();
            prop_assert_eq!(split_stdout_and_stderr(&chunks), Ok((stdout, stderr)));
        }
    }
}
