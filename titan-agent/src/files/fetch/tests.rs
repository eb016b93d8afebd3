//! Tests for requesting blobs and for handling failed downloads.

use std::io;

use bytes::Bytes;
use titan_blobs::download::MAX_IN_FLIGHT_BYTES;
use titan_proto::id::{Epoch, JobId};

use super::*;

struct TestFetcher {
    inner: BlobFetcher,
    temp_dir: tempfile::TempDir,
}

impl TestFetcher {
    fn new() -> Self {
        let temp_dir = tempfile::tempdir().unwrap();
        let store_dirs = ["first/blobs", "second/blobs"].map(|name| temp_dir.path().join(name)).to_vec();
        Self { inner: BlobFetcher::new("h".into(), store_dirs, 1 << 30), temp_dir }
    }

    fn handle(&mut self, command: FetchCommand) -> Vec<FetchEvent> {
        self.inner.handle(command)
    }

    /// Requests the inputs of attempt `number`: one file for each of the `contents`.
    fn stage(&mut self, number: u32, contents: &[&[u8]]) -> Vec<FetchEvent> {
        let set = FileSetId::Attempt(attempt_id(number));
        let entries = contents.iter().map(|content| file_entry(content)).collect();
        self.handle(FetchCommand::AddEntries { set, entries });
        self.handle(FetchCommand::Stage { attempt: attempt_id(number), sets: vec![set] })
    }

    fn deliver_chunk(&mut self, stream_id: u64, content: &[u8]) -> Vec<FetchEvent> {
        let mut events = self.handle(FetchCommand::ChunkData { stream_id, data: Bytes::copy_from_slice(content) });
        events.extend(self.handle(FetchCommand::ChunkFinished { stream_id, failure: None }));
        events
    }
}

fn attempt_id(number: u32) -> AttemptId {
    AttemptId { epoch: Epoch(1), number }
}

fn file_entry(content: &[u8]) -> FileEntry {
    let blob = BlobId::of(content);
    let kind = FileEntryKind::File { size_bytes: content.len() as u64, content: ContentSource::Blob(blob) };
    FileEntry { path: b"f".to_vec(), mode: 0o644, mtime_ns: 0, kind }
}

/// Returns the stream ID of each chunk request. The fetcher numbers its streams consecutively from 0.
fn requested_streams(events: &[FetchEvent]) -> Vec<u64> {
    let requested_stream = |event: &FetchEvent| {
        if let FetchEvent::Request(request) = event { Some(request.stream) } else { None }
    };
    events.iter().filter_map(requested_stream).collect()
}

/// Returns the attempt number and the result of each [`FetchEvent::Staged`].
fn staging_results(events: &[FetchEvent]) -> Vec<(u32, Result<(), String>)> {
    let staging_result = |event: &FetchEvent| match event {
        FetchEvent::Staged { attempt, result: Ok(_) } => Some((attempt.number, Ok(()))),
        FetchEvent::Staged { attempt, result: Err(AttemptOutcome::Failed { reason, .. }) } => {
            Some((attempt.number, Err(reason.to_string())))
        }
        _ => None,
    };
    events.iter().filter_map(staging_result).collect()
}

#[test]
fn shared_blob_is_requested_once() {
    let mut fetcher = TestFetcher::new();
    assert_eq!(requested_streams(&fetcher.stage(1, &[b"one", b"two"])).len(), 2);
    assert_eq!(requested_streams(&fetcher.stage(2, &[b"two"])), []);
    // Blobs are requested in hash order.
    let mut contents = [b"one", b"two"];
    contents.sort_by_key(|content| BlobId::of(content).0);
    let mut events = fetcher.deliver_chunk(0, contents[0]);
    events.extend(fetcher.deliver_chunk(1, contents[1]));
    let mut results = staging_results(&events);
    results.sort();
    assert_eq!(results, [(1, Ok(())), (2, Ok(()))]);
    assert_eq!(staging_results(&fetcher.stage(3, &[b"one"])), [(3, Ok(()))]);
}

#[test]
fn hash_mismatch_fails_only_attempts_that_need_blob() {
    let mut fetcher = TestFetcher::new();
    fetcher.stage(1, &[b"one"]);
    fetcher.stage(2, &[b"two"]);
    assert_eq!(
        staging_results(&fetcher.deliver_chunk(0, b"ONE")),
        [(1, Err("input 'f' was modified after Titan had read it".to_owned()))]
    );
    assert_eq!(staging_results(&fetcher.deliver_chunk(1, b"two")), [(2, Ok(()))]);
}

#[test]
fn manager_error_becomes_failure_reason() {
    let mut fetcher = TestFetcher::new();
    fetcher.stage(1, &[b"one"]);
    let events = fetcher.handle(FetchCommand::ChunkFinished { stream_id: 0, failure: Some("a.mov is gone".into()) });
    assert_eq!(staging_results(&events), [(1, Err("a.mov is gone".to_owned()))]);
}

#[test]
fn requests_respect_in_flight_limit() {
    let mut fetcher = TestFetcher::new();
    let large_blob = vec![7; 40 << 20];
    let events = fetcher.stage(1, &[&large_blob]);
    assert_eq!(requested_streams(&events).len() as u64, MAX_IN_FLIGHT_BYTES / MAX_BLOB_CHUNK_BYTES);
    let mut sent_bytes = 0;
    let mut pending_streams = requested_streams(&events);
    while !pending_streams.is_empty() {
        let stream = pending_streams.remove(0);
        let events = fetcher.deliver_chunk(stream, &large_blob[..MAX_BLOB_CHUNK_BYTES as usize]);
        sent_bytes += MAX_BLOB_CHUNK_BYTES;
        pending_streams.extend(requested_streams(&events));
        assert_eq!(!staging_results(&events).is_empty(), sent_bytes == large_blob.len() as u64);
    }
    assert_eq!(sent_bytes, large_blob.len() as u64);
}

#[test]
fn small_blobs_are_requested_in_groups() {
    let mut fetcher = TestFetcher::new();
    let mut contents: Vec<[u8; 4]> = (0..400_u32).map(u32::to_le_bytes).collect();
    contents.sort_by_key(|content| BlobId::of(content).0);
    let mut events = vec![fetcher.stage(1, &contents.iter().map(|content| &content[..]).collect::<Vec<_>>())];
    events.extend((0..).zip(&contents).map(|(stream, content)| fetcher.deliver_chunk(stream, content)));
    let group_sizes = events.iter().map(|events| requested_streams(events).len()).filter(|size| *size > 0);
    assert_eq!(group_sizes.collect::<Vec<_>>(), [256, 64, 64, 16]);
    assert_eq!(staging_results(events.last().unwrap()), [(1, Ok(()))]);
}

#[test]
fn single_use_blob_is_deleted_once_neither_fetcher_nor_attempt_needs_it() {
    let mut fetcher = TestFetcher::new();
    let (attempt, set) = (attempt_id(1), FileSetId::Attempt(attempt_id(1)));
    let kind = FileEntryKind::File { size_bytes: 3, content: ContentSource::Blob(BlobId::single_use(attempt)) };
    let entries = vec![FileEntry { path: STDIN_CHUNK_PATH.to_vec(), mode: 0, mtime_ns: 5, kind }];
    fetcher.handle(FetchCommand::AddEntries { set, entries });
    fetcher.handle(FetchCommand::Stage { attempt, sets: vec![set] });
    let Some(FetchEvent::Staged { result: Ok(staged), .. }) = fetcher.deliver_chunk(0, b"one").pop() else { panic!() };
    let FileEntryKind::File { content: ContentSource::LocalRange { path, .. }, .. } = &staged.stdin_segments[0].kind
    else {
        panic!("{staged:?}")
    };
    let path = as_path(path).to_owned();

    fetcher.handle(FetchCommand::Release { attempt });
    assert_eq!(std::fs::read(&path).unwrap(), b"one");
    drop(staged);
    assert!(
        !path.exists()
            && !titan_blobs::store::blob_path(&fetcher.inner.downloader.store_dirs()[0], BlobId::single_use(attempt))
                .exists()
    );
}

#[test]
fn release_discards_unneeded_download() {
    let mut fetcher = TestFetcher::new();
    fetcher.stage(1, &[b"one"]);
    fetcher.handle(FetchCommand::Release { attempt: attempt_id(1) });
    assert!(fetcher.deliver_chunk(0, b"one").is_empty());
    assert_eq!(requested_streams(&fetcher.stage(2, &[b"one"])), [1]);
}

#[test]
fn write_error_restarts_downloads_in_next_store() {
    let mut fetcher = TestFetcher::new();
    assert_eq!(requested_streams(&fetcher.stage(1, &[b"one"])), [0]);
    fetcher.deliver_chunk(0, b"one");
    assert_eq!(requested_streams(&fetcher.stage(2, &[b"two"])), [1]);
    // Makes writes to a store fail, as on a full disk, by replacing its directory for partial blobs with a file.
    let break_store = |name: &str| {
        let store_dir = fetcher.temp_dir.path().join(name);
        for entry in std::fs::read_dir(store_dir).unwrap().flatten() {
            if entry.file_name().to_string_lossy().starts_with(".incoming") {
                std::fs::remove_dir_all(entry.path()).unwrap();
                std::fs::write(entry.path(), "").unwrap();
            }
        }
    };
    break_store("first/blobs");
    let events = fetcher.stage(3, &[b"three"]);
    let [first_stream, second_stream] = requested_streams(&events)[..] else {
        panic!("expected requests for both blobs: {events:?}")
    };
    assert_eq!(staging_results(&fetcher.deliver_chunk(1, b"two")), [], "data on the old stream must be ignored");
    let chunk_bytes = |event: &FetchEvent| {
        if let FetchEvent::Request(request) = event { Some(request.length_bytes) } else { None }
    };
    // The requests are in hash order, so identify each blob by its length.
    let (stream_for_two, stream_for_three) = match events.iter().filter_map(chunk_bytes).collect::<Vec<_>>()[..] {
        [3, 5] => (first_stream, second_stream),
        _ => (second_stream, first_stream),
    };
    assert_eq!(staging_results(&fetcher.deliver_chunk(stream_for_two, b"two")), [(2, Ok(()))]);
    assert_eq!(staging_results(&fetcher.deliver_chunk(stream_for_three, b"three")), [(3, Ok(()))]);
    let events = fetcher.stage(4, &[b"one", b"two"]);
    let [FetchEvent::Staged { result: Ok(staged), .. }] = &events[..] else {
        panic!("expected both blobs to be stored: {events:?}")
    };
    for content in [b"one", b"two"] {
        let file = titan_blobs::store::open_blob(&staged.store_dirs, BlobId::of(content));
        assert_eq!(io::read_to_string(file.unwrap()).unwrap().as_bytes(), content);
    }
}

#[test]
fn blobs_that_were_deleted_with_their_store_are_requested_again() {
    let mut fetcher = TestFetcher::new();
    fetcher.stage(1, &[b"one"]);
    fetcher.deliver_chunk(0, b"one");
    assert_eq!(requested_streams(&fetcher.stage(2, &[b"one", b"two"])), [1]);
    std::fs::remove_dir_all(fetcher.temp_dir.path().join("first")).unwrap();
    assert_eq!(requested_streams(&fetcher.deliver_chunk(1, b"two")), [2]);
    assert_eq!(requested_streams(&fetcher.deliver_chunk(2, b"two")), [3]);
    assert_eq!(staging_results(&fetcher.deliver_chunk(3, b"one")), [(2, Ok(()))]);
}

#[test]
fn error_lists_all_unusable_stores() {
    let temp_dir = tempfile::tempdir().unwrap();
    let store_dirs = ["first", "second"].map(|name| temp_dir.path().join(name));
    for dir in &store_dirs {
        std::fs::write(dir, "").unwrap();
    }
    let mut fetcher = TestFetcher { inner: BlobFetcher::new("h".into(), store_dirs.to_vec(), 1), temp_dir };
    let results = staging_results(&fetcher.stage(1, &[b"one"]));
    let [(1, Err(reason))] = &results[..] else { panic!("{results:?}") };
    assert!(
        reason.starts_with("cannot store files on h: ")
            && store_dirs.iter().all(|dir| reason.contains(dir.to_str().unwrap())),
        "{reason}"
    );
}

#[test]
fn empty_file_needs_no_blob_store() {
    let mut fetcher = TestFetcher::new();
    assert_eq!(staging_results(&fetcher.stage(1, &[b""])), [(1, Ok(()))]);
    assert!(fetcher.inner.downloader.store_dirs().is_empty());
}

#[test]
fn path_outside_task_directory_fails_attempt() {
    let mut fetcher = TestFetcher::new();
    let set = FileSetId::Job(JobId(0));
    let entries = vec![FileEntry { path: b"../x".to_vec(), ..file_entry(b"") }];
    fetcher.handle(FetchCommand::AddEntries { set, entries });
    let events = fetcher.handle(FetchCommand::Stage { attempt: attempt_id(1), sets: vec![set] });
    assert_eq!(staging_results(&events), [(1, Err("path '../x' is not inside the task directory".to_owned()))]);
}

#[test]
fn releasing_rejected_attempt_preserves_shared_download() {
    let mut fetcher = TestFetcher::new();
    fetcher.stage(1, &[b"one"]);
    let set = FileSetId::Attempt(attempt_id(2));
    let entries = vec![file_entry(b"one"), FileEntry { path: b"/x".to_vec(), ..file_entry(b"") }];
    fetcher.handle(FetchCommand::AddEntries { set, entries });
    assert!(
        staging_results(&fetcher.handle(FetchCommand::Stage { attempt: attempt_id(2), sets: vec![set] }))[0].1.is_err()
    );
    fetcher.handle(FetchCommand::Release { attempt: attempt_id(2) });
    assert_eq!(staging_results(&fetcher.deliver_chunk(0, b"one")), [(1, Ok(()))]);
}

#[test]
fn chunks_of_abandoned_download_are_ignored() {
    let mut fetcher = TestFetcher::new();
    let content = vec![7; 3 << 20];
    let stale_streams = requested_streams(&fetcher.stage(1, &[&content]));
    assert_eq!(stale_streams.len(), 3);
    fetcher.handle(FetchCommand::Release { attempt: attempt_id(1) });
    let new_streams = requested_streams(&fetcher.stage(2, &[&content]));
    assert_eq!(new_streams.len(), 3);
    for stream in stale_streams {
        assert_eq!(
            staging_results(&fetcher.deliver_chunk(stream, &content[..1 << 20])),
            [],
            "data on a stale stream must be ignored"
        );
    }
    let events: Vec<FetchEvent> =
        new_streams.iter().flat_map(|stream| fetcher.deliver_chunk(*stream, &content[..1 << 20])).collect();
    assert_eq!(staging_results(&events), [(2, Ok(()))]);
}
