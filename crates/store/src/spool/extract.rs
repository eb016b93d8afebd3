//! Extracts the large outputs from a remote agent's stream into [content files](super::content_files), and hashes them
//! as they arrive.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use titan_fs::{create_private_dir_all, create_private_file, replace_file};
use titan_proto::capture::{
    CONTENT_RECORD_BYTES, CaptureChannel, ContentFile, HEADER_BYTES, InvalidRecord, RecordSplitter, encode_header,
};
use titan_proto::codec;
use titan_proto::files::{ContentSource, FileEntry, FileEntryDecoder, FileEntryKind};
use titan_proto::hash::BlobHasher;
use titan_proto::id::AttemptId;

use super::Spool;
use super::content_files::write_content_records;
use crate::incremental_sync::IncrementalSyncFile;

/// A smaller output stays in the result, because a file of its own would cost more than a copy.
const MIN_EXTRACTED_BYTES: u64 = 256 << 10;
/// The file beside an attempt's content files that holds a [`PartialContent`].
const PARTIAL_CONTENT_FILE: &str = "partial";

/// Describes the content file that is being received, so that the next manager can continue the download.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PartialContent {
    /// The length of the stored result before the content.
    pub(super) result_offset: u64,
    number: u32,
    size_bytes: u64,
    /// How much of the header was received that follows the content up to `header_offset`.
    header_bytes: usize,
    header_offset: u64,
}

impl PartialContent {
    pub(super) fn read(dir: &Path) -> Option<Self> {
        codec::decode(&fs::read(dir.join(PARTIAL_CONTENT_FILE)).ok()?).ok()
    }

    fn save(&self, dir: &Path) -> io::Result<()> {
        replace_file(&dir.join(PARTIAL_CONTENT_FILE), &codec::encode(self).map_err(io::Error::other)?)
    }

    /// Returns the header and the length of the record whose data starts at `offset` in the content.
    fn record_at(&self, offset: u64) -> ([u8; HEADER_BYTES], usize) {
        let length = (self.size_bytes - offset).min(CONTENT_RECORD_BYTES as u64);
        (encode_header(CaptureChannel::Content, length as u32), length as usize)
    }

    /// Writes the part of the stream that has been received for the content.
    pub(super) fn write_records(&self, dir: &Path, writer: &mut impl Write) -> io::Result<()> {
        // A complete file may already have its hash in its name.
        let prefix = format!("{}-", self.number);
        let mut entries = fs::read_dir(dir)?.flatten();
        let entry = entries.find(|entry| entry.file_name().as_encoded_bytes().starts_with(prefix.as_bytes()));
        let file = File::open(entry.ok_or(io::ErrorKind::NotFound)?.path())?;
        let received_bytes = file.metadata()?.len().min(self.size_bytes);
        let whole_bytes = received_bytes - received_bytes % CONTENT_RECORD_BYTES as u64;
        write_content_records(&file, whole_bytes, writer)?;
        let (header, _) = self.record_at(whole_bytes);
        if received_bytes > whole_bytes {
            let mut data = vec![0; (received_bytes - whole_bytes) as usize];
            file.read_exact_at(&mut data, whole_bytes)?;
            writer.write_all(&[&header[..], &data].concat())?;
        } else if self.header_offset == received_bytes {
            writer.write_all(&header[..self.header_bytes])?;
        }
        Ok(())
    }
}

/// A content file that is being received.
#[derive(Debug)]
struct IncomingContent {
    partial: PartialContent,
    path: PathBuf,
    file: IncrementalSyncFile,
    hasher: BlobHasher,
    records_crc: crc32fast::Hasher,
    /// How much of the current record has been received, including its header.
    record_position: usize,
}

impl IncomingContent {
    /// Consumes the start of `data`, up to the end of a header or a record, and returns its length.
    fn push(&mut self, data: &[u8]) -> Result<usize, ExtractError> {
        let record_offset = self.file.written_bytes() - self.record_position.saturating_sub(HEADER_BYTES) as u64;
        let (header, record_bytes) = self.partial.record_at(record_offset);
        let piece = if let Some(expected @ [_, ..]) = header.get(self.record_position..) {
            let piece = &data[..data.len().min(expected.len())];
            if !expected.starts_with(piece) {
                return Err(InvalidRecord.into());
            }
            piece
        } else {
            let piece = &data[..data.len().min(HEADER_BYTES + record_bytes - self.record_position)];
            self.file.write_all(piece)?;
            self.hasher.update(piece);
            piece
        };
        self.records_crc.update(piece);
        self.record_position = (self.record_position + piece.len()) % (HEADER_BYTES + record_bytes);
        Ok(piece.len())
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ExtractError {
    #[error(transparent)]
    Malformed(#[from] InvalidRecord),
    #[error(transparent)]
    Storage(#[from] io::Error),
}

/// Turns the inline form of one result into the stored form.
#[derive(Debug)]
pub(super) struct ContentExtractor {
    attempt: AttemptId,
    splitter: RecordSplitter,
    decoder: FileEntryDecoder,
    /// The length of the stored form so far.
    stored_bytes: u64,
    file_count: u32,
    incoming: Option<IncomingContent>,
}

impl ContentExtractor {
    pub(super) fn new(attempt: AttemptId) -> Self {
        let (splitter, decoder) = Default::default();
        Self { attempt, splitter, decoder, stored_bytes: 0, file_count: 0, incoming: None }
    }

    /// Consumes the next bytes of the stream, and returns those of the stored form.
    pub(super) fn push(&mut self, spool: &Spool, mut data: &[u8]) -> Result<Vec<u8>, ExtractError> {
        let mut stored = Vec::new();
        while !data.is_empty() {
            let length = if let Some(incoming) = &mut self.incoming {
                incoming.push(data)?
            } else {
                let piece = &data[..data.len().min(self.splitter.pending_bytes())];
                stored.extend_from_slice(piece);
                if let Some(size_bytes) = self.find_large_file(piece)? {
                    self.incoming = Some(self.create_file(spool, size_bytes, stored.len())?);
                }
                piece.len()
            };
            data = &data[length..];
            let is_complete =
                |content: &mut IncomingContent| content.file.written_bytes() == content.partial.size_bytes;
            if let Some(content) = self.incoming.take_if(is_complete) {
                stored.extend(self.finish_file(spool, content)?);
            }
        }
        // Every byte is acknowledged to the agent, but a header leaves no trace in the content file.
        if let Some(IncomingContent { partial, file, record_position: position @ 1..=HEADER_BYTES, .. }) =
            &mut self.incoming
        {
            (partial.header_offset, partial.header_bytes) = (file.written_bytes(), *position);
            partial.save(&spool.content_dir(self.attempt))?;
        }
        self.stored_bytes += stored.len() as u64;
        Ok(stored)
    }

    /// Parses a part of a header or a record. Returns the size of a file to extract, if the part ends its entry.
    fn find_large_file(&mut self, piece: &[u8]) -> Result<Option<u64>, InvalidRecord> {
        let is_end_of_record = piece.len() == self.splitter.pending_bytes();
        let mut entries = Ok(Vec::new());
        self.splitter.push(piece, |channel, bytes| match channel {
            CaptureChannel::Entry => entries = self.decoder.push(bytes).map_err(|_| InvalidRecord),
            // A host must not refer to files in the spool.
            CaptureChannel::ContentFile => entries = Err(InvalidRecord),
            _ => {}
        })?;
        let Some(FileEntry { kind: FileEntryKind::File { size_bytes, content }, .. }) = entries?.pop() else {
            return Ok(None);
        };
        let has_content = matches!(content, ContentSource::Inline | ContentSource::InlineUnchanged);
        Ok((is_end_of_record && has_content && size_bytes >= MIN_EXTRACTED_BYTES).then_some(size_bytes))
    }

    /// `unreturned_bytes` is the length of the stored form that the current call of [`Self::push`] has produced.
    fn create_file(&mut self, spool: &Spool, size_bytes: u64, unreturned_bytes: usize) -> io::Result<IncomingContent> {
        let dir = spool.content_dir(self.attempt);
        create_private_dir_all(&dir)?;
        let number = self.file_count;
        self.file_count += 1;
        let path = dir.join(format!("{number}-incomplete"));
        let file = IncrementalSyncFile::new(create_private_file(&path)?, dir.clone(), 0);
        let result_offset = self.stored_bytes + unreturned_bytes as u64;
        let partial = PartialContent { result_offset, number, size_bytes, header_bytes: 0, header_offset: 0 };
        partial.save(&dir)?;
        let (hasher, records_crc) = Default::default();
        Ok(IncomingContent { partial, path, file, hasher, records_crc, record_position: 0 })
    }

    /// Gives a complete file its name, and returns the record that refers to it.
    fn finish_file(&self, spool: &Spool, content: IncomingContent) -> io::Result<Vec<u8>> {
        let IncomingContent { partial: PartialContent { number, size_bytes, .. }, path, .. } = content;
        let (blob, records_crc) = (content.hasher.finish(), content.records_crc.finalize());
        let file = ContentFile { attempt: self.attempt, number, blob, size_bytes, records_crc };
        fs::rename(path, spool.content_path(&file))?;
        let data = file.encode();
        Ok([&encode_header(CaptureChannel::ContentFile, data.len() as u32)[..], &data].concat())
    }
}
