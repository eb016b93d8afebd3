use titan_proto::files::{BlobId, ContentSource};
use titan_proto::id::{Epoch, JobId};
use titan_proto::message::ResultSummary;

use super::*;
use crate::spool::writer::{SpoolError, SpoolWriter};

const ATTEMPT: AttemptId = AttemptId { epoch: Epoch(1), number: 2 };
const TASK: TaskId = TaskId { job: JobId(0), index: 0 };
/// Two files that are extracted, of which the last ends with a whole record, and a small one between them.
const FILE_SIZES: [usize; 3] = [300_001, 5, 256 << 10];

fn content(size_bytes: usize) -> Vec<u8> {
    (0..size_bytes).map(|index| (index % 251) as u8).collect()
}

/// Returns the stream of a task with some stdout and the files of `FILE_SIZES`.
fn stream() -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let mut stream = [&encode_header(CaptureChannel::Stdout, 2)[..], b"hi"].concat();
    for size_bytes in FILE_SIZES {
        fs::write(dir.path().join("file"), content(size_bytes)).unwrap();
        titan_blobs::archive::pack_entry(dir.path(), b"file", ContentSource::Inline, None, &mut |channel, bytes| {
            stream.extend(encode_header(channel, bytes.len() as u32));
            stream.write_all(bytes)
        })
        .unwrap();
    }
    stream
}

fn extracting_writer(dir: &Path) -> SpoolWriter {
    let mut writer = Spool::new(dir.to_owned(), dir.join("packs")).writer(u64::MAX, 1);
    writer.extract_content_files(ATTEMPT);
    writer
}

fn store_whole(dir: &Path, stream: &[u8], chunk_bytes: usize) -> (Spool, ResultSummary) {
    let mut writer = extracting_writer(dir);
    for chunk in stream.chunks(chunk_bytes) {
        writer.append(ATTEMPT, chunk).unwrap();
    }
    let summary = ResultSummary { size_bytes: stream.len() as u64, crc: crc32fast::hash(stream), run_time_us: 0 };
    assert!(writer.finish(ATTEMPT, summary).unwrap());
    writer.spool().assign(ATTEMPT, TASK).unwrap();
    (writer.spool().clone(), summary)
}

fn content_files_of_task(spool: &Spool) -> Vec<ContentFile> {
    let mut files = Vec::new();
    let collect = |part: ResultPart<'_>| {
        if let ResultPart::ContentFile(file) = part {
            files.push(file);
        }
        Ok(())
    };
    for_each_part(spool.open(TASK).unwrap().unwrap(), collect).unwrap();
    files
}

#[test]
fn large_files_are_extracted_and_hashed_from_chunks_of_any_size() {
    let stream = stream();
    for chunk_bytes in [37, 32_773, 65_536, stream.len()] {
        let dir = tempfile::tempdir().unwrap();
        let (spool, summary) = store_whole(dir.path(), &stream, chunk_bytes);
        assert!(spool.task_result_bytes(TASK) < 500);
        let files = content_files_of_task(&spool);
        assert_eq!(files.len(), 2);
        for (file, size_bytes) in files.iter().zip([FILE_SIZES[0], FILE_SIZES[2]]) {
            assert_eq!(file.blob, BlobId::of(content(size_bytes)));
            assert!(fs::read(spool.content_path(file)).unwrap() == content(size_bytes));
        }
        let inline_path = dir.path().join("inline");
        spool.save_inline_form(Some(ATTEMPT), spool.open(TASK).unwrap().unwrap(), &inline_path).unwrap();
        assert!(fs::read(inline_path).unwrap() == stream);
        // A committed result still matches its summary.
        spool.remove_content_files(ATTEMPT);
        spool.verify_and_sync(TASK, summary).unwrap();
    }
}

#[test]
fn every_received_byte_is_restored_for_the_next_manager() {
    let stream = stream();
    let first_record = stream.windows(HEADER_BYTES).position(|bytes| bytes == [4, 0, 128, 0, 0]).unwrap();
    let second_record = first_record + content_records_bytes(32 << 10) as usize;
    let end_of_file = first_record + content_records_bytes(FILE_SIZES[0] as u64) as usize;
    let around = |offset: usize| offset - 2..(offset + HEADER_BYTES + 3).min(stream.len() + 1);
    for length in [first_record, second_record, end_of_file, stream.len()].into_iter().flat_map(around) {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = extracting_writer(dir.path());
        for chunk in stream[..length].chunks(10_000) {
            writer.append(ATTEMPT, chunk).unwrap();
        }
        writer.persist().unwrap();
        let spool = Spool::new(dir.path().to_owned(), dir.path().join("packs"));
        spool.restore_inline_form(ATTEMPT).unwrap();
        assert!(fs::read(spool.attempt_file_path(ATTEMPT)).unwrap() == stream[..length], "{length}");
        assert!(!spool.content_dir(ATTEMPT).exists());
    }
}

#[test]
fn only_damaged_content_files_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let (spool, _) = store_whole(dir.path(), &stream(), 65_536);
    spool.remove_corrupt_content_files();
    assert!(!spool.lacks_content_files(TASK).unwrap());
    fs::write(spool.content_path(&content_files_of_task(&spool)[1]), vec![0; FILE_SIZES[2]]).unwrap();
    spool.remove_corrupt_content_files();
    assert!(spool.lacks_content_files(TASK).unwrap());
}

#[test]
fn host_cannot_refer_to_a_file_in_the_spool() {
    let dir = tempfile::tempdir().unwrap();
    let data =
        ContentFile { attempt: ATTEMPT, number: 0, blob: BlobId::default(), size_bytes: 1, records_crc: 0 }.encode();
    let record = [&encode_header(CaptureChannel::ContentFile, data.len() as u32)[..], &data].concat();
    assert!(matches!(extracting_writer(dir.path()).append(ATTEMPT, &record), Err(SpoolError::Malformed(_))));
}
