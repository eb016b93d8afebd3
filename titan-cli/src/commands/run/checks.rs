//! Checks of options and outputs before any host is contacted.

use std::io::{self, IsTerminal};

use kernels::{OutputKind, OutputSpec, Plan};
use titan_engine::image_format;
use titan_engine::sinks::video;
use titan_lifecycle::kernel::plan;
use titan_platform::INSTALL_COMMAND;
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
        run.outputs.remove(*name);
        let folder = path.with_extension("");
        let given = run.outputs.entry((*frames).to_owned()).or_insert_with(|| Target::Folder(folder));
        let folder = given.path().unwrap_or(&path);
        to_stderr(&format!(
            "titan: {0} is not installed, so the frames will be saved as images in {1}/; to encode the video, install \
             {0} ({INSTALL_COMMAND} {0}) and run: {2}",
            video::ENCODER,
            folder.display(),
            video::command(folder, plan.frames_per_second().unwrap_or(25), plan.frames(), &path),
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
