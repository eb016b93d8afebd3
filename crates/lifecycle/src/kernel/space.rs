//! Checks before anything starts whether there is enough disk space for what a batch will write.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use kernels::Plan;
use titan_collections::SortedMap;
use titan_config::Error;
use titan_config::paths::folder_of;
use titan_config::units::human_size;
use titan_spec::batch::job::{KernelRun, Target};

/// Compares the space that the spool and the outputs will take with the free space, for each file system.
pub fn check(plan: &dyn Plan, batch: &Path, run: &KernelRun, folder: &Path) -> Result<(), Error> {
    let spool: u64 = (0..plan.tasks()).map(|task| plan.result_bytes(task)).fold(0, u64::saturating_add);
    let mut needs: SortedMap<u64, (PathBuf, u64)> = SortedMap::new();
    add(&mut needs, batch, spool);
    for (name, bytes) in plan.output_bytes() {
        match run.outputs.get(name).map(|target| (target, target.path().map(|path| folder.join(path)))) {
            Some((Target::Folder(_), Some(path))) if path.is_dir() => add(&mut needs, &path, bytes),
            Some((_, Some(path))) => add(&mut needs, folder_of(&path), bytes),
            Some((_, None)) | None => {}
        }
    }
    for (folder, bytes) in needs.values() {
        // If the free space can't be found out, a full disk is noticed when it is written to.
        let Ok(filesystem) = rustix::fs::statvfs(folder) else { continue };
        // A file system without blocks, such as `/proc`, is no disk.
        if filesystem.f_blocks == 0 {
            continue;
        }
        let free = filesystem.f_bavail.saturating_mul(filesystem.f_frsize);
        if free < *bytes {
            let needed = human_size(*bytes);
            let free = human_size(free);
            let problem = format!("not enough disk space in {}: {free} free, up to {needed} needed", folder.display());
            let outputs: Vec<String> = run.outputs.keys().map(|name| format!("--{name}")).collect();
            let hint = format!(
                "{}, or write to another disk: XDG_STATE_HOME sets the location of intermediate results, and you can \
                 redirect the final output with {}",
                plan.smaller_batch_hint(),
                outputs.join(" and "),
            );
            return Err(Error::local(problem).with_hint(hint));
        }
    }
    Ok(())
}

fn add(needs: &mut SortedMap<u64, (PathBuf, u64)>, folder: &Path, bytes: u64) {
    let Ok(data) = std::fs::metadata(folder) else { return };
    let need = needs.entry(data.dev()).or_insert_with(|| (folder.to_owned(), 0));
    need.1 = need.1.saturating_add(bytes);
}
