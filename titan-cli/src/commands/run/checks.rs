//! Validates where a kernel's outputs go (files, directories or stdout) before any host is contacted.

use std::io::{self, IsTerminal};

use kernels::{KernelPlan, OutputKind, OutputSpec};
use titan_engine::image_format;
use titan_engine::video;
use titan_lifecycle::kernel::build_plan;
use titan_platform::INSTALL_COMMAND;
use titan_spec::batch::job::{KernelRun, OutputTarget};

use crate::exit::{self, CliError};
use crate::stdio::print_stderr;

/// Checks that at most one output goes to stdout, and that stdout can accept it.
pub(super) fn check_stdout_target(run: &KernelRun, has_json_flag: bool) -> Result<(), CliError> {
    match run.outputs.values().filter(|target| **target == OutputTarget::Stdout).count() {
        0 => Ok(()),
        1 if has_json_flag => Err(CliError::with_hint(
            exit::USAGE,
            "cannot write an output to stdout with --json",
            "specify a file instead of -",
        )),
        1 if io::stdout().is_terminal() => Err(CliError::with_hint(
            exit::USAGE,
            "cannot write the output to stdout: stdout is a terminal",
            "specify a file instead of -, or pipe stdout to another program",
        )),
        1 => Ok(()),
        _ => Err(CliError::new(exit::USAGE, "only one output can be written to stdout")),
    }
}

/// Checks that each video output has a supported format.
///
/// If no encoder is installed locally, replaces each video output with a directory of frames.
pub(super) fn prepare_video_outputs(run: &mut KernelRun) -> Result<(), CliError> {
    for OutputSpec { name, kind, .. } in output_specs(run) {
        let (OutputKind::Video { fallback_output }, Some(OutputTarget::Video(path))) = (kind, run.outputs.get(*name))
        else {
            continue;
        };
        let path = path.clone();
        let format = video::container_format(&path).map_err(|hint| {
            let message =
                format!("--{name} {}: cannot determine the video format from the file extension", path.display());
            CliError::with_hint(exit::USAGE, message, hint)
        })?;
        if titan_platform::programs::program_exists(video::ENCODER_PROGRAM) {
            video::codec_warning(format).inspect(|warning| print_stderr(&format!("titan: {warning}")));
            continue;
        }
        let plan = build_plan(run)?;
        run.outputs.remove(*name);
        let frames_dir = path.with_extension("");
        let frames_target =
            run.outputs.entry((*fallback_output).to_owned()).or_insert_with(|| OutputTarget::Directory(frames_dir));
        let frames_dir = frames_target.path().unwrap_or(&path);
        // The suggested command assumes 25 frames per second if the kernel does not specify a frame rate.
        print_stderr(&format!(
            "titan: {0} is not installed, so the frames will be saved as images in {1}/; to encode the video, install \
             {0} ({INSTALL_COMMAND} {0}) and run: {2}",
            video::ENCODER_PROGRAM,
            frames_dir.display(),
            video::manual_encode_command(
                frames_dir,
                plan.frame_rate().unwrap_or(kernels::FrameRate::whole(25)),
                plan.frame_count(),
                &path
            ),
        ));
    }
    Ok(())
}

/// Rejects `-` as an output directory. A directory cannot be written to stdout, and the user is unlikely to want a
/// directory of that name.
pub(super) fn reject_dash_as_directory(run: &KernelRun) -> Result<(), CliError> {
    let is_dash = |target: &OutputTarget| matches!(target, OutputTarget::Directory(path) if path.as_os_str() == "-");
    match run.outputs.iter().find(|(_, target)| is_dash(target)) {
        Some((name, _)) => {
            let message = format!("--{name}: cannot write a directory to stdout");
            Err(CliError::with_hint(
                exit::USAGE,
                message,
                "specify a directory instead of -; use ./- for a directory named -",
            ))
        }
        None => Ok(()),
    }
}

/// Checks that each output file can be written in the format implied by its extension.
pub(super) fn check_image_formats(plan: &dyn KernelPlan, run: &KernelRun) -> Result<(), CliError> {
    for output in output_specs(run) {
        if let (OutputKind::File, Some(OutputTarget::File(path))) = (output.kind, run.outputs.get(output.name)) {
            image_format::check_output(plan, output, path)?;
        }
    }
    Ok(())
}

fn output_specs(run: &KernelRun) -> &'static [OutputSpec] {
    kernels::find(&run.kernel).map_or(&[], |kernel| kernel.outputs())
}
