//! Tests uploads, and fuzzes their receiver.

use tempfile::tempdir;

use super::*;

fn write(path: &Path, content: impl AsRef<[u8]>) {
    make_folders(folder_of(path)).unwrap();
    fs::write(path, content).unwrap();
}

fn header(destination: &str, kind: Kind) -> Header {
    Header { destination: destination.into(), mode: 0o600, modified: Duration::ZERO, kind }
}

fn link(destination: &str, target: &str) -> Header {
    header(destination, Kind::Link { target: target.into() })
}

fn file(destination: &str) -> Header {
    header(destination, Kind::File { bytes: 3 })
}

/// Encodes an upload whose files hold zeros.
async fn encode(headers: &[Header]) -> Vec<u8> {
    let mut encoded = Vec::new();
    for header in headers {
        wire::send(&mut encoded, &Some(header)).await.unwrap();
        if let Kind::File { bytes } = header.kind {
            encoded.resize(encoded.len() + bytes as usize, 0);
        }
    }
    wire::send(&mut encoded, &None::<Header>).await.unwrap();
    encoded
}

async fn copy(sources: &[Source], to: &Path) {
    let mut bytes = Vec::new();
    send(&mut bytes, sources).await.unwrap();
    receive(&mut &bytes[..], to).await.unwrap().unwrap();
}

#[tokio::test]
async fn files_directories_and_links_arrive_with_their_modes_and_times() {
    let local = tempdir().unwrap();
    let remote = tempdir().unwrap();
    let content: Vec<u8> = (0..=250).cycle().take(2 * PIECE_BYTES + 1).collect();
    let script = local.path().join("a/run");
    let modified = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    write(&script, &content);
    File::open(&script).unwrap().set_modified(modified).unwrap();
    fs::set_permissions(&script, Permissions::from_mode(0o755)).unwrap();
    fs::create_dir(local.path().join("a/empty")).unwrap();
    symlink("run", local.path().join("a/link")).unwrap();
    let sources = Source::below(local.path(), Path::new("")).unwrap();
    assert_eq!(sources.iter().map(Source::bytes).sum::<u64>(), content.len() as u64);

    copy(&sources, remote.path()).await;
    let metadata = fs::metadata(remote.path().join("a/run")).unwrap();
    assert_eq!((metadata.mode() & 0o7777, metadata.modified().unwrap()), (0o755, modified));
    assert!(fs::read(remote.path().join("a/run")).unwrap() == content);
    assert_eq!(fs::read_link(remote.path().join("a/link")).unwrap(), Path::new("run"));
    assert!(remote.path().join("a/empty").is_dir());
}

#[tokio::test]
async fn an_input_that_is_a_link_arrives_as_its_target() {
    let local = tempdir().unwrap();
    let remote = tempdir().unwrap();
    let input = local.path().join("link");
    write(&local.path().join("target"), "content");
    symlink(local.path().join("target"), &input).unwrap();
    copy(
        &Source::inputs(&Inputs { files: [input.clone()].into_iter().collect(), ..Inputs::default() }).unwrap(),
        remote.path(),
    )
    .await;
    let arrived = remote.path().join(FILES_OF_OTHERS).join(input.strip_prefix("/").unwrap());
    assert!(!arrived.is_symlink());
    assert_eq!(fs::read_to_string(arrived).unwrap(), "content");
}

#[tokio::test]
async fn paths_and_links_that_leave_the_destination_are_refused() {
    let root = tempdir().unwrap();
    let destination = root.path().join("in");
    let outside = root.path().join("x").display().to_string();
    let files = ["../x", "a/../../x", "", &outside].map(file);
    for header in files.into_iter().chain([link("up", ".."), link("a/up", "../.."), link("absolute", &outside)]) {
        let bytes = encode(std::slice::from_ref(&header)).await;
        assert!(receive(&mut &bytes[..], &destination).await.unwrap().is_err(), "{header:?}");
    }
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
    assert_eq!(fs::read_dir(destination).unwrap().count(), 0);
}

#[tokio::test]
async fn a_link_below_another_link_cannot_leave_the_destination() {
    let root = tempdir().unwrap();
    let bytes = encode(&[link("self", "."), link("self/up", ".."), file("up/x")]).await;
    let stored = receive(&mut &bytes[..], &root.path().join("in")).await.unwrap();
    assert!(!root.path().join("x").exists());
    assert!(stored.is_err());
}

#[tokio::test]
async fn a_write_error_is_reported_after_the_rest_was_read() {
    let remote = tempdir().unwrap();
    let bytes = [encode(&[file("a"), file("a/b"), file("c")]).await, b"next".to_vec()].concat();
    let mut unread = &bytes[..];
    assert!(receive(&mut unread, remote.path()).await.unwrap().is_err());
    assert_eq!(unread, b"next");
    assert!(!remote.path().join("c").exists());
}

#[tokio::test]
async fn an_incomplete_upload_is_an_error_of_the_connection() {
    let remote = tempdir().unwrap();
    let bytes = encode(&[file("a")]).await;
    for length in 0..bytes.len() {
        assert!(receive(&mut &bytes[..length], remote.path()).await.is_err(), "{length}");
    }
}

#[tokio::test]
async fn a_file_that_shrinks_fails_its_upload() {
    let local = tempdir().unwrap();
    write(&local.path().join("a"), "long");
    let sources = Source::below(local.path(), Path::new("")).unwrap();
    write(&local.path().join("a"), "");
    let error = send(&mut Vec::new(), &sources).await.unwrap_err();
    assert!(error.to_string().contains("truncated during upload"), "{error}");
}

#[test]
fn linking_a_tree_replaces_only_the_files_that_differ() {
    let root = tempdir().unwrap();
    let [incoming, base, work] = ["incoming", "base", "work"].map(|name| root.path().join(name));
    write(&base.join("etc/conf"), "old");
    write(&base.join("same"), "same");
    write(&incoming.join("etc/conf"), "new");
    link_tree(&base, &work).unwrap();
    link_tree(&incoming, &base).unwrap();
    assert_eq!(fs::read_to_string(work.join("etc/conf")).unwrap(), "old");

    let mut changed = link_tree(&base, &work).unwrap();
    changed.retain(|path| !path.is_dir());
    assert_eq!(changed, [work.join("etc/conf")]);
    assert_eq!(fs::read_to_string(work.join("etc/conf")).unwrap(), "new");
    assert_eq!(fs::metadata(work.join("same")).unwrap().ino(), fs::metadata(base.join("same")).unwrap().ino());
}

mod fuzz {
    use titan_fuzz::{check, draw, mutate, with_memory_limit};

    use super::*;

    #[test]
    fn uploads() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        check!(|| {
            let headers = [(); 3].map(|()| {
                let path = draw::pick(&["a", "b", "a/b", "b/c", "../c"]);
                if draw::one_in(3) { link(path, draw::pick(&["a", "b", ".."])) } else { file(path) }
            });
            let mut bytes = runtime.block_on(encode(&headers));
            mutate::bytes(&mut bytes);
            with_memory_limit((4 << 20) + 64 * bytes.len(), || {
                let root = tempdir().unwrap();
                let _ = runtime.block_on(receive(&mut &bytes[..], &root.path().join("in")));
                assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
            });
        });
    }
}
