//! Tests file transfers, and fuzzes the receiver.

use tempfile::tempdir;

use super::*;

fn write_file(path: &Path, content: impl AsRef<[u8]>) {
    create_private_dir_all(parent_dir(path)).unwrap();
    fs::write(path, content).unwrap();
}

fn header(destination: &str, kind: UploadEntryKind) -> UploadHeader {
    UploadHeader { destination: destination.into(), mode: 0o600, modified: Duration::ZERO, kind }
}

fn symlink_header(destination: &str, target: &str) -> UploadHeader {
    header(destination, UploadEntryKind::Symlink { target: target.into() })
}

fn file_header(destination: &str) -> UploadHeader {
    header(destination, UploadEntryKind::File { size_bytes: 3 })
}

/// Encodes an upload in which every file is filled with zeros.
async fn encode_upload(headers: &[UploadHeader]) -> Vec<u8> {
    let mut encoded = Vec::new();
    for header in headers {
        wire::send(&mut encoded, &Some(header)).await.unwrap();
        if let UploadEntryKind::File { size_bytes } = header.kind {
            encoded.resize(encoded.len() + size_bytes as usize, 0);
        }
    }
    wire::send(&mut encoded, &None::<UploadHeader>).await.unwrap();
    encoded
}

async fn send_and_receive(entries: &[UploadEntry], destination: &Path) {
    let mut bytes = Vec::new();
    send(&mut bytes, entries).await.unwrap();
    receive(&mut &bytes[..], destination).await.unwrap().unwrap();
}

#[tokio::test]
async fn transfer_preserves_file_types_modes_and_times() {
    let local = tempdir().unwrap();
    let remote = tempdir().unwrap();
    let content: Vec<u8> = (0..=250).cycle().take(2 * CHUNK_BYTES + 1).collect();
    let script = local.path().join("a/run");
    let modified = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    write_file(&script, &content);
    File::open(&script).unwrap().set_modified(modified).unwrap();
    fs::set_permissions(&script, Permissions::from_mode(0o755)).unwrap();
    fs::create_dir(local.path().join("a/empty")).unwrap();
    symlink("run", local.path().join("a/link")).unwrap();
    let entries = UploadEntry::list_tree(local.path(), Path::new("")).unwrap();
    assert_eq!(entries.iter().map(UploadEntry::size_bytes).sum::<u64>(), content.len() as u64);

    send_and_receive(&entries, remote.path()).await;
    let metadata = fs::metadata(remote.path().join("a/run")).unwrap();
    assert_eq!((metadata.mode() & 0o7777, metadata.modified().unwrap()), (0o755, modified));
    assert!(fs::read(remote.path().join("a/run")).unwrap() == content);
    assert_eq!(fs::read_link(remote.path().join("a/link")).unwrap(), Path::new("run"));
    assert!(remote.path().join("a/empty").is_dir());
}

#[tokio::test]
async fn symlinked_input_is_uploaded_as_its_target() {
    let local = tempdir().unwrap();
    let remote = tempdir().unwrap();
    let input = local.path().join("link");
    write_file(&local.path().join("target"), "content");
    symlink(local.path().join("target"), &input).unwrap();
    send_and_receive(
        &UploadEntry::list_inputs(&RequiredInputs {
            files: [input.clone()].into_iter().collect(),
            ..RequiredInputs::default()
        })
        .unwrap(),
        remote.path(),
    )
    .await;
    let received_path = remote.path().join(MIRRORED_FILES_DIR).join(input.strip_prefix("/").unwrap());
    assert!(!received_path.is_symlink());
    assert_eq!(fs::read_to_string(received_path).unwrap(), "content");
}

#[tokio::test]
async fn paths_and_symlinks_escaping_destination_are_refused() {
    let root = tempdir().unwrap();
    let destination = root.path().join("in");
    let outside_path = root.path().join("x").display().to_string();
    let files = ["../x", "a/../../x", "", &outside_path].map(file_header);
    for header in files.into_iter().chain([
        symlink_header("up", ".."),
        symlink_header("a/up", "../.."),
        symlink_header("absolute", &outside_path),
    ]) {
        let bytes = encode_upload(std::slice::from_ref(&header)).await;
        assert!(receive(&mut &bytes[..], &destination).await.unwrap().is_err(), "{header:?}");
    }
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
    assert_eq!(fs::read_dir(destination).unwrap().count(), 0);
}

#[tokio::test]
async fn nested_symlink_cannot_escape_destination() {
    let root = tempdir().unwrap();
    let bytes =
        encode_upload(&[symlink_header("self", "."), symlink_header("self/up", ".."), file_header("up/x")]).await;
    let result = receive(&mut &bytes[..], &root.path().join("in")).await.unwrap();
    assert!(!root.path().join("x").exists());
    assert!(result.is_err());
}

#[tokio::test]
async fn write_error_is_reported_after_draining_upload() {
    let remote = tempdir().unwrap();
    // Storing "a/b" fails because "a" is a file. The bytes "next" follow the upload on the same stream.
    let bytes =
        [encode_upload(&[file_header("a"), file_header("a/b"), file_header("c")]).await, b"next".to_vec()].concat();
    let mut remaining = &bytes[..];
    assert!(receive(&mut remaining, remote.path()).await.unwrap().is_err());
    assert_eq!(remaining, b"next");
    assert!(!remote.path().join("c").exists());
}

#[tokio::test]
async fn truncated_upload_is_connection_error() {
    let remote = tempdir().unwrap();
    let bytes = encode_upload(&[file_header("a")]).await;
    for length in 0..bytes.len() {
        assert!(receive(&mut &bytes[..length], remote.path()).await.is_err(), "{length}");
    }
}

#[tokio::test]
async fn shrinking_file_fails_upload() {
    let local = tempdir().unwrap();
    write_file(&local.path().join("a"), "long");
    let entries = UploadEntry::list_tree(local.path(), Path::new("")).unwrap();
    write_file(&local.path().join("a"), "");
    let error = send(&mut Vec::new(), &entries).await.unwrap_err();
    assert!(error.to_string().contains("truncated during upload"), "{error}");
}

#[test]
fn link_tree_replaces_only_changed_files() {
    let root = tempdir().unwrap();
    let [incoming_dir, base_dir, work_dir] = ["incoming", "base", "work"].map(|name| root.path().join(name));
    write_file(&base_dir.join("etc/conf"), "old");
    write_file(&base_dir.join("same"), "same");
    write_file(&incoming_dir.join("etc/conf"), "new");
    link_tree(&base_dir, &work_dir).unwrap();
    link_tree(&incoming_dir, &base_dir).unwrap();
    assert_eq!(fs::read_to_string(work_dir.join("etc/conf")).unwrap(), "old");

    let mut changed_paths = link_tree(&base_dir, &work_dir).unwrap();
    changed_paths.retain(|path| !path.is_dir());
    assert_eq!(changed_paths, [work_dir.join("etc/conf")]);
    assert_eq!(fs::read_to_string(work_dir.join("etc/conf")).unwrap(), "new");
    assert_eq!(fs::metadata(work_dir.join("same")).unwrap().ino(), fs::metadata(base_dir.join("same")).unwrap().ino());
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
                if draw::one_in(3) { symlink_header(path, draw::pick(&["a", "b", ".."])) } else { file_header(path) }
            });
            let mut bytes = runtime.block_on(encode_upload(&headers));
            mutate::bytes(&mut bytes);
            with_memory_limit((4 << 20) + 64 * bytes.len(), || {
                let root = tempdir().unwrap();
                let _ = runtime.block_on(receive(&mut &bytes[..], &root.path().join("in")));
                assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
            });
        });
    }
}
