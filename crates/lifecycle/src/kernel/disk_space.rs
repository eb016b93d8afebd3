//! Checks that there is enough disk space for a kernel's results before the batch starts.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use kernels::KernelPlan;
use titan_config::Error;
use titan_config::units::human_size;
use titan_fs::parent_dir;
use titan_spec::batch::job::{KernelRun, OutputTarget};

/// Checks that each file system has enough free space for the tasks' intermediate results, which are stored in
/// `batch_dir`, and for the final outputs.
pub fn check(plan: &dyn KernelPlan, batch_dir: &Path, run: &KernelRun, working_dir: &Path) -> Result<(), Error> {
    let task_result_bytes: u64 =
        (0..plan.task_count()).map(|task| plan.result_bytes(task)).fold(0, u64::saturating_add);
    // Maps each device ID to a directory on that device and the total number of bytes required there.
    let mut required_by_device: BTreeMap<u64, (PathBuf, u64)> = BTreeMap::new();
    add_required_bytes(&mut required_by_device, batch_dir, task_result_bytes);
    for (name, bytes) in plan.output_bytes() {
        match run.outputs.get(name).map(|target| (target, target.path().map(|path| working_dir.join(path)))) {
            Some((OutputTarget::Directory(_), Some(path))) if path.is_dir() => {
                add_required_bytes(&mut required_by_device, &path, bytes);
            }
            Some((_, Some(path))) => add_required_bytes(&mut required_by_device, parent_dir(&path), bytes),
            Some((_, None)) | None => {}
        }
    }
    for (dir, required_bytes) in required_by_device.values() {
        // If the free space is unknown, a full disk is detected later by a failed write.
        let Ok(filesystem) = rustix::fs::statvfs(dir) else { continue };
        // Skip virtual file systems such as `/proc`, which have no blocks.
        if filesystem.f_blocks == 0 {
            continue;
        }
        let free_bytes = filesystem.f_bavail.saturating_mul(filesystem.f_frsize);
        if free_bytes < *required_bytes {
            let required_size = human_size(*required_bytes);
            let free_size = human_size(free_bytes);
            let message =
                format!("not enough disk space in {}: {free_size} free, up to {required_size} needed", dir.display());
            let output_flags: Vec<String> = run.outputs.keys().map(|name| format!("--{name}")).collect();
            let hint = format!(
                "{}, or write to another disk: XDG_STATE_HOME sets the location of intermediate results, and you can \
                 redirect the final output with {}",
                plan.smaller_batch_hint(),
                output_flags.join(" and "),
            );
            return Err(Error::local(message).with_hint(hint));
        }
    }
    Ok(())
}

fn add_required_bytes(required_by_device: &mut BTreeMap<u64, (PathBuf, u64)>, dir: &Path, bytes: u64) {
    let Ok(metadata) = std::fs::metadata(dir) else { return };
    let required = required_by_device.entry(metadata.dev()).or_insert_with(|| (dir.to_owned(), 0));
    required.1 = required.1.saturating_add(bytes);
}
