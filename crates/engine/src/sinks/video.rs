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

use titan_config::pattern::shell::for_paste;
use titan_platform::sync::lock;
use titan_spec::batch::job::RAW_VIDEO;

/// The program that encodes films.
pub const ENCODER: &str = "ffmpeg";
/// Ends of the names of films, and the formats that the encoder has for them.
const FORMATS: [(&str, &str); 5] =
    [("mp4", "mp4"), ("m4v", "mp4"), ("mkv", "matroska"), ("webm", "webm"), ("mov", "mov")];
/// Filter that marks frames as BT.709. With output options instead, ffmpeg 7 and later would convert the colors.
const TAG_COLORS: &str = "setparams=colorspace=bt709:color_primaries=bt709:color_trc=bt709:range=tv";
/// Options for the pixel format that every player supports.
const PIXEL_FORMAT: [&str; 2] = ["-pix_fmt", "yuv420p"];
/// Encoders whose output browsers play, best first, with their options and the formats that can hold it. The defaults of all but
/// libx264 have too low a bit rate.
const CODECS: [(&str, &[&str], &[&str]); 5] = [
    ("libx264", &[], &["mp4", "matroska", "mov"]),
    ("libvpx-vp9", &["-crf", "31", "-b:v", "0"], &["mp4", "matroska", "webm"]),
    ("libsvtav1", &["-crf", "30"], &["mp4", "matroska", "webm"]),
    ("libopenh264", &["-b:v", "20M"], &["mp4", "matroska", "mov"]),
    ("libvpx", &["-crf", "10", "-b:v", "20M"], &["matroska", "webm"]),
];
/// Most bytes that are kept of what the encoder says.
const MAX_SAID_BYTES: u64 = 1 << 10;
/// Time in which an encoder that takes no more frames says why.
const SAYING_SPAN: Duration = Duration::from_secs(5);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the video file extension must be {} or .{RAW_VIDEO}", FORMATS.map(|(name, _)| format!(".{name}")).join(", "))]
pub struct UnknownFormat;

/// Returns the encoder's format for a file.
pub fn format_of(path: &Path) -> Result<&'static str, UnknownFormat> {
    let end = path.extension().unwrap_or_default();
    FORMATS.iter().find(|(name, _)| end.eq_ignore_ascii_case(name)).map(|(_, format)| *format).ok_or(UnknownFormat)
}

/// Returns the command line that makes a film of the pictures in a folder, which are named 00001.png and so on. Later ones than `frames` are
/// another film's.
pub fn command(folder: &Path, fps: u32, frames: Option<u32>, film: &Path) -> String {
    // ffmpeg takes a percent sign for the beginning of a number.
    let folder = folder.as_os_str().as_bytes().split(|byte| *byte == b'%').collect::<Vec<_>>().join(&b"%%"[..]);
    let pictures = [&folder[..], b"/%05d.png"].concat();
    let words = |words: &[&str]| words.iter().map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>();
    let count = frames.map_or(Vec::new(), |frames| words(&["-frames:v", &frames.to_string()]));
    let line = [
        words(&[ENCODER, "-framerate", &fps.to_string(), "-i"]),
        vec![pictures],
        count,
        words(&["-vf", &format!("scale=out_color_matrix=bt709,format=yuv420p,{TAG_COLORS}")]),
        vec![film.as_os_str().as_bytes().to_vec()],
    ];
    String::from_utf8_lossy(&for_paste(&line.concat())).into_owned()
}

/// Returns ffmpeg's list of encoders, which is empty if ffmpeg fails.
fn installed_encoders() -> String {
    let output = Command::new(ENCODER).args(["-hide_banner", "-encoders"]).stdin(Stdio::null()).output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
}

/// Returns the options that select the best of the listed encoders for a format.
fn codec_options(encoders: &str, format: &str) -> Option<Vec<&'static str>> {
    let is_listed = |codec: &str| encoders.lines().any(|line| line.split_whitespace().nth(1) == Some(codec));
    let (codec, options, _) =
        CODECS.iter().find(|(codec, _, formats)| formats.contains(&format) && is_listed(codec))?;
    Some([&["-c:v", codec], *options].concat())
}

/// Returns a warning if the installed ffmpeg cannot write this format in a way that browsers play.
pub fn codec_warning(format: &str) -> Option<String> {
    codec_options(&installed_encoders(), format).is_none().then(|| {
        format!("{ENCODER} has no H.264, VP9 or AV1 encoder for this format, so browsers may not play the video; install an {ENCODER} with libx264 and libvpx")
    })
}

/// An encoder that runs. It ends when the writer of its frames is dropped.
pub(super) struct Encoder {
    child: Child,
    said: Said,
}

impl Encoder {
    /// Starts an encoder that writes to `file`, which has the format of `target`. Returns the writer for the film's frames.
    pub(super) fn start(target: &Path, file: &Path) -> io::Result<(Self, Frames)> {
        let format = format_of(target).map_err(io::Error::other)?;
        let mut command = Command::new(ENCODER);
        command.args(["-nostats", "-loglevel", "error", "-f", "yuv4mpegpipe", "-i", "-", "-vf", TAG_COLORS]);
        command.args(PIXEL_FORMAT).args(codec_options(&installed_encoders(), format).unwrap_or_default());
        if format == "mp4" || format == "mov" {
            command.args(["-movflags", "+faststart"]);
        }
        command.args(["-f", format, "-y"].map(OsStr::new)).arg(file);
        // In a group of its own it doesn't get a terminal's Ctrl-C, which is for titan.
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(|error| io::Error::other(format!("cannot run {ENCODER}: {error}")))?;
        let stdin = child.stdin.take();
        let stderr = child.stderr.take();
        let (say, said) = mpsc::channel();
        let listen = move || {
            let mut bytes = Vec::new();
            if let Some(mut stderr) = stderr {
                let _ = stderr.by_ref().take(MAX_SAID_BYTES).read_to_end(&mut bytes);
                let _ = io::copy(&mut stderr, &mut io::sink());
            }
            let _ = say.send(String::from_utf8_lossy(&bytes).into_owned());
        };
        thread::Builder::new().name("ffmpeg".to_owned()).spawn(listen)?;
        let said = Arc::new(Mutex::new(said));
        Ok((Self { child, said: Arc::clone(&said) }, Frames { stdin: stdin.expect("it was asked for"), said }))
    }

    /// Waits until the film is whole.
    pub(super) fn finish(mut self) -> io::Result<()> {
        let status = self.child.wait()?;
        if status.success() { Ok(()) } else { Err(failure(&self.said)) }
    }

    /// Ends the encoder, since nobody wants the film.
    pub(super) fn abandon(mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// What an encoder has said, when it has ended.
type Said = Arc<Mutex<Receiver<String>>>;

/// Makes the error of an encoder that has failed: what it has said in one line, and a way out.
fn failure(said: &Said) -> io::Error {
    let said = lock(said).recv_timeout(SAYING_SPAN).unwrap_or_default();
    let lines: Vec<&str> = said.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let reason = if lines.is_empty() { "no error message".to_owned() } else { lines.join("; ") };
    io::Error::other(format!(
        "{ENCODER} failed: {reason} (if {ENCODER} does not support this video format, try .webm; the .{RAW_VIDEO} format \
         does not need {ENCODER})"
    ))
}

/// Writer of a film's frames.
pub(super) struct Frames {
    stdin: ChildStdin,
    said: Said,
}

impl Write for Frames {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A broken pipe would be taken for the end of titan's own reader.
        self.stdin.write(bytes).map_err(|error| match error.kind() {
            io::ErrorKind::BrokenPipe => failure(&self.said),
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
    use titan_spec::batch::job::Target;

    use super::*;

    #[test]
    fn the_name_of_a_film_says_its_format() {
        assert_eq!(format_of(Path::new("a/b.MP4")), Ok("mp4"));
        assert_eq!(format_of(Path::new("b.mkv")), Ok("matroska"));
        assert!(
            format_of(Path::new("b.avi")).unwrap_err().to_string().contains(".mp4, .m4v, .mkv, .webm, .mov or .y4m")
        );
        let target = |path: &str| Target::of(OutputKind::Film { frames: "frames" }, path.into());
        assert!(matches!((target("b.y4m"), target("y4m")), (Target::File(_), Target::Film(_))));
    }

    #[test]
    fn the_codec_is_one_that_browsers_play() {
        let free =
            " V....D mpeg4   MPEG-4 part 2\n V....D libx264rgb  libx264 H.264\n V....D libvpx-vp9   libvpx VP9\n";
        let codec = |encoders: &str, format| codec_options(encoders, format).map(|options| options[1]);
        assert_eq!([codec(free, "mp4"), codec(free, "mov")], [Some("libvpx-vp9"), None]);
        let all = format!("{free} V....D libx264   H.264\n");
        assert_eq!([codec(&all, "mp4"), codec(&all, "webm")], [Some("libx264"), Some("libvpx-vp9")]);
    }

    #[test]
    fn the_command_for_a_film_suits_any_names() {
        let line = |folder: &str| command(Path::new(folder), 6, Some(12), Path::new("film.mp4"));
        assert!(line("film").starts_with("ffmpeg -framerate 6 -i film/%05d.png -frames:v 12 -vf "));
        assert!(line("film").ends_with(":range=tv' film.mp4"));
        assert!(line("it's 5%").contains(r"-i 'it'\''s 5%%/%05d.png' "), "{}", line("it's 5%"));
    }
}
