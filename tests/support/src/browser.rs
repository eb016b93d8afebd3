//! Drives a headless Chromium: sends mouse and keyboard input, evaluates scripts and reads pixels.
//!
//! The test communicates with Chromium through the DevTools protocol over a pipe. Each message is NUL-terminated JSON.

use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use image::RgbImage;
use serde_json::{Value, json};
use tempfile::TempDir;
use titan_prerequisites::{require_programs, require_unshare};

use crate::budget::BudgetPermit;
use crate::test_env::TestEnv;

/// Shell script that starts Chromium with the DevTools pipe on file descriptors 3 and 4, connected to the script's
/// stdin and stdout. `$0` is the profile directory.
const LAUNCH_SCRIPT: &str = "exec chromium --headless=new --no-sandbox --disable-gpu --disable-dev-shm-usage --no-first-run \
    --remote-debugging-pipe --user-data-dir=\"$0\" about:blank 3<&0 4>&1 </dev/null >/dev/null 2>&1";
/// Timeout for a DevTools response or a condition on the page. Rendering is slow on a loaded machine.
const BROWSER_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of units that a browser test takes from the [budget](crate::budget), which limits concurrent heavy tests.
const BUDGET_UNITS: usize = 6;

/// Checks that Chromium can run in a network namespace, then acquires a share of the concurrency budget.
///
/// Returns `None` if the test is skipped.
pub fn acquire_permit() -> Option<BudgetPermit> {
    let is_available = require_programs(&["chromium", "ip", "nsenter"])
        && require_unshare(&["--net", "--map-root-user"], "ip link set lo up");
    is_available.then(|| BudgetPermit::acquire(BUDGET_UNITS))
}

/// A network namespace with only a loopback interface. The child process keeps the namespace alive.
#[derive(Debug)]
pub struct LoopbackNamespace(Child);

impl LoopbackNamespace {
    /// Creates the namespace, and waits until its interface is up.
    pub fn new(env: &TestEnv) -> Self {
        let mut command = env.command("unshare");
        command.args(["--net", "--map-root-user", "sh", "-c", "ip link set lo up && echo up && exec cat"]);
        let mut namespace_holder =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("failed to run unshare");
        // Wait until the shell prints `up`, which means that the namespace is ready.
        namespace_holder
            .stdout
            .as_mut()
            .unwrap()
            .read_exact(&mut [0; 3])
            .expect("failed to create a network namespace");
        Self(namespace_holder)
    }

    /// Returns a command that runs `program` in the namespace.
    pub fn command(&self, env: &TestEnv, program: &Path) -> Command {
        let mut command = env.command("nsenter");
        command.args(["--user", "--net", "--preserve-credentials", "--target", &self.0.id().to_string()]).arg(program);
        command
    }
}

impl Drop for LoopbackNamespace {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The size of the browser's viewport.
#[derive(Debug, Clone, Copy)]
pub struct Viewport {
    /// Width in pixels.
    pub width: u32,
    /// Height in pixels.
    pub height: u32,
}

/// A headless Chromium with a single page.
#[derive(Debug)]
pub struct Browser {
    child: Child,
    request_pipe: ChildStdin,
    /// Responses and events from the browser, in order of arrival.
    messages: Receiver<Value>,
    /// The DevTools session of the page. `None` until the page is attached.
    session_id: Option<String>,
    last_request_id: u64,
    console_errors: Vec<String>,
    _profile_dir: TempDir,
}

impl Browser {
    /// Launches a browser. `shell` must be a `/bin/sh` command without arguments, set up with the environment and
    /// namespaces that the browser should use.
    #[track_caller]
    pub fn launch(shell: Command, viewport: Viewport) -> Self {
        Self::try_launch(shell, viewport).expect("failed to launch Chromium")
    }

    fn try_launch(mut shell: Command, Viewport { width, height }: Viewport) -> Result<Self, String> {
        let profile_dir = tempfile::tempdir().map_err(|error| error.to_string())?;
        let command =
            shell.args(["-c", LAUNCH_SCRIPT]).arg(profile_dir.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().map_err(|error| error.to_string())?;
        let request_pipe = child.stdin.take().expect("stdin is piped");
        let mut stdout = BufReader::new(child.stdout.take().expect("stdout is piped"));
        let (sender, messages) = mpsc::channel();
        thread::spawn(move || {
            let mut buffer = Vec::new();
            while let Ok(1..) = stdout.read_until(0, &mut buffer) {
                buffer.pop();
                let value = serde_json::from_slice(&buffer).expect("DevTools messages are JSON");
                if sender.send(value).is_err() {
                    return;
                }
                buffer.clear();
            }
        });
        let mut browser = Self {
            child,
            request_pipe,
            messages,
            session_id: None,
            last_request_id: 0,
            console_errors: Vec::new(),
            _profile_dir: profile_dir,
        };
        // Chromium accepts requests before its initial page exists, so create a page explicitly.
        let target_id = browser.try_call("Target.createTarget", &json!({ "url": "about:blank" }))?["targetId"].take();
        let attach_result =
            browser.try_call("Target.attachToTarget", &json!({ "targetId": target_id, "flatten": true }))?;
        browser.session_id = attach_result["sessionId"].as_str().map(str::to_owned);
        for domain in ["Page", "Runtime", "Log"] {
            browser.call(&format!("{domain}.enable"), &json!({}));
        }
        let device_metrics = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        browser.call("Emulation.setDeviceMetricsOverride", &device_metrics);
        Ok(browser)
    }

    /// Navigates to `url`.
    #[track_caller]
    pub fn navigate(&mut self, url: &str) {
        let response = self.call("Page.navigate", &json!({ "url": url }));
        assert_eq!(response["errorText"], Value::Null, "{url}");
    }

    /// Evaluates `script` in the page and returns its value.
    #[track_caller]
    pub fn evaluate(&mut self, script: &str) -> Value {
        let params = json!({ "expression": script, "awaitPromise": true, "returnByValue": true });
        let response = self.call("Runtime.evaluate", &params);
        assert_eq!(response["exceptionDetails"], Value::Null, "{script}");
        response["result"]["value"].clone()
    }

    /// Waits until `script` evaluates to `true`.
    #[track_caller]
    pub fn wait_for_condition(&mut self, script: &str) {
        let is_met = crate::testbed::poll_until(BROWSER_TIMEOUT, || self.evaluate(script) == Value::Bool(true));
        if !is_met {
            let page_text =
                self.evaluate("document.body?.innerText + ' ' + (document.getElementById('map')?.ariaBusy ?? '')");
            panic!(
                "timed out after {BROWSER_TIMEOUT:?} waiting for {script}; page: {page_text}, console: {:?}",
                self.console_errors
            );
        }
    }

    /// Clicks the center of the first element that matches `selector`.
    #[track_caller]
    pub fn click(&mut self, selector: &str) {
        let script = format!(
            "(() => {{ const box = document.querySelector({selector:?}).getBoundingClientRect(); \
             return [box.x + box.width / 2, box.y + box.height / 2]; }})()"
        );
        let center = self.evaluate(&script);
        let position = [0, 1].map(|axis| center[axis].as_f64().expect("coordinates are numbers"));
        self.drag(position, position);
    }

    /// Drags with the left mouse button from one position to another.
    #[track_caller]
    pub fn drag(&mut self, from: [f64; 2], to: [f64; 2]) {
        self.dispatch_mouse_event("mousePressed", from, json!({ "button": "left", "clickCount": 1 }));
        if from != to {
            self.dispatch_mouse_event("mouseMoved", to, json!({ "button": "left", "buttons": 1 }));
        }
        self.dispatch_mouse_event("mouseReleased", to, json!({ "button": "left", "clickCount": 1 }));
    }

    /// Sends a mouse wheel event at `position`. A negative `delta_pixels` scrolls up.
    #[track_caller]
    pub fn scroll(&mut self, position: [f64; 2], delta_pixels: f64) {
        self.dispatch_mouse_event("mouseWheel", position, json!({ "deltaX": 0, "deltaY": delta_pixels }));
    }

    fn dispatch_mouse_event(&mut self, event_type: &str, [x, y]: [f64; 2], mut params: Value) {
        params["type"] = event_type.into();
        params["x"] = x.into();
        params["y"] = y.into();
        self.call("Input.dispatchMouseEvent", &params);
    }

    /// Presses and releases a key. `key` is a `KeyboardEvent.key` value, such as `Escape`.
    #[track_caller]
    pub fn press_key(&mut self, key: &str) {
        let text = if key.chars().count() == 1 { key } else { "" };
        self.call("Input.dispatchKeyEvent", &json!({ "type": "keyDown", "key": key, "text": text }));
        self.call("Input.dispatchKeyEvent", &json!({ "type": "keyUp", "key": key }));
    }

    /// Returns the pixels of a canvas.
    #[track_caller]
    pub fn read_canvas(&mut self, selector: &str) -> RgbImage {
        let data_url = self.evaluate(&format!("document.querySelector({selector:?}).toDataURL()"));
        let (_, data) = data_url.as_str().and_then(|data_url| data_url.split_once(',')).expect("invalid data URL");
        let png = STANDARD.decode(data).expect("invalid base64 in data URL");
        image::load_from_memory(&png).expect("invalid image in data URL").into_rgb8()
    }

    /// Returns the errors logged to the browser console so far.
    pub fn console_errors(&mut self) -> &[String] {
        // Messages arrive in order, so one round trip collects all earlier console events.
        self.evaluate("0");
        &self.console_errors
    }

    /// Like [`try_call`](Self::try_call), but panics on failure.
    #[track_caller]
    fn call(&mut self, method: &str, params: &Value) -> Value {
        self.try_call(method, params).unwrap_or_else(|error| panic!("{method}: {error}"))
    }

    /// Calls a DevTools method and returns its result. Records any console errors that arrive before the response.
    fn try_call(&mut self, method: &str, params: &Value) -> Result<Value, String> {
        self.last_request_id += 1;
        let mut request = json!({ "id": self.last_request_id, "method": method, "params": params });
        if let Some(session_id) = &self.session_id {
            request["sessionId"] = session_id.as_str().into();
        }
        let write_result = self.request_pipe.write_all(format!("{request}\0").as_bytes());
        write_result.map_err(|error| format!("the browser has exited: {error}"))?;
        loop {
            let mut message = self.messages.recv_timeout(BROWSER_TIMEOUT).map_err(|_| "the browser did not respond")?;
            if message["id"] == self.last_request_id {
                return if message["error"].is_null() {
                    Ok(message["result"].take())
                } else {
                    Err(message["error"].to_string())
                };
            }
            let is_error = match message["method"].as_str().unwrap_or_default() {
                "Runtime.exceptionThrown" => true,
                "Log.entryAdded" => message["params"]["entry"]["level"] == "error",
                "Runtime.consoleAPICalled" => message["params"]["type"] == "error",
                _ => false,
            };
            self.console_errors.extend(is_error.then(|| message["params"].to_string()));
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // On a graceful shutdown, Chromium stops its own child processes. Killing it immediately could orphan them.
        let _ = self.request_pipe.write_all(b"{\"id\":0,\"method\":\"Browser.close\"}\0");
        crate::testbed::poll_until(BROWSER_TIMEOUT, || matches!(self.child.try_wait(), Ok(Some(_)) | Err(_)));
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
