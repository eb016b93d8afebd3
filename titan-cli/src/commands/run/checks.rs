//! Checks of options, outputs and memory before any host is contacted.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use kernels::{OutputKind, OutputSpec, Plan};
use titan_collections::SortedMap;
use titan_config::cluster::{Cluster, Host, Reach};
use titan_config::units::human_size;
use titan_engine::image_format;
use titan_engine::sinks::{outputs, video};
use titan_platform::INSTALL_COMMAND;
use titan_proto::codec::MAX_MESSAGE_BYTES;
use titan_spec::batch::job::{KernelRun, Target};

use crate::exit::{self, Failure};
use crate::tell::to_stderr;

/// Checks whether the outputs that are to go to stdout can.
pub(super) fn stdout(run: &KernelRun, json: bool) -> Result<(), Failure> {
    match run.outputs.values().filter(|target| **target == Target::Stdout).count() {
        0 => Ok(()),
        1 if json => Err(Failure::hinted(
            exit::USAGE,
            "cannot write an output to stdout with --json",
            "specify a file instead of -",
        )),
        1 if io::stdout().is_terminal() => Err(Failure::hinted(
            exit::USAGE,
            "cannot write the output to stdout: stdout is a terminal",
            "specify a file instead of -, or pipe stdout to another program",
        )),
        1 => Ok(()),
        _ => Err(Failure::plain(exit::USAGE, "only one output can be written to stdout")),
    }
}

/// Makes the kernel's plan.
pub(super) fn plan(run: &KernelRun) -> Result<Box<dyn Plan>, Failure> {
    let plan = titan_engine::tasks::spec::plan(run)?;
    let bytes = plan.params().len();
    if bytes > MAX_MESSAGE_BYTES / 2 {
        let problem = format!("the kernel parameters are too large to send ({bytes} bytes)");
        return Err(Failure::plain(exit::USAGE, problem));
    }
    Ok(plan)
}

/// Checks whether films can be encoded here. Without an encoder their frames go to a folder.
pub(super) fn films(run: &mut KernelRun) -> Result<(), Failure> {
    let specs = kernels::find(&run.kernel).map_or(&[][..], |kernel| kernel.outputs());
    for OutputSpec { name, kind, .. } in specs {
        let (OutputKind::Film { frames }, Some(Target::Film(path))) = (kind, run.outputs.get(*name)) else { continue };
        let path = path.clone();
        let format = video::format_of(&path).map_err(|hint| {
            let problem =
                format!("--{name} {}: cannot determine the video format from the file extension", path.display());
            Failure::hinted(exit::USAGE, problem, hint)
        })?;
        if titan_launch::child::is_program(video::ENCODER) {
            video::codec_warning(format).inspect(|warning| to_stderr(&format!("titan: {warning}")));
            continue;
        }
        let plan = plan(run)?;
        let course = (plan.frames_per_second().unwrap_or(25), plan.frames());
        run.outputs.remove(*name);
        let folder = path.with_extension("");
        let given = run.outputs.entry((*frames).to_owned()).or_insert_with(|| Target::Folder(folder));
        let folder = given.path().unwrap_or(&path);
        to_stderr(&format!(
            "titan: {0} is not installed, so the frames will be saved as images in {1}/; to encode the video, install \
             {0} ({INSTALL_COMMAND} {0}) and run: {2}",
            video::ENCODER,
            folder.display(),
            video::command(folder, course, &path),
        ));
    }
    Ok(())
}

/// Refuses a folder named `-`: cannot write a directory to stdout, and hardly anybody means such a name.
pub(super) fn folders(run: &KernelRun) -> Result<(), Failure> {
    let is_dash = |target: &Target| matches!(target, Target::Folder(path) if path.as_os_str() == "-");
    match run.outputs.iter().find(|(_, target)| is_dash(target)) {
        Some((name, _)) => {
            let problem = format!("--{name}: cannot write a directory to stdout");
            Err(Failure::hinted(
                exit::USAGE,
                problem,
                "specify a directory instead of -; use ./- for a directory named -",
            ))
        }
        None => Ok(()),
    }
}

/// Checks that each file can have the format that its extension names.
pub(super) fn formats(plan: &dyn Plan, run: &KernelRun) -> Result<(), Failure> {
    for (name, target) in &run.outputs {
        if let Target::File(path) = target {
            image_format::check(plan, name, path)?;
        }
    }
    Ok(())
}

/// Checks whether every output can be written. Its path is relative to `folder`.
pub(super) fn targets_writable(run: &KernelRun, folder: &Path) -> Result<(), Failure> {
    let mut places: SortedMap<PathBuf, &str> = SortedMap::new();
    for (name, target) in &run.outputs {
        let Some(path) = target.path() else { continue };
        if let Some(other) = places.insert(outputs::place_of(&folder.join(path)), name) {
            let problem = format!("--{other} and --{name} both write to {}", path.display());
            return Err(Failure::hinted(exit::USAGE, problem, "use a different path for each output"));
        }
        outputs::check(target, folder).map_err(|reason| Failure::plain(exit::USAGE, format!("--{name}: {reason}")))?;
    }
    Ok(())
}

/// Refuses tasks that need more memory than any slot has, if all hosts are this machine. This is known before any agent runs.
pub(super) fn local_memory(plan: &dyn Plan, cluster: &Cluster) -> Result<(), Failure> {
    let (needed, share) = (plan.task_memory_bytes(), cluster.local_share_bytes());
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
    Err(Failure::hinted(exit::USAGE, problem, plan.smaller_tasks_hint()))
}
