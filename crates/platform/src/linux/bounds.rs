//! Limits on everything that runs in this process's cgroups. Each kind of limit is read from the version of cgroups
//! that the system uses for it.

use std::fs;
use std::path::{Path, PathBuf};

/// Finds the folders whose files hold this controller's limits for this process: its own cgroup first, then those above it,
/// as far as they are visible.
pub(crate) fn folders(controller: &str) -> Vec<PathBuf> {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    find(controller, &read("/proc/self/cgroup"), &read("/proc/self/mountinfo"))
}

/// Reads the number in a file of such a folder. None: there is no number, as with `max`.
pub(crate) fn number(folder: &Path, file: &str) -> Option<u64> {
    fs::read_to_string(folder.join(file)).ok()?.trim().parse().ok()
}

/// Returns the smallest memory limit, in bytes.
pub(crate) fn memory_bytes(folders: &[PathBuf]) -> Option<u64> {
    // Version 1 states the limit of the whole hierarchy in one file.
    let together = folders.first().and_then(|own| {
        let stat = fs::read_to_string(own.join("memory.stat")).ok()?;
        stat.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit ")?.parse().ok())
    });
    folders.iter().filter_map(|folder| number(folder, "memory.max")).chain(together).min()
}

/// Finds the folders from `/proc/self/cgroup` and `/proc/self/mountinfo`. A line of `memberships` is `number:controllers:path`. The line of
/// version 2 names no controllers: it has those that no other line names.
fn find(controller: &str, memberships: &str, mounts: &str) -> Vec<PathBuf> {
    let paths = || memberships.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let has_it = |names: &str| names.split(',').any(|name| name == controller);
    let first = paths().find(|(names, _)| has_it(names));
    let found = first.or_else(|| paths().find(|(names, _)| names.is_empty())).and_then(|(names, path)| {
        let (root, mount) =
            mounts.lines().find_map(|line| mount_of(line, if names.is_empty() { None } else { Some(controller) }))?;
        // A container may see only its own part of the hierarchy, while its path is the one outside the container.
        let below = Path::new(path).strip_prefix(root).ok().filter(|below| !below.starts_with(".."));
        Some((mount, mount.join(below.unwrap_or(Path::new("")))))
    });
    found.map_or_else(Vec::new, |(mount, own)| {
        own.ancestors().take_while(|folder| folder.starts_with(mount)).map(Path::to_owned).collect()
    })
}

/// Returns the root and the mount point if a line describes the controller's hierarchy, or, without a controller, that of version 2. The
/// fourth field is the root, the fifth the mount point. After a `-` come the type, a name and the options.
fn mount_of<'m>(line: &'m str, controller: Option<&str>) -> Option<(&'m str, &'m Path)> {
    let (before, after) = line.split_once(" - ")?;
    let mut fields = before.split(' ').skip(3);
    let root = fields.next()?;
    let mount = Path::new(fields.next()?);
    let mut kind = after.split(' ');
    let is_it = match controller {
        None => kind.next() == Some("cgroup2"),
        Some(controller) => {
            kind.next() == Some("cgroup") && kind.next_back()?.split(',').any(|option| option == controller)
        }
    };
    is_it.then_some((root, mount))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOTH: &str = "33 24 0:27 / /sys/fs/cgroup/memory rw shared:9 - cgroup cgroup rw,memory\n\
        34 24 0:28 / /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n\
        42 24 0:36 / /sys/fs/cgroup/unified rw - cgroup2 none rw,nsdelegate\n";

    #[test]
    fn the_folders_are_those_of_the_version_that_bounds_it() {
        let memberships = "9:cpu,cpuacct:/a\n4:memory:/user/job 1\n0::/user.slice\n";
        let found = |controller| find(controller, memberships, BOTH);
        let memory = ["/sys/fs/cgroup/memory/user/job 1", "/sys/fs/cgroup/memory/user", "/sys/fs/cgroup/memory"];
        assert_eq!(found("memory"), memory.map(PathBuf::from));
        assert_eq!(found("cpuacct")[0], Path::new("/sys/fs/cgroup/cpu,cpuacct/a"));
        assert_eq!(found("pids")[0], Path::new("/sys/fs/cgroup/unified/user.slice"));
        let alone = "25 30 0:23 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw\n";
        assert_eq!(find("memory", "0::/x\n", alone), ["/sys/fs/cgroup/x", "/sys/fs/cgroup"].map(PathBuf::from));
        assert!(find("memory", "0::/x\n", "").is_empty() && find("memory", "", alone).is_empty());
    }

    #[test]
    fn a_container_finds_its_own_part_whatever_it_is_called_outside() {
        let mounts = "33 24 0:27 /docker/ab /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n";
        let found = |path: &str| find("memory", &format!("4:memory:{path}\n"), mounts);
        assert_eq!(found("/docker/ab"), [PathBuf::from("/sys/fs/cgroup/memory")]);
        assert_eq!(found("/docker/ab/in")[0], Path::new("/sys/fs/cgroup/memory/in"));
        assert_eq!(found("/elsewhere"), [PathBuf::from("/sys/fs/cgroup/memory")]);
    }

    #[test]
    fn the_smallest_bound_of_memory_counts() {
        let top = tempfile::tempdir().unwrap();
        let own = top.path().join("own");
        fs::create_dir(&own).unwrap();
        let folders = [own.clone(), top.path().to_owned()];
        assert_eq!(memory_bytes(&folders), None);
        fs::write(own.join("memory.max"), "max\n").unwrap();
        fs::write(top.path().join("memory.max"), "3000\n").unwrap();
        assert_eq!(memory_bytes(&folders), Some(3_000));
        fs::write(own.join("memory.stat"), "cache 1\nhierarchical_memory_limit 2000\ntotal_cache 1\n").unwrap();
        assert_eq!(memory_bytes(&folders), Some(2_000));
        assert_eq!(memory_bytes(&[]), None);
    }
}
