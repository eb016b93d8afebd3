//! Content files: the large outputs of a result, each in a file of its own that a commit can link into the project.
//!
//! The stored result has a [`ContentFile`] record in place of the content. Its *inline form* has the content itself. That
//! is the form that a remote agent sends, that leaves the spool, and that the summary in the journal describes.
//!
//! A local agent creates content files itself. Those of a remote agent are extracted from its stream
//! ([`super::extract`]). They are first synced by the commit, so a resume verifies them.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use titan_blobs::archive::pack_content;
use titan_blobs::store::parse_blob_id;
use titan_fs::{create_private_file, parent_dir, replace_with};
use titan_proto::capture::{
    CaptureChannel, ContentFile, HEADER_BYTES, content_records_bytes, encode_header, parse_header,
};
use titan_proto::id::{AttemptId, TaskId};

use super::extract::PartialContent;
use super::{READ_BUFFER_BYTES, Spool, StoredResult};
use crate::hash::hash_file;

/// What a stored result stands for.
#[derive(Debug, Clone, Copy)]
pub struct InlineForm {
    pub size_bytes: u64,
    pub crc: u32,
    /// The attempt whose content files the result refers to, if any.
    pub owner: Option<AttemptId>,
    /// Whether all of those files exist.
    pub is_complete: bool,
}

/// A part of a stored result.
enum ResultPart<'a> {
    /// Bytes that are the same in the inline form.
    Inline(&'a [u8]),
    ContentFile(ContentFile),
}

/// Passes the parts of a command's result to `visit`. The result may end amid a record.
fn for_each_part(result: impl Read, mut visit: impl FnMut(ResultPart<'_>) -> io::Result<()>) -> io::Result<()> {
    let mut result = BufReader::new(result);
    let mut record = Vec::new();
    loop {
        record.clear();
        (&mut result).take(HEADER_BYTES as u64).read_to_end(&mut record)?;
        if record.is_empty() {
            return Ok(());
        }
        let header = record.first_chunk().copied().and_then(parse_header);
        (&mut result).take(header.map_or(0, |(_, length)| length.into())).read_to_end(&mut record)?;
        if let Some((CaptureChannel::ContentFile, _)) = header {
            visit(ResultPart::ContentFile(ContentFile::decode(&record[HEADER_BYTES..]).map_err(io::Error::other)?))?;
        } else {
            visit(ResultPart::Inline(&record))?;
        }
    }
}

/// Writes the first `size_bytes` of a file as content records.
pub(super) fn write_content_records(file: &File, size_bytes: u64, writer: &mut impl Write) -> io::Result<()> {
    pack_content(file, size_bytes, &mut |channel, bytes| {
        writer.write_all(&encode_header(channel, bytes.len() as u32))?;
        writer.write_all(bytes)
    })
}

impl Spool {
    pub fn content_path(&self, file: &ContentFile) -> PathBuf {
        self.dir.join(file.path_in_spool())
    }

    pub(super) fn content_dir(&self, attempt: AttemptId) -> PathBuf {
        self.dir.join(ContentFile::dir_name(attempt))
    }

    pub fn remove_content_files(&self, attempt: AttemptId) {
        // Most attempts have none, and the rest is removed with the spool.
        let _ = fs::remove_dir_all(self.content_dir(attempt));
    }

    /// Describes the inline form of a command's result, without reading its content files.
    pub fn measure_inline_form(&self, result: impl Read) -> io::Result<InlineForm> {
        let mut form = InlineForm { size_bytes: 0, crc: 0, owner: None, is_complete: true };
        let mut crc = crc32fast::Hasher::new();
        for_each_part(result, |part| {
            match part {
                ResultPart::Inline(bytes) => {
                    form.size_bytes += bytes.len() as u64;
                    crc.update(bytes);
                }
                ResultPart::ContentFile(file) => {
                    let records_bytes = content_records_bytes(file.size_bytes);
                    form.size_bytes = form.size_bytes.saturating_add(records_bytes);
                    form.owner = Some(file.attempt);
                    form.is_complete &= self.content_path(&file).exists();
                    crc.combine(&crc32fast::Hasher::new_with_initial_len(file.records_crc, records_bytes));
                }
            }
            Ok(())
        })?;
        Ok(InlineForm { crc: crc.finalize(), ..form })
    }

    /// Returns `true` if a task's result refers to a content file that is gone.
    pub fn lacks_content_files(&self, task: TaskId) -> io::Result<bool> {
        self.open(task)?.map_or(Ok(false), |result| Ok(!self.measure_inline_form(result)?.is_complete))
    }

    /// Removes the content files that a power failure has damaged, or that were edited through a link in the project.
    pub(crate) fn remove_corrupt_content_files(&self) {
        let children = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        for path in children(&self.dir).flat_map(|dir| children(&dir)) {
            let hash_in_name = path.as_os_str().as_encoded_bytes().rsplit(|byte| *byte == b'-').next();
            if hash_in_name.and_then(parse_blob_id).is_some_and(|blob| hash_file(&path).ok() != Some(blob)) {
                // A file that stays is found again by the next resume.
                let _ = fs::remove_file(&path);
            }
        }
    }

    /// Creates a private file at `path` with the inline form of a result, as far as it has been received. `attempt` is
    /// needed if the result may have content files.
    pub fn save_inline_form(
        &self,
        attempt: Option<AttemptId>,
        mut result: StoredResult,
        path: &Path,
    ) -> io::Result<()> {
        replace_with(path, &parent_dir(path).join(".titan-partial"), |temp_path| {
            let mut file = create_private_file(temp_path)?;
            let Some(dir) = attempt.map(|attempt| self.content_dir(attempt)).filter(|dir| dir.exists()) else {
                return io::copy(&mut result, &mut file).map(drop);
            };
            // A paused manager may still append to the result, which makes the partial content obsolete.
            let partial_content = PartialContent::read(&dir);
            let stored_bytes = result.stored_bytes()?;
            let mut writer = BufWriter::with_capacity(READ_BUFFER_BYTES, file);
            self.write_inline_form(result.take(stored_bytes), &mut writer)?;
            if let Some(content) = partial_content.filter(|content| content.result_offset == stored_bytes) {
                content.write_records(&dir, &mut writer)?;
            }
            writer.flush()
        })
    }

    fn write_inline_form(&self, result: impl Read, writer: &mut impl Write) -> io::Result<()> {
        for_each_part(result, |part| match part {
            ResultPart::Inline(bytes) => writer.write_all(bytes),
            ResultPart::ContentFile(file) => {
                write_content_records(&File::open(self.content_path(&file))?, file.size_bytes, writer)
            }
        })
    }

    /// Replaces an attempt's unassigned result with its inline form, whose offsets are those of a remote agent's stream.
    pub fn restore_inline_form(&self, attempt: AttemptId) -> io::Result<()> {
        if self.content_dir(attempt).exists()
            && let Some(result) = self.open_attempt_result(attempt)?
        {
            self.save_inline_form(Some(attempt), result, &self.attempt_file_path(attempt))?;
            self.packs().discard(attempt);
            self.remove_content_files(attempt);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
