use super::*;

fn packed(root: &Path) -> Vec<u8> {
    let mut archive = Vec::new();
    pack_all(root, &mut |part| archive.write_all(&part)).unwrap();
    archive
}

fn record(place: &str, kind: EntryKind) -> Vec<u8> {
    let entry = encode_entry(&Entry { place: place.into(), mode: 0o644, mtime_ns: 0, kind }).unwrap();
    [&header(Channel::Entry, entry.len() as u32)[..], &entry].concat()
}

#[test]
fn a_tree_survives_packing_with_relative_symlinks_and_without_outside_ones() {
    let from = tempfile::tempdir().unwrap();
    let to = tempfile::tempdir().unwrap();
    // APFS refuses names that are not UTF-8.
    let name: &[u8] = if cfg!(target_os = "linux") { b"run/a\xff \n*" } else { b"run/a \n*" };
    let name = path(name);
    fs::create_dir_all(from.path().join("run/empty")).unwrap();
    fs::write(from.path().join(name), vec![7; 100_000]).unwrap();
    symlink(from.path().join("run/empty"), from.path().join("run/absolute")).unwrap();
    symlink("empty/../../run", from.path().join("run/detour")).unwrap();
    symlink("/etc/passwd", from.path().join("run/outside")).unwrap();
    let mut unpacker = Unpacker::new(to.path());
    packed(from.path()).chunks(999).for_each(|part| unpacker.push(part).unwrap());
    unpacker.finish().unwrap();
    assert_eq!(fs::read(to.path().join(name)).unwrap(), vec![7; 100_000]);
    assert_eq!(fs::read_link(to.path().join("run/absolute")).unwrap(), Path::new("empty"));
    assert_eq!(fs::read_link(to.path().join("run/detour")).unwrap(), Path::new("."));
    assert!(to.path().join("run/empty").is_dir() && !to.path().join("run/outside").is_symlink());
    assert_eq!((unpacker.files, unpacker.bytes), (3, 100_000));
}

#[test]
fn an_archive_cannot_write_outside_its_directory_or_through_a_symlink() {
    let file = |place| record(place, EntryKind::File { bytes: 0, content: Content::Follows });
    let link = |place, target: &str| record(place, EntryKind::Link { target: target.into() });
    let truncated = record("a", EntryKind::File { bytes: 1, content: Content::Follows });
    for archive in [file("../a"), file("/a"), link("l", ".."), [link("d/l", ".."), file("d/l/a")].concat(), truncated] {
        let to = tempfile::tempdir().unwrap();
        assert!(Unpacker::new(to.path()).read_all(&archive[..]).is_err(), "{}", archive.escape_ascii());
    }
}

#[test]
fn what_the_mask_has_taken_is_told_as_asked_for_and_what_a_program_chose_as_it_is() {
    for (mode, mask, asked) in [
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
        assert_eq!(asked_mode(mode, mask), asked, "{mode:o} with {mask:o}");
    }
}
