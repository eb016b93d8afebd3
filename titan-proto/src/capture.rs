//! Multiplexes a command task's stdout, stderr and output files into one stream of records.
//!
//! Each record has a header with its channel and length, followed by its data. Records appear in the order in which the
//! agent read the data.

use crate::files::BlobId;
use crate::id::{AttemptId, Epoch};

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
    /// A [`ContentFile`], in place of all [`Self::Content`] records of one file. Since batch format 7.
    ContentFile = 6,
}

impl CaptureChannel {
    const ALL: [Self; 6] = [Self::Stdout, Self::Stderr, Self::Entry, Self::Content, Self::Kept, Self::ContentFile];

    /// Returns true if the channel carries files. They follow all of a task's stdout and stderr.
    pub fn is_for_files(self) -> bool {
        !matches!(self, Self::Stdout | Self::Stderr)
    }
}

/// Length of a record header: one byte for the channel, then the data length as a little-endian `u32`.
pub const HEADER_BYTES: usize = 5;
/// Maximum length of a record, excluding its header.
pub const MAX_RECORD_BYTES: usize = 64 << 10;

/// Length of each record of a file's content, except the last.
pub const CONTENT_RECORD_BYTES: usize = 32 << 10;

/// A file in the spool that holds the content of one output, so that a commit can link it instead of copying it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ContentFile {
    /// The attempt that wrote the output.
    pub attempt: AttemptId,
    /// Distinguishes the content files of the attempt.
    pub number: u32,
    /// The hash of the content.
    pub blob: BlobId,
    /// The length of the content.
    pub size_bytes: u64,
    /// The CRC-32 of the records, with their headers, that would carry the content.
    pub records_crc: u32,
}

impl ContentFile {
    const ENCODED_BYTES: usize = 56;

    /// Returns the name of the spool's subdirectory for the content files of an attempt.
    pub fn dir_name(attempt: AttemptId) -> String {
        format!("{attempt}.files")
    }

    /// Returns the file's path in the spool. The name ends in the hash, so that the file can be verified by itself.
    pub fn path_in_spool(&self) -> String {
        format!("{}/{}-{}", Self::dir_name(self.attempt), self.number, self.blob)
    }

    /// Returns the data of the record.
    pub fn encode(&self) -> Vec<u8> {
        let numbers = [self.attempt.epoch.0, self.attempt.number, self.number, self.records_crc].map(u32::to_le_bytes);
        [&self.blob.0[..], &self.size_bytes.to_le_bytes(), numbers.as_flattened()].concat()
    }

    /// Parses the data of a record.
    ///
    /// # Errors
    /// Fails if `data` has the wrong length.
    pub fn decode(data: &[u8]) -> Result<Self, InvalidRecord> {
        let (blob, rest) = data.split_first_chunk().ok_or(InvalidRecord)?;
        let (size, rest) = rest.split_first_chunk().ok_or(InvalidRecord)?;
        let (&[epoch, attempt, number, crc], []) = rest.as_chunks() else { return Err(InvalidRecord) };
        let [epoch, attempt, number, records_crc] = [epoch, attempt, number, crc].map(u32::from_le_bytes);
        let attempt = AttemptId { epoch: Epoch(epoch), number: attempt };
        Ok(Self { attempt, number, blob: BlobId(*blob), size_bytes: u64::from_le_bytes(*size), records_crc })
    }
}

/// Returns the length of the records, with their headers, that carry this much of a file's content.
pub fn content_records_bytes(size_bytes: u64) -> u64 {
    size_bytes.saturating_add(size_bytes.div_ceil(CONTENT_RECORD_BYTES as u64) * HEADER_BYTES as u64)
}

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
    let max_bytes = if channel == CaptureChannel::ContentFile { ContentFile::ENCODED_BYTES } else { MAX_RECORD_BYTES };
    (length as usize <= max_bytes).then_some((channel, length))
}

/// Incrementally splits a stream of records by channel. The stream may arrive in chunks of any size.
#[derive(Debug, Default)]
pub struct RecordSplitter {
    partial_header: Vec<u8>,
    /// The channel and the remaining data length of the record that is being read.
    current_record: Option<(CaptureChannel, usize)>,
    /// The start of a record of [`CaptureChannel::ContentFile`].
    partial_content_file: Vec<u8>,
}

/// The stream contains an invalid record header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the captured stdout and stderr are malformed")]
pub struct InvalidRecord;

impl RecordSplitter {
    /// Consumes the next chunk of the stream, and calls `on_data` with the channel and data of each record in it.
    ///
    /// A record that spans several chunks is passed to `on_data` in several parts, unless it is a [`ContentFile`].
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
                    if channel == CaptureChannel::ContentFile {
                        self.partial_content_file.extend_from_slice(&chunk[..length]);
                        if length == remaining_bytes {
                            on_data(channel, &std::mem::take(&mut self.partial_content_file));
                        }
                    } else {
                        on_data(channel, &chunk[..length]);
                    }
                    chunk = &chunk[length..];
                    self.current_record = (remaining_bytes > length).then_some((channel, remaining_bytes - length));
                }
                None => chunk = self.push_header(chunk)?,
            }
        }
        Ok(())
    }

    /// Returns how many bytes complete the header or the data that is being read.
    pub fn pending_bytes(&self) -> usize {
        self.current_record.map_or(HEADER_BYTES - self.partial_header.len(), |(_, remaining_bytes)| remaining_bytes)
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
