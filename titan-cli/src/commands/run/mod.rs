//! `titan run KERNEL`: checks what can be checked here, then runs the kernel on all hosts.
//!
//! # Layout
//! - [`kernel`]: the options of each kernel; this file: from them to a batch.
//! - [`checks`]: options and outputs.
//! - [`precomputed`]: passes what planning has computed to local agents.

mod checks;
mod kernel;
mod precomputed;

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use clap::Args;
use kernels::Plan;
use titan_config::cluster::Host;
use titan_config::text::counted;
use titan_config::units::human_size;
use titan_lifecycle::{NewBatch, kernel as kernel_checks};
use titan_spec::batch::job::KernelRun;
use titan_spec::batch::{Batch, Kind, Run};

use super::frontend;
use crate::exit::{self, Failure};
use crate::options::CommonOptions;
use crate::tell::{print, to_stderr};
use kernel::KernelChoice;
use precomputed::Precomputed;

/// Time for which a plan may be made without a word.
const PATIENCE: Duration = Duration::from_secs(1);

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

pub(super) fn run(args: &RunArgs) -> Result<u8, Failure> {
    let typed = args.kernel.known()?;
    let mut batch = args.common.new_batch(&typed.kernel, Kind::Kernel)?;
    let slots = batch.cluster.hosts.iter().map(Host::guessed_slots).fold(0, u32::saturating_add);
    let mut run = KernelRun { slots, ..typed.clone() };
    checks::films(&mut run)?;
    if !args.dry_run {
        checks::stdout(&run, batch.printing.json)?;
    }
    checks::folders(&run)?;
    let plan = plan(&run, batch.printing.verbosity.is_quiet())?;
    run.options.extend(plan.found().into_iter().map(|(name, value)| (name.to_owned(), value)));
    if !batch.printing.verbosity.is_quiet() {
        plan.notices().iter().for_each(|notice| to_stderr(&format!("titan: {notice}")));
    }
    checks::formats(&*plan, &run)?;
    if args.dry_run {
        return dry_run(&*plan, &batch);
    }
    kernel_checks::targets_writable(&run, &batch.folder)?;
    kernel_checks::local_memory(&*plan, &batch.cluster)?;
    batch.jobs = vec![run.clone().into()];
    let mut open =
        NewBatch::create(batch, frontend::start_options(&args.common.state), frontend::terminal())?.open()?;
    kernel_checks::space::check(&*plan, open.directory.path(), &run, &open.batch.folder)?;
    let _precomputed = Precomputed::share(plan, open.directory.path(), &mut open.batch.cluster);
    Ok(crate::batch::run(open, &args.common.state)?)
}

/// Makes the kernel's plan, and says what takes so long if it does.
fn plan(run: &KernelRun, is_quiet: bool) -> Result<Box<dyn Plan>, Failure> {
    let (made, waits) = mpsc::channel::<()>();
    let kernel = kernels::find(&run.kernel).filter(|_| !is_quiet);
    thread::spawn(move || {
        if let (Some(kernel), Err(RecvTimeoutError::Timeout)) = (kernel, waits.recv_timeout(PATIENCE)) {
            to_stderr(&format!("titan: {} {}", kernel.name(), kernel.planning()));
        }
    });
    let plan = kernel_checks::plan(run);
    drop(made);
    Ok(plan?)
}

/// Checks the outputs of a resumed batch that go to stdout.
pub(super) fn check_stdout(batch: &Batch) -> Result<(), Failure> {
    batch.jobs.iter().try_for_each(|job| match &job.run {
        Run::Kernel(run) => checks::stdout(run, batch.printing.json),
        _ => Ok(()),
    })
}

fn dry_run(plan: &dyn Plan, batch: &Batch) -> Result<u8, Failure> {
    if batch.printing.json {
        let hint = "remove --json; a dry run prints one line per task";
        return Err(Failure::hinted(exit::USAGE, "--json cannot be used with --dry-run", hint));
    }
    super::dry_run::show_place(batch);
    let tasks = 0..plan.tasks();
    let results = human_size(tasks.clone().map(|task| plan.result_bytes(task)).sum());
    to_stderr(&format!("  {}, no files to upload, {results} of results", counted(plan.tasks().into(), "task")));
    print(tasks.map(|task| plan.describe(task) + "\n").collect::<String>())
}
