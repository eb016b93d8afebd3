//! `titan run`: validates a kernel's options and outputs locally, then runs the kernel on all hosts.
//!
//! - [`kernel_args`]: builds a subcommand for each kernel and parses its options.
//! - [`checks`]: validates the output targets.
//! - [`precomputed`]: shares data computed during planning with local agents.

mod checks;
mod kernel_args;
mod precomputed;
#[cfg(test)]
mod tests;

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use clap::Args;
use kernels::KernelPlan;
use titan_config::cluster::Host;
use titan_config::text::pluralize;
use titan_config::units::human_size;
use titan_lifecycle::{NewBatch, kernel};
use titan_spec::batch::job::KernelRun;
use titan_spec::batch::{Batch, BatchKind, RunSpec};

use super::frontend;
use crate::exit::{self, CliError};
use crate::options::CommonOptions;
use crate::stdio::{print, print_stderr};
use kernel_args::KernelChoice;
use precomputed::PrecomputedFile;

/// If planning takes longer than this, a notice is printed.
const PLANNING_NOTICE_DELAY: Duration = Duration::from_secs(1);

/// Run a built-in computation (a kernel), such as rendering an image
#[derive(Debug, Args)]
#[command(
    subcommand_required = true,
    arg_required_else_help = true,
    subcommand_help_heading = "Kernels",
    subcommand_value_name = "KERNEL",
    allow_external_subcommands = true,
    after_help = RUN_EXAMPLES
)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    pub(crate) common: CommonOptions,
    /// Print one line per task without running anything or contacting any host
    #[arg(long, global = true, help_heading = "Output")]
    pub(crate) dry_run: bool,
    #[command(subcommand)]
    pub(crate) kernel: KernelChoice,
}

const RUN_EXAMPLES: &str = "\
Examples:
  titan run mandelbrot                                 # render a 4096x4096 image
  titan run mandelbrot --hosts host1,host2 -o out.png  # render on two hosts over SSH
  titan run mandelbrot -h                              # show the kernel's options";

/// Builds the batch, without its job, and plans the kernel run. Writes no file.
fn plan_batch(args: &RunArgs) -> Result<(Batch, KernelRun, Box<dyn KernelPlan>), CliError> {
    let requested_run = args.kernel.kernel_run()?;
    let batch = args.common.new_batch(&requested_run.kernel, BatchKind::Kernel)?;
    let total_slots = batch.cluster.hosts.iter().map(Host::guessed_slots).fold(0, u32::saturating_add);
    let mut kernel_run = KernelRun { slots: total_slots, ..requested_run.clone() };
    checks::prepare_video_outputs(&mut kernel_run)?;
    if !args.dry_run {
        checks::check_stdout_target(&kernel_run, batch.output.json)?;
    }
    checks::reject_dash_as_directory(&kernel_run)?;
    let plan = plan_with_notice(&kernel_run, batch.output.verbosity.is_quiet())?;
    kernel_run.options.extend(plan.resolved_options().into_iter().map(|(name, value)| (name.to_owned(), value)));
    if !batch.output.verbosity.is_quiet() {
        for notice in &plan.notices() {
            print_stderr(&format!("titan: {notice}"));
        }
    }
    checks::check_image_formats(&*plan, &kernel_run)?;
    Ok((batch, kernel_run, plan))
}

pub(super) fn run(args: &RunArgs) -> Result<u8, CliError> {
    let (mut batch, kernel_run, plan) = plan_batch(args)?;
    if args.dry_run {
        return print_dry_run(&*plan, &batch);
    }
    kernel::check_outputs_writable(&kernel_run, &batch.working_dir)?;
    kernel::check_local_memory(&*plan, &batch.cluster)?;
    batch.jobs = vec![kernel_run.clone().into()];
    let start_options = frontend::start_options(&args.common.storage, &batch);
    let mut open_batch = NewBatch::create(batch, start_options, frontend::terminal())?.open()?;
    kernel::disk_space::check(&*plan, open_batch.directory.path(), &kernel_run, &open_batch.batch.working_dir)?;
    let _precomputed_file_guard =
        PrecomputedFile::share(plan, open_batch.directory.path(), &mut open_batch.batch.cluster);
    Ok(crate::batch::run(open_batch)?)
}

/// Plans the kernel run, which divides the work into tasks. Prints a notice if planning is slow.
fn plan_with_notice(kernel_run: &KernelRun, is_quiet: bool) -> Result<Box<dyn KernelPlan>, CliError> {
    let (done_tx, done_rx) = mpsc::channel::<()>();
    let kernel = if is_quiet { None } else { kernels::find(&kernel_run.kernel) };
    thread::spawn(move || {
        if let (Some(kernel), Err(RecvTimeoutError::Timeout)) = (kernel, done_rx.recv_timeout(PLANNING_NOTICE_DELAY)) {
            print_stderr(&format!("titan: {} {}", kernel.name(), kernel.planning_message()));
        }
    });
    let plan = kernel::build_plan(kernel_run);
    // Dropping the sender wakes the thread, which then exits without printing the notice.
    drop(done_tx);
    Ok(plan?)
}

/// Checks that stdout can accept any kernel output that a resumed batch would write to it.
pub(super) fn check_stdout_targets(batch: &Batch) -> Result<(), CliError> {
    for job in &batch.jobs {
        if let RunSpec::Kernel(kernel_run) = &job.run {
            checks::check_stdout_target(kernel_run, batch.output.json)?;
        }
    }
    Ok(())
}

fn print_dry_run(plan: &dyn KernelPlan, batch: &Batch) -> Result<u8, CliError> {
    if batch.output.json {
        let hint = "remove --json; a dry run prints one line per task";
        return Err(CliError::with_hint(exit::USAGE, "--json cannot be used with --dry-run", hint));
    }
    super::dry_run::print_hosts(batch);
    let task_indices = 0..plan.task_count();
    let result_size = human_size(task_indices.clone().map(|task_index| plan.result_bytes(task_index)).sum());
    print_stderr(&format!(
        "  {}, no files to upload, {result_size} of results",
        pluralize(plan.task_count().into(), "task")
    ));
    print(task_indices.map(|task_index| plan.describe_task(task_index) + "\n").collect::<String>())
}
