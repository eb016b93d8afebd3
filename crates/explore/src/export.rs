//! Exports images and videos by running `titan run` with the same command line that the explorer's web page displays.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read};
use std::net::TcpStream;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::{Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use serde::Deserialize;
use titan_config::templates::shell::join_quoted;
use titan_engine::exit_code;
use titan_engine::video::check_encoder;
use titan_platform::sync::lock;
use titan_web::http::{self, ResponseHead};

use super::view::{InvalidRequest, ViewRequest};

/// Interval between checks of whether the render process has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for the render process to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The response if rendering fails.
const SERVER_ERROR: ResponseHead = ResponseHead::error("500 Internal Server Error");
/// The response if `titan run` rejects the options.
const BAD_REQUEST: ResponseHead = ResponseHead::error("400 Bad Request");
/// Buffer size for sending the exported file.
const CHUNK_BYTES: usize = 1 << 20;
/// Name prefix of the temporary export directories. The explorer's process ID follows it.
const TEMP_DIR_PREFIX: &str = "titan-explore-";
/// Maximum number of bytes to read from the stderr of the render process.
const MAX_STDERR_BYTES: u64 = 16 << 10;

/// A request to export a view as an image or a video.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ExportRequest {
    pub(super) view: ViewRequest,
    /// The width and height of the exported file, in pixels.
    size: (u32, u32),
    /// The duration of a video that zooms in to the view, or `None` for a still image.
    seconds: Option<u32>,
}

/// Runs one export at a time.
#[derive(Default)]
pub(super) struct Exporter {
    /// Held from before the export directory is created until it is removed, because all exports use the same path.
    export_lock: Mutex<()>,
    /// The PID of the current render process, if any.
    render_pid: Mutex<Option<Pid>>,
}

impl ExportRequest {
    /// Parses and validates a request.
    pub(super) fn parse(body: &[u8]) -> Result<Self, InvalidRequest> {
        let request: Self =
            serde_json::from_slice(body).map_err(|source| InvalidRequest::Json { request_name: "save", source })?;
        request.view.validate()?;
        Ok(request)
    }

    fn file_name(&self) -> &'static str {
        if self.seconds.is_some() { "zoom.mp4" } else { "mandelbrot.png" }
    }

    /// Returns the `titan` arguments that render the file.
    fn args(&self, extra_args: &[String]) -> Vec<String> {
        let mut options = self.view.kernel_options(self.view.iterations, self.view.palette_start.unwrap_or_default());
        let size_option = ("size", format!("{}x{}", self.size.0, self.size.1));
        for option in options.iter_mut().filter(|(name, _)| *name == "size") {
            *option = size_option.clone();
        }
        let Some(seconds) = self.seconds else { return titan_run_args(extra_args, "mandelbrot", &options) };
        // `--from-count` shifts the palette to suit one view. Videos omit it, so that each point has the same color in
        // every frame.
        options.retain(|(name, _)| *name != "from-count");
        // The `zoom` kernel takes the width of its last frame as `--to`.
        for (name, _) in options.iter_mut().filter(|(name, _)| *name == "width") {
            *name = "to";
        }
        options.push(("seconds", seconds.to_string()));
        titan_run_args(extra_args, "zoom", &options)
    }

    /// Returns the shell command that renders the file.
    pub(super) fn shell_command(&self, extra_args: &[String]) -> String {
        format_command(self.args(extra_args))
    }
}

/// Returns the shell command that renders an image with these options.
pub(super) fn image_shell_command(extra_args: &[String], options: &[(&'static str, String)]) -> String {
    format_command(titan_run_args(extra_args, "mandelbrot", options))
}

fn titan_run_args(extra_args: &[String], kernel: &str, options: &[(&'static str, String)]) -> Vec<String> {
    let options = options.iter().flat_map(|(name, value)| [format!("--{name}"), value.clone()]);
    ["run".to_owned(), kernel.to_owned()].into_iter().chain(options).chain(extra_args.iter().cloned()).collect()
}

/// Formats a `titan` command line, quoted for a shell.
fn format_command(args: Vec<String>) -> String {
    let args: Vec<Vec<u8>> = ["titan".to_owned()].into_iter().chain(args).map(Into::into).collect();
    String::from_utf8_lossy(&join_quoted(&args)).into_owned()
}

impl Exporter {
    /// Renders the requested file and sends it as the response. Cancels the render if the client disconnects.
    pub(super) fn export(
        &self,
        extra_args: &[String],
        request: &ExportRequest,
        stream: &mut TcpStream,
    ) -> io::Result<()> {
        if request.seconds.is_some()
            && let Err(error) = check_encoder()
        {
            let message = format!("cannot save a video: {error}; install it, or run the command to get the frames");
            return http::send_response(stream, BAD_REQUEST, message.as_bytes());
        }
        let Ok(_export_guard) = self.export_lock.try_lock() else {
            return http::send_response(stream, SERVER_ERROR, b"another file is being rendered; wait for it to finish");
        };
        let result = ExportDir::create().and_then(|export_dir| {
            let output_path = export_dir.0.join(request.file_name());
            // A file, unlike a pipe, cannot fill up and block the render.
            let stderr_path = export_dir.0.join("stderr");
            let child =
                self.spawn_render(&request.args(extra_args), &output_path, fs_err::File::create(&stderr_path)?.into())?;
            let wait_result = wait_for_render(child, &stderr_path, stream);
            *self.lock_render_pid() = None;
            Ok((wait_result?, export_dir, output_path))
        });
        match result {
            Ok((None, _export_dir, output_path)) => send_file(&output_path, stream),
            Ok((Some((head, message)), ..)) => http::send_response(stream, head, message.as_bytes()),
            Err(error) => http::send_response(stream, SERVER_ERROR, error.to_string().as_bytes()),
        }
    }

    fn spawn_render(&self, args: &[String], output_path: &Path, stderr: File) -> io::Result<Child> {
        let mut running_pid = self.lock_render_pid();
        let mut command = titan_platform::executable::command(None)?;
        titan_launch::share_logins(&mut command);
        command.args(args).arg("--output").arg(output_path).arg("--quiet");
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr).spawn()?;
        *running_pid = Some(Pid::from_child(&child));
        Ok(child)
    }

    /// Terminates the render process, if any, and waits for it to exit.
    pub(super) fn stop(&self) {
        if let Some(pid) = *self.lock_render_pid() {
            let _ = kill_process(pid, Signal::TERM);
        }
        let deadline = Instant::now() + STOP_TIMEOUT;
        while self.lock_render_pid().is_some() && Instant::now() < deadline {
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn lock_render_pid(&self) -> MutexGuard<'_, Option<Pid>> {
        lock(&self.render_pid)
    }
}

/// Waits for the render process to exit. If it failed, returns the response head and the error message.
///
/// If the client disconnects first, terminates the process and returns an error.
fn wait_for_render(
    mut child: Child,
    stderr_path: &Path,
    stream: &TcpStream,
) -> io::Result<Option<(ResponseHead, String)>> {
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if let Err(error) = http::check_connected(stream) {
            let _ = kill_process(Pid::from_child(&child), Signal::TERM);
            child.wait()?;
            return Err(error);
        }
        thread::sleep(POLL_INTERVAL);
    };
    let mut stderr_text = String::new();
    File::open(stderr_path)?.take(MAX_STDERR_BYTES).read_to_string(&mut stderr_text)?;
    let head = if status.code() == Some(exit_code::USAGE.into()) { BAD_REQUEST } else { SERVER_ERROR };
    Ok((!status.success()).then(|| (head, if stderr_text.is_empty() { status.to_string() } else { stderr_text })))
}

fn send_file(path: &Path, stream: &mut TcpStream) -> io::Result<()> {
    let content_type =
        if path.extension().is_some_and(|extension| extension == "png") { "image/png" } else { "video/mp4" };
    let mut file = File::open(path)?;
    let mut buffer = vec![0; CHUNK_BYTES];
    http::start_response(stream, ResponseHead { status: "200 OK", content_type })?;
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(()),
            len => http::write(stream, &buffer[..len])?,
        }
    }
}

/// A private temporary directory for one export. It is removed on drop.
struct ExportDir(PathBuf);

impl ExportDir {
    fn create() -> io::Result<Self> {
        Self::create_in(&std::env::temp_dir())
    }

    fn create_in(parent: &Path) -> io::Result<Self> {
        remove_stale_dirs(parent);
        let path = parent.join(format!("{TEMP_DIR_PREFIX}{}", std::process::id()));
        DirBuilder::new().mode(0o700).create(&path)?;
        Ok(Self(path))
    }
}

/// Removes the export directories that killed explorer processes left behind, including one that had this process's
/// PID.
fn remove_stale_dirs(parent: &Path) {
    let current_pid = std::process::id().cast_signed();
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let pid = entry.file_name().to_str().and_then(|name| name.strip_prefix(TEMP_DIR_PREFIX)?.parse().ok());
        let is_stale =
            |pid: &i32| *pid == current_pid || Pid::from_raw(*pid).is_some_and(|pid| test_kill_process(pid).is_err());
        if pid.as_ref().is_some_and(is_stale) {
            // Ignore errors: the directory may belong to another user.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

impl Drop for ExportDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::process::Command;

    use serde_json::{Value, json};

    use super::super::view::tests::request_body;
    use super::*;

    #[test]
    fn creating_export_dir_removes_stale_dirs() {
        let parent = tempfile::tempdir().unwrap();
        let dir_for = |pid: u32| parent.path().join(format!("{TEMP_DIR_PREFIX}{pid}"));
        let mut exited_child = Command::new("true").spawn().unwrap();
        exited_child.wait().unwrap();
        let live_dir = dir_for(std::os::unix::process::parent_id());
        let unrelated_dir = parent.path().join("titan-explore-notes");
        for dir in [&dir_for(exited_child.id()), &dir_for(std::process::id()), &live_dir, &unrelated_dir] {
            fs::create_dir(dir).unwrap();
        }
        let export_dir = ExportDir::create_in(parent.path()).unwrap();
        assert!(
            export_dir.0.exists()
                && live_dir.exists()
                && unrelated_dir.exists()
                && !dir_for(exited_child.id()).exists()
        );
    }

    #[test]
    fn concurrent_export_is_refused_and_keeps_running_export() {
        let exporter = Exporter::default();
        let _running_export = exporter.export_lock.lock().unwrap();
        let running_export_dir = ExportDir::create().unwrap();
        let partial_image = running_export_dir.0.join("mandelbrot.png");
        fs::write(&partial_image, "partial").unwrap();

        let view: Value = serde_json::from_slice(&request_body(&json!({}))).unwrap();
        let request = ExportRequest::parse(json!({ "view": view, "size": [32, 18] }).to_string().as_bytes()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        exporter.export(&[], &request, &mut listener.accept().unwrap().0).unwrap();

        assert!(io::read_to_string(client).unwrap().contains("another file is being rendered"));
        assert!(partial_image.exists());
    }

    #[test]
    fn export_request_formats_as_shell_command() {
        let view: Value = serde_json::from_slice(&request_body(&json!({ "from_count": 7, "samples": 4 }))).unwrap();
        let command_for = |seconds: Value| {
            let request = json!({ "view": view, "size": [1920, 1080], "seconds": seconds });
            ExportRequest::parse(request.to_string().as_bytes())
                .unwrap()
                .shell_command(&["--hosts".to_owned(), "a b".to_owned()])
        };
        let common_options = "--size 1920x1080 --iterations 1000 --palette ultra";
        let image_prefix = "titan run mandelbrot --center -0.5,0 --width 3";
        assert_eq!(
            command_for(Value::Null),
            format!("{image_prefix} {common_options} --from-count 7 --samples 4 --hosts 'a b'")
        );
        let video_prefix = "titan run zoom --center -0.5,0 --to 3";
        assert_eq!(
            command_for(json!(20)),
            format!("{video_prefix} {common_options} --samples 4 --seconds 20 --hosts 'a b'")
        );
    }
}
