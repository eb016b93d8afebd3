//! The builder for a kernel run. A run either writes an output file, or returns the results of its individual parts,
//! such as the tiles of an image, to the program.

use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};

use kernels::{OutputKind, OutputSpec};
use titan_config::Error;
use titan_config::cluster::{Cluster, Host};
use titan_engine::image_format;
use titan_engine::run::EngineOptions;
use titan_engine::sinks::deferred::NoopReporter;
use titan_engine::tasks::spec::plan_kernel_run;
use titan_spec::batch::job::{KernelRun, OutputTarget};
use titan_spec::batch::{Batch, BatchKind};

use super::Parts;
use super::runner::{BatchRunner, empty_batch};

/// A computation that is built into Titan, such as `mandelbrot`.
#[derive(Debug, Clone)]
pub struct Kernel {
    /// The kernel's name, options and output destinations.
    run: KernelRun,
    batch_dir: Option<PathBuf>,
}

impl Kernel {
    /// Selects a kernel by name. `titan run --help` lists the available kernels.
    pub fn new(name: impl Into<String>) -> Self {
        Self { run: KernelRun { kernel: name.into(), ..KernelRun::default() }, batch_dir: None }
    }

    /// Sets a kernel option, named as in `titan run` but without the dashes: `.option("size", "1920x1080")`.
    #[must_use]
    #[expect(clippy::needless_pass_by_value, reason = "most values are numbers or literals")]
    pub fn option(mut self, name: impl Into<String>, value: impl ToString) -> Self {
        self.run.options.insert(name.into(), value.to_string());
        self
    }

    /// Stores the batch's state in a subdirectory of `directory`, like `titan --batch-dir`.
    #[must_use]
    pub fn batch_dir(mut self, directory: impl Into<PathBuf>) -> Self {
        self.batch_dir = Some(directory.into());
        self
    }

    /// Runs the kernel on all hosts of the cluster and writes its main output to `path`. Returns the paths of the files
    /// written.
    ///
    /// # Errors
    /// Fails if an option is invalid, no usable host remains, or the output cannot be written.
    pub fn run(mut self, cluster: &Cluster, path: impl AsRef<Path>) -> Result<Vec<PathBuf>, Error> {
        let output = self.main_output()?;
        self.run.outputs.insert(output.name.to_owned(), OutputTarget::for_kind(output.kind, path.as_ref().to_owned()));
        // The kernel divides its work according to the number of tasks that the cluster can run concurrently.
        self.run.slots = cluster.hosts.iter().map(Host::guessed_slots).fold(0, u32::saturating_add);
        if let Some(OutputTarget::File(path)) = self.run.outputs.get(output.name) {
            let plan = plan_kernel_run(&self.run)?;
            if output.kind == OutputKind::File {
                image_format::check_output(&*plan, output, path)?;
            }
            // Keep the option values that planning computed, such as an automatic iteration limit, so that the batch
            // does not have to compute them again.
            self.run.options.extend(plan.resolved_options().into_iter().map(|(name, value)| (name.to_owned(), value)));
        }
        let batch = Batch { kind: BatchKind::Kernel, jobs: vec![self.run.into()], ..empty_batch(cluster)? };
        let (sender, receiver) = mpsc::channel();
        let on_exit = move |result| drop(sender.send(result));
        let runner =
            BatchRunner::create(batch, self.batch_dir.as_deref(), EngineOptions::default()).map_err(Error::from)?;
        let _batch_thread = runner.spawn(Box::new(NoopReporter), on_exit)?;
        receiver.recv().map_err(|_| Error::local("the thread running the kernel panicked"))?.map_err(Error::from)
    }

    /// Encodes the kernel's options in binary form, for use as the `params` argument of [`Parts::add`].
    ///
    /// # Errors
    /// Fails if the kernel does not exist or an option is invalid.
    pub fn params(&self) -> Result<Arc<[u8]>, Error> {
        let output = self.main_output()?;
        // Planning requires a destination for the output, but nothing is written to it.
        let outputs = [(output.name.to_owned(), OutputTarget::Stdout)].into();
        Ok(plan_kernel_run(&KernelRun { outputs, slots: 1, ..self.run.clone() })?.params().into())
    }

    /// Starts an empty batch on the cluster's hosts. The returned [`Parts`] computes individual parts of this kernel's
    /// work, such as image tiles, and returns their results to the program. Each part can have different options.
    ///
    /// # Errors
    /// Fails if the kernel does not exist or the batch directory cannot be created.
    pub fn start(&self, cluster: &Cluster) -> Result<Parts, Error> {
        // Fail early if the kernel is unknown.
        self.main_output()?;
        Parts::start(&self.run.kernel, cluster, self.batch_dir.as_deref())
    }

    /// Returns the kernel's main output: the first one that has a default path. Outputs without a default path are
    /// written only on request.
    fn main_output(&self) -> Result<&'static OutputSpec, Error> {
        let name = &self.run.kernel;
        let kernel = kernels::find(name).ok_or_else(|| Error::usage(format!("unknown kernel '{name}'")))?;
        let has_default_path = |output: &&OutputSpec| output.default.is_some();
        let output = kernel.outputs().iter().find(has_default_path);
        output.ok_or_else(|| Error::usage(format!("kernel '{name}' has no output file")))
    }
}
