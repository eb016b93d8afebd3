//! Tests for what a download requests, given what the store already has.

use std::fs;

use super::*;
use crate::store::{blob_path, open_blob};

const SIZE: usize = 3 << 20;

pub(super) fn noise(seed: u8, length: usize) -> Vec<u8> {
    let block = |index: u32| BlobId::of_parts([&[seed][..], &index.to_le_bytes()]).0;
    let mut bytes = (0..length.div_ceil(32) as u32).map(block).collect::<Vec<_>>().into_flattened();
    bytes.truncate(length);
    bytes
}

pub(super) struct TestHost(tempfile::TempDir);

impl TestHost {
    pub(super) fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn store_dir(&self) -> PathBuf {
        self.0.path().join("agent/blobs")
    }

    fn start(&self, name: &str, content: &[u8]) -> BlobDownloader {
        let mut downloader = BlobDownloader::new(vec![self.store_dir()], 1 << 30, 256 << 10);
        for (blob, size_bytes) in downloader.find_missing(vec![(BlobId::of(content), content.len() as u64)]).unwrap() {
            downloader.start(blob, size_bytes, name.as_bytes());
        }
        downloader
    }

    /// Downloads `content`, passing each reply through `alter`. Returns the total length of the replies.
    pub(super) fn download_altered(
        &self,
        name: &str,
        content: &[u8],
        mut alter: impl FnMut(&mut Vec<u8>),
    ) -> Result<usize, DownloadError> {
        let mut downloader = self.start(name, content);
        let mut events = VecDeque::from(downloader.poll());
        let mut received_bytes = 0;
        while let Some(event) = events.pop_front() {
            match event {
                DownloadEvent::Request(request) => {
                    let mut reply = reply(&request, content);
                    alter(&mut reply);
                    received_bytes += reply.len();
                    deliver(&mut downloader, &request, &reply);
                    events.extend(downloader.poll());
                }
                DownloadEvent::Finished { result, .. } => {
                    result?;
                }
            }
        }
        assert_eq!(downloader.remaining_bytes(), 0);
        assert!(fs::read(blob_path(&self.store_dir(), BlobId::of(content))).unwrap() == content);
        Ok(received_bytes)
    }

    pub(super) fn download(&self, name: &str, content: &[u8]) -> usize {
        self.download_altered(name, content, |_| {}).unwrap()
    }

    /// Receives the first `byte_count` bytes of `content`, and returns the unfinished download.
    fn download_start(&self, content: &[u8], byte_count: u64) -> BlobDownloader {
        let mut downloader = self.start("data", content);
        for event in downloader.poll() {
            if let DownloadEvent::Request(request) = event
                && request.offset < byte_count
            {
                deliver(&mut downloader, &request, &reply(&request, content));
            }
        }
        downloader
    }

    fn partial_file(&self, content: &[u8]) -> PathBuf {
        let dirs = fs::read_dir(self.store_dir()).unwrap().map(|entry| entry.unwrap().path());
        dirs.map(|dir| dir.join(format!(".{}", BlobId::of(content)))).find(|path| path.exists()).unwrap()
    }
}

fn reply(request: &BlobRequest, content: &[u8]) -> Vec<u8> {
    reply_to(request, content[request.offset as usize..][..request.length_bytes as usize].to_vec())
}

fn deliver(downloader: &mut BlobDownloader, request: &BlobRequest, reply: &[u8]) {
    for data in reply.chunks(16 << 10) {
        downloader.on_data(request.stream, data);
    }
    downloader.on_reply_finished(request.stream, None);
}

#[test]
fn small_edit_downloads_only_adjacent_chunks() {
    let original = noise(0, SIZE);
    let (head, tail) = original.split_at(SIZE / 2);
    let edit = noise(1, 1_000);
    for (kind, edited) in [
        ("append", [&original[..], &edit].concat()),
        ("prepend", [&edit[..], &original].concat()),
        ("insert", [head, &edit, tail].concat()),
        ("overwrite", [head, &edit, &tail[edit.len()..]].concat()),
        ("truncate", head.to_vec()),
        ("delete", tail.to_vec()),
    ] {
        let host = TestHost::new();
        assert_eq!(host.download("in/data", &original), SIZE);
        let received_bytes = host.download("in/data", &edited);
        assert!(received_bytes < 100_000, "{kind}: {received_bytes}");
    }
}

#[test]
fn earlier_version_is_found_by_path_then_by_file_name() {
    let host = TestHost::new();
    let [first, second] = [0, 1].map(|seed| noise(seed, 1 << 20));
    host.download("a/data", &first);
    host.download("b/data", &second);
    assert!(host.download("c/data", &[&second[..], b"more"].concat()) < 100_000);
    assert!(host.download("a/data", &[&first[..], b"more"].concat()) < 100_000);
    assert!(host.download("other", &[&first[..], b"else"].concat()) > first.len());
}

#[test]
fn damaged_or_evicted_earlier_version_is_harmless() {
    let original = noise(0, 1 << 20);
    let edited = [&original[..], b"more"].concat();
    for damage in [|path: &Path| fs::remove_file(path), |path: &Path| fs::write(path, noise(1, 1 << 20))] {
        let host = TestHost::new();
        host.download("data", &original);
        damage(&blob_path(&host.store_dir(), BlobId::of(&original))).unwrap();
        assert!(host.download("data", &edited) >= edited.len());
    }
}

#[test]
fn interrupted_download_is_resumed() {
    let content = noise(0, SIZE);
    let host = TestHost::new();
    drop(host.download_start(&content, 2 << 20));
    assert_eq!(host.download("data", &content), SIZE - (2 << 20));
}

#[test]
fn damaged_partial_file_is_downloaded_again() {
    let content = noise(0, 1 << 20);
    for damaged_bytes in [1_000, content.len(), content.len() + 1] {
        let host = TestHost::new();
        drop(host.download_start(&content, 1));
        fs::write(host.partial_file(&content), vec![0; damaged_bytes]).unwrap();
        assert!(host.download("data", &content) >= content.len());
    }
}

#[test]
fn download_continues_from_that_of_a_live_process_and_both_finish() {
    const STALLED_AT: u64 = 1 << 20;
    let content = noise(0, SIZE);
    for is_released in [false, true] {
        let host = TestHost::new();
        let mut stalled = host.start("data", &content);
        let as_request = |event| if let DownloadEvent::Request(request) = event { Some(request) } else { None };
        let (early_requests, late_requests): (Vec<_>, Vec<_>) =
            stalled.poll().into_iter().filter_map(as_request).partition(|request| request.offset < STALLED_AT);
        for request in early_requests {
            deliver(&mut stalled, &request, &reply(&request, &content));
        }
        if is_released {
            stalled.release_partial_files();
        }
        let partial_file = host.partial_file(&content);
        assert_eq!(host.download("data", &content), SIZE - STALLED_AT as usize);
        assert_eq!(partial_file.exists(), !is_released, "a released file is continued without a copy");
        for request in late_requests {
            deliver(&mut stalled, &request, &reply(&request, &content));
        }
        assert!(matches!(stalled.poll()[..], [DownloadEvent::Finished { result: Ok(None), .. }]));
        assert!(fs::read(blob_path(&host.store_dir(), BlobId::of(&content))).unwrap() == content);
    }
}

#[test]
fn wrong_data_fails_download_and_leaves_nothing() {
    type Alteration = fn(&mut Vec<u8>);
    let content = noise(0, 1 << 20);
    let alterations: [(Alteration, _); 3] = [
        (|reply| reply[0] ^= 1, DownloadError::HashMismatch),
        (|reply| reply.push(0), DownloadError::InvalidReply),
        (|reply| reply.truncate(1), DownloadError::InvalidReply),
    ];
    for (alter, expected) in alterations {
        let host = TestHost::new();
        assert_eq!(host.download_altered("data", &content, alter), Err(expected));
        assert!(open_blob(&[host.store_dir()], BlobId::of(&content)).is_err());
        assert_eq!(host.download("data", &content), content.len());
    }
}

#[test]
fn dropped_downloader_leaves_no_directory_of_its_process() {
    let directory = tempfile::tempdir().unwrap();
    let store_dir = directory.path().join("titan/blobs");
    let blob = BlobId::of("small");
    let mut downloader = BlobDownloader::new(vec![store_dir.clone()], u64::MAX, 1 << 10);
    assert_eq!(downloader.find_missing(vec![(blob, 5)]).unwrap().len(), 1);
    downloader.start(blob, 5, b"");
    assert_eq!(downloader.poll().len(), 1);
    let has_process_dir = || {
        let suffix = format!("-{}", std::process::id());
        std::fs::read_dir(&store_dir)
            .unwrap()
            .any(|entry| entry.unwrap().file_name().to_string_lossy().ends_with(&suffix))
    };
    assert!(has_process_dir());
    drop(downloader);
    assert!(!has_process_dir());
}
