//! Encodes a video with ffmpeg as its frames arrive.

use std::ffi::OsStr;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use kernels::FrameRate;
use titan_config::templates::shell::join_quoted;
use titan_config::text::{printable, truncate_chars};
use titan_platform::programs::program_exists;
use titan_platform::sync::lock;
use titan_proto::terminal::last_visible_lines;
use titan_spec::batch::job::RAW_VIDEO_EXTENSION;

/// The program that encodes videos.
pub const ENCODER_PROGRAM: &str = "ffmpeg";
/// Video file extensions, each with ffmpeg's name for the container format.
const CONTAINER_FORMATS: [(&str, &str); 5] =
    [("mp4", "mp4"), ("m4v", "mp4"), ("mkv", "matroska"), ("webm", "webm"), ("mov", "mov")];
/// Filter that marks frames as BT.709. With output options instead, ffmpeg 7 and later would convert the colors.
const COLOR_TAG_FILTER: &str = "setparams=colorspace=bt709:color_primaries=bt709:color_trc=bt709:range=tv";
/// Options for the pixel format that every player supports.
const PIXEL_FORMAT_ARGS: [&str; 2] = ["-pix_fmt", "yuv420p"];
/// Codecs that browsers can play, best first, each with its options and the container formats that support it. The
/// options raise the quality, because the default bit rate is too low for every codec but libx264.
const CODECS: [(&str, &[&str], &[&str]); 5] = [
    ("libx264", &[], &["mp4", "matroska", "mov"]),
    ("libvpx-vp9", &["-crf", "31", "-b:v", "0"], &["mp4", "matroska", "webm"]),
    ("libsvtav1", &["-crf", "30"], &["mp4", "matroska", "webm"]),
    ("libopenh264", &["-b:v", "20M"], &["mp4", "matroska", "mov"]),
    ("libvpx", &["-crf", "10", "-b:v", "20M"], &["matroska", "webm"]),
];
/// Maximum number of bytes of ffmpeg's stderr to retain for an error message.
const MAX_STDERR_BYTES: u64 = 1 << 10;
/// Number of lines that are quoted from the stderr of an ffmpeg that cannot start.
const STARTUP_ERROR_LINES: usize = 3;
/// How long to wait for ffmpeg's error message after it has stopped accepting frames.
const STDERR_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the video file extension must be {} or .{RAW_VIDEO_EXTENSION}", CONTAINER_FORMATS.map(|(name, _)| format!(".{name}")).join(", "))]
pub struct UnknownVideoFormat;

/// Why no video can be encoded.
#[derive(Debug, thiserror::Error)]
pub enum EncoderUnavailable {
    #[error("{ENCODER_PROGRAM} is not installed")]
    Missing,
    #[error("{ENCODER_PROGRAM} is broken: {reason}")]
    Broken { reason: String },
}

/// Returns ffmpeg's name for the container format that matches the file's extension.
pub fn container_format(path: &Path) -> Result<&'static str, UnknownVideoFormat> {
    let extension = path.extension().unwrap_or_default();
    CONTAINER_FORMATS
        .iter()
        .find(|(known_extension, _)| extension.eq_ignore_ascii_case(known_extension))
        .map(|(_, format)| *format)
        .ok_or(UnknownVideoFormat)
}

/// Returns a shell command that encodes the images in `frames_dir` (`00001.png` and so on) as a video.
///
/// `frame_count` limits the input, because the directory may contain further frames of another video.
pub fn manual_encode_command(frames_dir: &Path, fps: FrameRate, frame_count: Option<u32>, video_path: &Path) -> String {
    // In an input pattern, `%` starts a placeholder for the frame number, so escape it.
    let escaped_dir =
        frames_dir.as_os_str().as_bytes().split(|byte| *byte == b'%').collect::<Vec<_>>().join(&b"%%"[..]);
    let input_pattern = [&escaped_dir[..], b"/%05d.png"].concat();
    let to_args = |args: &[&str]| args.iter().map(|arg| arg.as_bytes().to_vec()).collect::<Vec<_>>();
    let frame_limit = frame_count.map_or(Vec::new(), |count| to_args(&["-frames:v", &count.to_string()]));
    let args = [
        to_args(&[ENCODER_PROGRAM, "-framerate", &fps.to_string(), "-i"]),
        vec![input_pattern],
        frame_limit,
        to_args(&["-vf", &format!("scale=out_color_matrix=bt709,format=yuv420p,{COLOR_TAG_FILTER}")]),
        vec![video_path.as_os_str().as_bytes().to_vec()],
    ];
    String::from_utf8_lossy(&join_quoted(&args.concat())).into_owned()
}

/// Checks that ffmpeg runs.
pub fn check_encoder() -> Result<(), EncoderUnavailable> {
    list_installed_codecs().map(drop)
}

/// Returns the output of `ffmpeg -encoders`, which lists one codec per line.
fn list_installed_codecs() -> Result<String, EncoderUnavailable> {
    let reason = match Command::new(ENCODER_PROGRAM).args(["-hide_banner", "-encoders"]).stdin(Stdio::null()).output() {
        Ok(output) if output.status.success() => return Ok(String::from_utf8_lossy_owned(output.stdout)),
        Ok(output) => match last_visible_lines(&output.stderr, STARTUP_ERROR_LINES, "; ").as_str() {
            "" => output.status.to_string(),
            message => printable(&truncate_chars(message, MAX_STDERR_BYTES as usize)),
        },
        // A program whose interpreter or loader is missing gives the same error as a missing program.
        Err(error) if program_exists(ENCODER_PROGRAM) => format!("cannot start it: {error}"),
        Err(_) => return Err(EncoderUnavailable::Missing),
    };
    Err(EncoderUnavailable::Broken { reason })
}

/// Returns the ffmpeg options that select the best codec in `codec_list` for a container format, or `None` if no
/// suitable codec is listed.
fn codec_options(codec_list: &str, format: &str) -> Option<Vec<&'static str>> {
    let is_listed = |codec: &str| codec_list.lines().any(|line| line.split_whitespace().nth(1) == Some(codec));
    let (codec, options, _) =
        CODECS.iter().find(|(codec, _, formats)| formats.contains(&format) && is_listed(codec))?;
    Some([&["-c:v", codec], *options].concat())
}

/// Returns a warning if the installed ffmpeg is broken, or cannot write this format in a way that browsers play.
pub fn codec_warning(format: &str) -> Option<String> {
    let codec_list = match list_installed_codecs() {
        Ok(codec_list) => codec_list,
        Err(error) => return Some(format!("{error}; reinstall it, or write a .{RAW_VIDEO_EXTENSION} file")),
    };
    if codec_options(&codec_list, format).is_some() {
        return None;
    }
    Some(format!(
        "{ENCODER_PROGRAM} has no H.264, VP9 or AV1 encoder for this format, so browsers may not play the video; \
         install an {ENCODER_PROGRAM} with libx264 and libvpx"
    ))
}

/// A running ffmpeg process. It exits when its [`FrameWriter`] is dropped.
pub(crate) struct VideoEncoder {
    child: Child,
    stderr: EncoderStderr,
}

impl VideoEncoder {
    /// Starts an encoder that writes to `temp_path`, in the format that the extension of `destination` selects. Also
    /// returns the writer for the frames.
    pub(crate) fn start(destination: &Path, temp_path: &Path) -> io::Result<(Self, FrameWriter)> {
        let format = container_format(destination).map_err(io::Error::other)?;
        let mut command = Command::new(ENCODER_PROGRAM);
        command.args(["-nostats", "-loglevel", "error", "-f", "yuv4mpegpipe", "-i", "-", "-vf", COLOR_TAG_FILTER]);
        // Without the list, ffmpeg chooses the codec, or fails with its own error.
        let codec_list = list_installed_codecs().unwrap_or_default();
        command.args(PIXEL_FORMAT_ARGS).args(codec_options(&codec_list, format).unwrap_or_default());
        if format == "mp4" || format == "mov" {
            command.args(["-movflags", "+faststart"]);
        }
        command.args(["-f", format, "-y"].map(OsStr::new)).arg(temp_path);
        // A separate process group keeps the terminal's Ctrl-C, which titan handles, from reaching ffmpeg.
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(|error| match error.kind() {
            io::ErrorKind::NotFound if !program_exists(ENCODER_PROGRAM) => io::Error::other(format!(
                "{ENCODER_PROGRAM} is not installed; .{RAW_VIDEO_EXTENSION} files do not need it"
            )),
            _ => io::Error::other(format!("cannot run {ENCODER_PROGRAM}: {error}")),
        })?;
        let stdin = child.stdin.take();
        let stderr = child.stderr.take();
        let (stderr_sender, stderr_receiver) = mpsc::channel();
        let read_stderr = move || {
            let mut bytes = Vec::new();
            if let Some(mut stderr) = stderr {
                let _ = stderr.by_ref().take(MAX_STDERR_BYTES).read_to_end(&mut bytes);
                let _ = io::copy(&mut stderr, &mut io::sink());
            }
            let _ = stderr_sender.send(last_visible_lines(&bytes, usize::MAX, "; "));
        };
        thread::Builder::new().name("ffmpeg".to_owned()).spawn(read_stderr)?;
        let shared_stderr = Arc::new(Mutex::new(stderr_receiver));
        Ok((
            Self { child, stderr: Arc::clone(&shared_stderr) },
            FrameWriter { stdin: stdin.expect("stdin is piped"), stderr: shared_stderr },
        ))
    }

    /// Waits until the video is complete.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        let status = self.child.wait()?;
        if status.success() { Ok(()) } else { Err(encoder_error(&self.stderr)) }
    }

    /// Kills the encoder, because the video is no longer needed.
    pub(crate) fn kill(mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Receives the stderr of an encoder once it has exited.
type EncoderStderr = Arc<Mutex<Receiver<String>>>;

/// Builds the error for a failed encoder from its stderr, joined into one line, and a hint.
fn encoder_error(stderr: &EncoderStderr) -> io::Error {
    let message = lock(stderr).recv_timeout(STDERR_TIMEOUT).unwrap_or_default();
    let reason = if message.is_empty() { "no error message" } else { &message };
    let hint = match check_encoder() {
        Ok(()) => format!("if {ENCODER_PROGRAM} does not support this video format, try .webm"),
        Err(_) => format!("reinstall {ENCODER_PROGRAM}"),
    };
    io::Error::other(format!(
        "{ENCODER_PROGRAM} failed: {reason} ({hint}; the .{RAW_VIDEO_EXTENSION} format does not need {ENCODER_PROGRAM})"
    ))
}

/// Writes frames to the stdin of a [`VideoEncoder`].
pub(crate) struct FrameWriter {
    stdin: ChildStdin,
    stderr: EncoderStderr,
}

impl Write for FrameWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Replace `BrokenPipe`, which callers would mistake for titan's own stdout being closed.
        self.stdin.write(bytes).map_err(|error| match error.kind() {
            io::ErrorKind::BrokenPipe => encoder_error(&self.stderr),
            _ => error,
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stdin.flush()
    }
}

#[cfg(test)]
mod tests {
    use kernels::OutputKind;
    use titan_spec::batch::job::OutputTarget;

    use super::*;

    #[test]
    fn extension_selects_container_format() {
        assert_eq!(container_format(Path::new("a/b.MP4")), Ok("mp4"));
        assert_eq!(container_format(Path::new("b.mkv")), Ok("matroska"));
        assert!(
            container_format(Path::new("b.avi"))
                .unwrap_err()
                .to_string()
                .contains(".mp4, .m4v, .mkv, .webm, .mov or .y4m")
        );
        let target = |path: &str| OutputTarget::for_kind(OutputKind::Video { fallback_output: "frames" }, path.into());
        assert!(matches!((target("b.y4m"), target("y4m")), (OutputTarget::File(_), OutputTarget::Video(_))));
    }

    #[test]
    fn selects_best_browser_compatible_codec() {
        let without_x264 =
            " V....D mpeg4   MPEG-4 part 2\n V....D libx264rgb  libx264 H.264\n V....D libvpx-vp9   libvpx VP9\n";
        let codec = |codec_list: &str, format| codec_options(codec_list, format).map(|options| options[1]);
        assert_eq!([codec(without_x264, "mp4"), codec(without_x264, "mov")], [Some("libvpx-vp9"), None]);
        let with_x264 = format!("{without_x264} V....D libx264   H.264\n");
        assert_eq!([codec(&with_x264, "mp4"), codec(&with_x264, "webm")], [Some("libx264"), Some("libvpx-vp9")]);
    }

    #[test]
    fn manual_encode_command_escapes_paths() {
        let command_for = |frames_dir: &str| {
            manual_encode_command(Path::new(frames_dir), FrameRate::whole(6), Some(12), Path::new("zoom.mp4"))
        };
        assert!(command_for("zoom").starts_with("ffmpeg -framerate 6 -i zoom/%05d.png -frames:v 12 -vf "));
        assert!(command_for("zoom").ends_with(":range=tv' zoom.mp4"));
        assert!(command_for("it's 5%").contains(r"-i 'it'\''s 5%%/%05d.png' "), "{}", command_for("it's 5%"));
    }
}
