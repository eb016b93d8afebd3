//! Validates a kernel run before any host is contacted.

pub mod disk_space;

use std::path::Path;

use kernels::KernelPlan;
use titan_config::Error;
use titan_config::cluster::{Cluster, ConnectionMethod, Host};
use titan_config::units::human_size;
use titan_engine::tasks::kernel_array::needs_video_encoder;
use titan_engine::video::{ENCODER_PROGRAM, EncoderUnavailable, check_encoder};
use titan_platform::INSTALL_COMMAND;
use titan_proto::codec::MAX_MESSAGE_BYTES;
use titan_spec::batch::job::KernelRun;
use titan_spec::batch::{Batch, RunSpec};
use titan_spec::output_check;

use crate::frontend::Frontend;

/// Warns if a job's video cannot be encoded yet. This is not an error, because only the finished frames need the
/// encoder, and a detached batch may be downloaded on another machine.
pub(crate) fn warn_about_missing_encoder(batch: &Batch, frontend: &dyn Frontend) {
    if let Some(job) = batch.jobs.iter().find(|job| needs_video_encoder(job))
        && let Err(error) = check_encoder()
    {
        let cause = match error {
            EncoderUnavailable::Missing => {
                format!("until {ENCODER_PROGRAM} is installed ({INSTALL_COMMAND} {ENCODER_PROGRAM})")
            }
            EncoderUnavailable::Broken { .. } => format!("because {error}"),
        };
        frontend.warn(&format!("job '{}' cannot write its video {cause}", job.name));
    }
}

/// Checks that the kernel of a resumed batch, if it has one, can still run and write its outputs.
pub(crate) fn check_resumed(batch: &Batch, batch_dir: &Path) -> Result<(), Error> {
    for job in &batch.jobs {
        let RunSpec::Kernel(run) = &job.run else { continue };
        let plan = build_plan(run)?;
        check_outputs_writable(run, &batch.working_dir)?;
        check_local_memory(&*plan, &batch.cluster)?;
        disk_space::check(&*plan, batch_dir, run, &batch.working_dir)?;
    }
    Ok(())
}

/// Builds the kernel's plan, and checks that its encoded parameters fill at most half of a protocol message.
pub fn build_plan(run: &KernelRun) -> Result<Box<dyn KernelPlan>, Error> {
    let plan = titan_engine::tasks::spec::plan_kernel_run(run)?;
    let params_size_bytes = plan.params().len();
    if params_size_bytes > MAX_MESSAGE_BYTES / 2 {
        let message = format!("the kernel parameters are too large to send ({params_size_bytes} bytes)");
        return Err(Error::usage(message));
    }
    Ok(plan)
}

/// Checks that every output is writable. Relative paths are resolved against `working_dir`.
pub fn check_outputs_writable(run: &KernelRun, working_dir: &Path) -> Result<(), Error> {
    for (name, target) in &run.outputs {
        output_check::check_target(target, working_dir)
            .map_err(|reason| Error::usage(format!("--{name}: {reason}")))?;
    }
    Ok(())
}

/// Fails if all hosts are local and no slot has enough memory for a task.
///
/// Unlike remote memory, local memory is known before any agent starts.
pub fn check_local_memory(plan: &dyn KernelPlan, cluster: &Cluster) -> Result<(), Error> {
    let required_bytes = plan.task_memory_bytes();
    let local_share_bytes = cluster.local_share_bytes();
    let has_enough_memory = |host: &Host| match host.reach {
        ConnectionMethod::Local => {
            let slots = u64::from(host.slots.resolve(titan_platform::machine::cores()));
            host.memory.unwrap_or(u64::MAX).min(local_share_bytes) / slots >= required_bytes
        }
        _ => true,
    };
    if cluster.hosts.iter().any(has_enough_memory) {
        return Ok(());
    }
    let message = format!("a task needs {} of memory, but no local slot has that much", human_size(required_bytes));
    Err(Error::usage(message).with_hint(plan.smaller_tasks_hint()))
}
