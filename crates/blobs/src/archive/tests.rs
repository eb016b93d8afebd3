use super::*;

fn pack_to_vec(root: &Path) -> Vec<u8> {
    let mut archive = Vec::new();
    pack_all(root, &mut |chunk| archive.write_all(&chunk)).unwrap();
    archive
}

fn entry_record(path: &str, kind: FileEntryKind) -> Vec<u8> {
    let entry = encode_entry(&FileEntry { path: path.into(), mode: 0o644, mtime_ns: 0, kind }).unwrap();
    [&encode_header(CaptureChannel::Entry, entry.len() as u32)[..], &entry].concat()
}

#[test]
fn round_trip_makes_symlinks_relative_and_skips_escaping_ones() {
    let source = tempfile::tempdir().unwrap();
    let dest = tempfile::tempdir().unwrap();
    // APFS refuses names that are not UTF-8.
    let unusual_name: &[u8] = if cfg!(target_os = "linux") { b"run/a\xff \n*" } else { b"run/a \n*" };
    let unusual_name = as_path(unusual_name);
    fs::create_dir_all(source.path().join("run/empty")).unwrap();
    fs::write(source.path().join(unusual_name), vec![7; 100_000]).unwrap();
    symlink(source.path().join("run/empty"), source.path().join("run/absolute")).unwrap();
    symlink("empty/../../run", source.path().join("run/detour")).unwrap();
    symlink("/etc/passwd", source.path().join("run/outside")).unwrap();
    let mut unpacker = ArchiveUnpacker::new(dest.path());
    for chunk in pack_to_vec(source.path()).chunks(999) {
        unpacker.push(chunk).unwrap();
    }
    unpacker.finish().unwrap();
    assert_eq!(fs::read(dest.path().join(unusual_name)).unwrap(), vec![7; 100_000]);
    assert_eq!(fs::read_link(dest.path().join("run/absolute")).unwrap(), Path::new("empty"));
    assert_eq!(fs::read_link(dest.path().join("run/detour")).unwrap(), Path::new("."));
    assert!(dest.path().join("run/empty").is_dir() && !dest.path().join("run/outside").is_symlink());
    assert_eq!((unpacker.file_count, unpacker.total_bytes), (3, 100_000));
}

#[test]
fn kept_files_are_unpacked_from_their_nested_archive() {
    let [source, dest] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    fs::write(source.path().join("model"), vec![7; 100_000]).unwrap();
    let nest = |archive: Vec<u8>| -> Vec<u8> {
        let to_record = |part: &[u8]| [&encode_header(CaptureChannel::Kept, part.len() as u32)[..], part].concat();
        archive.chunks(777).flat_map(to_record).collect()
    };
    let result = nest(pack_to_vec(source.path()));
    ArchiveUnpacker::new(dest.path()).unpack_all(&result[..]).unwrap();
    assert_eq!(fs::read(dest.path().join("model")).unwrap(), vec![7; 100_000]);

    let error = ArchiveUnpacker::new(dest.path()).unpack_all(&nest(result)[..]).unwrap_err();
    assert_eq!(error.to_string(), "the archive is nested too deeply");
    let escaping_entry = nest(entry_record("../a", FileEntryKind::Directory));
    assert!(ArchiveUnpacker::new(dest.path()).unpack_all(&escaping_entry[..]).is_err());
}

#[test]
fn unpack_rejects_escaping_paths_and_truncated_files() {
    let file = |path| entry_record(path, FileEntryKind::File { size_bytes: 0, content: ContentSource::Inline });
    let link = |path, target: &str| entry_record(path, FileEntryKind::Symlink { target: target.into() });
    let truncated = entry_record("a", FileEntryKind::File { size_bytes: 1, content: ContentSource::Inline });
    for archive in [file("../a"), file("/a"), link("l", ".."), [link("d/l", ".."), file("d/l/a")].concat(), truncated] {
        let dest = tempfile::tempdir().unwrap();
        assert!(ArchiveUnpacker::new(dest.path()).unpack_all(&archive[..]).is_err(), "{}", archive.escape_ascii());
    }
}

#[test]
fn infer_requested_mode_undoes_umask_except_for_explicit_modes() {
    for (mode, umask, expected) in [
        (0o644, 0o022, 0o666),
        (0o755, 0o022, 0o777),
        (0o600, 0o077, 0o666),
        (0o700, 0o077, 0o777),
        (0o600, 0o022, 0o600),
        (0o751, 0o022, 0o751),
        (0o640, 0o027, 0o666),
        (0o4755, 0o022, 0o4755),
        (0o666, 0, 0o666),
    ] {
        assert_eq!(infer_requested_mode(mode, umask), expected, "{mode:o} with {umask:o}");
    }
}
