//! Checks a kernel's run before any host is contacted.

pub mod space;

use std::path::{Path, PathBuf};

use kernels::Plan;
use titan_collections::SortedMap;
use titan_config::Error;
use titan_config::cluster::{Cluster, Host, Reach};
use titan_config::units::human_size;
use titan_engine::sinks::outputs;
use titan_proto::codec::MAX_MESSAGE_BYTES;
use titan_spec::batch::job::KernelRun;
use titan_spec::batch::{Batch, Run};

/// Checks that the kernel of a resumed batch, if it has one, can still run and write its outputs.
pub(crate) fn check_resumed(batch: &Batch, directory: &Path) -> Result<(), Error> {
    for job in &batch.jobs {
        let Run::Kernel(run) = &job.run else { continue };
        let plan = plan(run)?;
        targets_writable(run, &batch.folder)?;
        local_memory(&*plan, &batch.cluster)?;
        space::check(&*plan, directory, run, &batch.folder)?;
    }
    Ok(())
}

/// Makes the kernel's plan.
pub fn plan(run: &KernelRun) -> Result<Box<dyn Plan>, Error> {
    let plan = titan_engine::tasks::spec::plan(run)?;
    let bytes = plan.params().len();
    if bytes > MAX_MESSAGE_BYTES / 2 {
        let problem = format!("the kernel parameters are too large to send ({bytes} bytes)");
        return Err(Error::usage(problem));
    }
    Ok(plan)
}

/// Checks whether every output can be written. Its path is relative to `folder`.
pub fn targets_writable(run: &KernelRun, folder: &Path) -> Result<(), Error> {
    let mut places: SortedMap<PathBuf, &str> = SortedMap::new();
    for (name, target) in &run.outputs {
        let Some(path) = target.path() else { continue };
        if let Some(other) = places.insert(outputs::place_of(&folder.join(path)), name) {
            let problem = format!("--{other} and --{name} both write to {}", path.display());
            return Err(Error::usage(problem).with_hint("use a different path for each output"));
        }
        outputs::check(target, folder).map_err(|reason| Error::usage(format!("--{name}: {reason}")))?;
    }
    Ok(())
}

/// Refuses tasks that need more memory than any slot has, if all hosts are this machine. This is known before any agent runs.
pub fn local_memory(plan: &dyn Plan, cluster: &Cluster) -> Result<(), Error> {
    let needed = plan.task_memory_bytes();
    let share = cluster.local_share_bytes();
    let fits = |host: &Host| match host.reach {
        Reach::Local => {
            let slots = u64::from(host.slots.resolve(titan_platform::machine::cores()));
            host.memory.unwrap_or(u64::MAX).min(share) / slots >= needed
        }
        _ => true,
    };
    if cluster.hosts.iter().any(fits) {
        return Ok(());
    }
    let problem = format!("a task needs {} of memory, but no local slot has that much", human_size(needed));
    Err(Error::usage(problem).with_hint(plan.smaller_tasks_hint()))
}
