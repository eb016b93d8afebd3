//! Reads the resource limits of this process's cgroups.
//!
//! A system can mix cgroup v1 and v2, so the hierarchy is looked up separately for each controller.

use std::fs;
use std::path::{Path, PathBuf};

/// Returns the cgroup directories whose `controller` limits apply to this process: its own cgroup first, then each
/// visible ancestor.
pub(crate) fn controller_dirs(controller: &str) -> Vec<PathBuf> {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    parse_controller_dirs(controller, &read("/proc/self/cgroup"), &read("/proc/self/mountinfo"))
}

/// Reads a number from a cgroup file. Returns `None` if the file is missing or contains something else, such as `max`.
pub(crate) fn read_number(dir: &Path, file_name: &str) -> Option<u64> {
    fs::read_to_string(dir.join(file_name)).ok()?.trim().parse().ok()
}

/// Returns the smallest memory limit of the cgroups in `dirs`, which is ordered as in [`controller_dirs`].
pub(crate) fn memory_limit_bytes(dirs: &[PathBuf]) -> Option<u64> {
    // cgroup v1 reports the effective limit, including all ancestors, in `memory.stat`.
    let hierarchical_limit = dirs.first().and_then(|leaf_dir| {
        let stat = fs::read_to_string(leaf_dir.join("memory.stat")).ok()?;
        stat.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit ")?.parse().ok())
    });
    dirs.iter().filter_map(|dir| read_number(dir, "memory.max")).chain(hierarchical_limit).min()
}

/// Computes [`controller_dirs`] from the contents of `/proc/self/cgroup` (`memberships`) and `/proc/self/mountinfo`
/// (`mounts`).
///
/// Each line of `memberships` has the form `id:controllers:path`. The cgroup v2 line has an empty controller list, and
/// covers every controller that no other line lists.
fn parse_controller_dirs(controller: &str, memberships: &str, mounts: &str) -> Vec<PathBuf> {
    let entries = || memberships.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    let lists_controller = |controllers: &str| controllers.split(',').any(|name| name == controller);
    let v1_entry = entries().find(|(controllers, _)| lists_controller(controllers));
    let mount_point_and_leaf = v1_entry.or_else(|| entries().find(|(controllers, _)| controllers.is_empty())).and_then(
        |(controllers, cgroup_path)| {
            let (mount_root, mount_point) = mounts
                .lines()
                .find_map(|line| parse_mount(line, if controllers.is_empty() { None } else { Some(controller) }))?;
            // A container may mount only its own subtree, while `cgroup_path` is still relative to the host's root
            // cgroup.
            let relative_path = Path::new(cgroup_path)
                .strip_prefix(mount_root)
                .ok()
                .filter(|relative_path| !relative_path.starts_with(".."));
            Some((mount_point, mount_point.join(relative_path.unwrap_or(Path::new("")))))
        },
    );
    mount_point_and_leaf.map_or_else(Vec::new, |(mount_point, leaf_dir)| {
        leaf_dir.ancestors().take_while(|dir| dir.starts_with(mount_point)).map(Path::to_owned).collect()
    })
}

/// Parses a line of `/proc/self/mountinfo` into the mount's root (the cgroup that is mounted) and its mount point.
/// Returns `None` unless the line describes the v1 hierarchy of `controller`, or the v2 hierarchy if `controller` is
/// `None`.
///
/// The root and the mount point are the fourth and fifth fields. The file system type, source and options follow the
/// `-` separator.
fn parse_mount<'m>(line: &'m str, controller: Option<&str>) -> Option<(&'m str, &'m Path)> {
    let (mount_info, fs_info) = line.split_once(" - ")?;
    let mut mount_fields = mount_info.split(' ').skip(3);
    let mount_root = mount_fields.next()?;
    let mount_point = Path::new(mount_fields.next()?);
    let mut fs_fields = fs_info.split(' ');
    let is_match = match controller {
        None => fs_fields.next() == Some("cgroup2"),
        Some(controller) => {
            fs_fields.next() == Some("cgroup") && fs_fields.next_back()?.split(',').any(|option| option == controller)
        }
    };
    is_match.then_some((mount_root, mount_point))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HYBRID_MOUNTS: &str = "33 24 0:27 / /sys/fs/cgroup/memory rw shared:9 - cgroup cgroup rw,memory\n\
        34 24 0:28 / /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n\
        42 24 0:36 / /sys/fs/cgroup/unified rw - cgroup2 none rw,nsdelegate\n";

    #[test]
    fn finds_dirs_in_hierarchy_that_has_controller() {
        let memberships = "9:cpu,cpuacct:/a\n4:memory:/user/job 1\n0::/user.slice\n";
        let dirs_for = |controller| parse_controller_dirs(controller, memberships, HYBRID_MOUNTS);
        let memory_dirs = ["/sys/fs/cgroup/memory/user/job 1", "/sys/fs/cgroup/memory/user", "/sys/fs/cgroup/memory"];
        assert_eq!(dirs_for("memory"), memory_dirs.map(PathBuf::from));
        assert_eq!(dirs_for("cpuacct")[0], Path::new("/sys/fs/cgroup/cpu,cpuacct/a"));
        assert_eq!(dirs_for("pids")[0], Path::new("/sys/fs/cgroup/unified/user.slice"));
        let v2_mounts = "25 30 0:23 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw\n";
        assert_eq!(
            parse_controller_dirs("memory", "0::/x\n", v2_mounts),
            ["/sys/fs/cgroup/x", "/sys/fs/cgroup"].map(PathBuf::from)
        );
        assert!(
            parse_controller_dirs("memory", "0::/x\n", "").is_empty()
                && parse_controller_dirs("memory", "", v2_mounts).is_empty()
        );
    }

    #[test]
    fn resolves_host_paths_against_container_mount_root() {
        let mounts = "33 24 0:27 /docker/ab /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n";
        let dirs_for = |path: &str| parse_controller_dirs("memory", &format!("4:memory:{path}\n"), mounts);
        assert_eq!(dirs_for("/docker/ab"), [PathBuf::from("/sys/fs/cgroup/memory")]);
        assert_eq!(dirs_for("/docker/ab/in")[0], Path::new("/sys/fs/cgroup/memory/in"));
        assert_eq!(dirs_for("/elsewhere"), [PathBuf::from("/sys/fs/cgroup/memory")]);
    }

    #[test]
    fn smallest_memory_limit_wins() {
        let parent_dir = tempfile::tempdir().unwrap();
        let child_dir = parent_dir.path().join("own");
        fs::create_dir(&child_dir).unwrap();
        let dirs = [child_dir.clone(), parent_dir.path().to_owned()];
        assert_eq!(memory_limit_bytes(&dirs), None);
        fs::write(child_dir.join("memory.max"), "max\n").unwrap();
        fs::write(parent_dir.path().join("memory.max"), "3000\n").unwrap();
        assert_eq!(memory_limit_bytes(&dirs), Some(3_000));
        fs::write(child_dir.join("memory.stat"), "cache 1\nhierarchical_memory_limit 2000\ntotal_cache 1\n").unwrap();
        assert_eq!(memory_limit_bytes(&dirs), Some(2_000));
        assert_eq!(memory_limit_bytes(&[]), None);
    }
}
