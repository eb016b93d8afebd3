//! A real browser that a test uses as a person does: it clicks, drags and types, and looks at the screen. The test speaks the DevTools
//! protocol with Chromium, over a pipe: each message is JSON, and ends with a zero byte.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use image::RgbImage;
use serde_json::{Value, json};
use tempfile::TempDir;
use titan_prerequisites::{can_unshare, has_programs};

use crate::budget::Permit;

/// Starts Chromium, which finds the pipe at descriptors 3 and 4.
const START: &str = "exec chromium --headless=new --no-sandbox --disable-gpu --disable-dev-shm-usage --no-first-run \
    --remote-debugging-pipe --user-data-dir=\"$0\" about:blank 3<&0 4>&1 </dev/null >/dev/null 2>&1";
/// Longest wait for an answer, and for what a page does: drawing takes its time on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// Units of the concurrency budget for a test with a browser.
const BUDGET_UNITS: usize = 6;

/// Checks that Chromium can run in a network namespace, and waits for its share of the budget. None if the test is skipped.
pub fn permit() -> Option<Permit> {
    let is_available =
        has_programs(&["chromium", "ip", "nsenter"]) && can_unshare(&["--net", "--map-root-user"], "ip link set lo up");
    is_available.then(|| Permit::acquire(BUDGET_UNITS))
}

/// The size of a page, in pixels.
#[derive(Debug, Clone, Copy)]
pub struct Viewport {
    /// Number of columns.
    pub width: u32,
    /// Number of rows.
    pub height: u32,
}

/// A browser with one page.
#[derive(Debug)]
pub struct Browser {
    child: Child,
    requests: ChildStdin,
    answers: Receiver<Value>,
    session: Option<String>,
    asked: u64,
    complaints: Vec<String>,
    _profile: TempDir,
}

impl Browser {
    /// Starts a browser with one page. `shell` is a command that runs `/bin/sh` where the browser is to be.
    #[track_caller]
    pub fn start(shell: Command, viewport: Viewport) -> Self {
        Self::try_start(shell, viewport).expect("Chromium starts")
    }

    fn try_start(mut shell: Command, Viewport { width, height }: Viewport) -> Result<Self, String> {
        let profile = tempfile::tempdir().map_err(|error| error.to_string())?;
        let command = shell.args(["-c", START]).arg(profile.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().map_err(|error| error.to_string())?;
        let requests = child.stdin.take().expect("it was asked for");
        let mut output = BufReader::new(child.stdout.take().expect("it was asked for"));
        let (heard, answers) = mpsc::channel();
        thread::spawn(move || {
            let mut message = Vec::new();
            while let Ok(1..) = output.read_until(0, &mut message) {
                message.pop();
                let said = serde_json::from_slice(&message).expect("the browser speaks JSON");
                if heard.send(said).is_err() {
                    return;
                }
                message.clear();
            }
        });
        let session = None;
        let complaints = Vec::new();
        let mut browser = Self { child, requests, answers, session, asked: 0, complaints, _profile: profile };
        // The browser answers before its first page exists, so the test creates its own.
        let target = browser.try_call("Target.createTarget", &json!({ "url": "about:blank" }))?["targetId"].take();
        let attached = browser.try_call("Target.attachToTarget", &json!({ "targetId": target, "flatten": true }))?;
        browser.session = attached["sessionId"].as_str().map(str::to_owned);
        for domain in ["Page", "Runtime", "Log"] {
            browser.call(&format!("{domain}.enable"), &json!({}));
        }
        let screen = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        browser.call("Emulation.setDeviceMetricsOverride", &screen);
        Ok(browser)
    }

    /// Opens an address.
    #[track_caller]
    pub fn open(&mut self, address: &str) {
        let opened = self.call("Page.navigate", &json!({ "url": address }));
        assert_eq!(opened["errorText"], Value::Null, "{address}");
    }

    /// Evaluates a script in the page, and returns its value.
    #[track_caller]
    pub fn run(&mut self, script: &str) -> Value {
        let asked = json!({ "expression": script, "awaitPromise": true, "returnByValue": true });
        let answer = self.call("Runtime.evaluate", &asked);
        assert_eq!(answer["exceptionDetails"], Value::Null, "{script}");
        answer["result"]["value"].clone()
    }

    /// Waits until a script has a true value.
    #[track_caller]
    pub fn wait_for(&mut self, script: &str) {
        let holds = crate::testbed::holds_within(PATIENCE, || self.run(script) == Value::Bool(true));
        if !holds {
            let page = self.run("document.body?.innerText + ' ' + (document.getElementById('map')?.ariaBusy ?? '')");
            panic!(
                "waited {PATIENCE:?} in vain until {script}; the page says {page}, its console {:?}",
                self.complaints
            );
        }
    }

    /// Clicks on the first element that a selector finds.
    #[track_caller]
    pub fn click(&mut self, selector: &str) {
        let place = format!(
            "(() => {{ const box = document.querySelector({selector:?}).getBoundingClientRect(); \
             return [box.x + box.width / 2, box.y + box.height / 2]; }})()"
        );
        let place = self.run(&place);
        let at = [0, 1].map(|axis| place[axis].as_f64().expect("an element has a place"));
        self.drag(at, at);
    }

    /// Presses the mouse's button at a place, and lets it go at another one.
    #[track_caller]
    pub fn drag(&mut self, from: [f64; 2], to: [f64; 2]) {
        self.mouse("mousePressed", from, json!({ "button": "left", "clickCount": 1 }));
        if from != to {
            self.mouse("mouseMoved", to, json!({ "button": "left", "buttons": 1 }));
        }
        self.mouse("mouseReleased", to, json!({ "button": "left", "clickCount": 1 }));
    }

    /// Turns the mouse's wheel; below 0 is away from the hand.
    #[track_caller]
    pub fn scroll(&mut self, at: [f64; 2], pixels: f64) {
        self.mouse("mouseWheel", at, json!({ "deltaX": 0, "deltaY": pixels }));
    }

    fn mouse(&mut self, what: &str, [x, y]: [f64; 2], mut more: Value) {
        more["type"] = what.into();
        more["x"] = x.into();
        more["y"] = y.into();
        self.call("Input.dispatchMouseEvent", &more);
    }

    /// Presses a key, by the name that pages know it by.
    #[track_caller]
    pub fn press(&mut self, key: &str) {
        let text = if key.chars().count() == 1 { key } else { "" };
        self.call("Input.dispatchKeyEvent", &json!({ "type": "keyDown", "key": key, "text": text }));
        self.call("Input.dispatchKeyEvent", &json!({ "type": "keyUp", "key": key }));
    }

    /// Returns the pixels of a canvas.
    #[track_caller]
    pub fn canvas(&mut self, selector: &str) -> RgbImage {
        let address = self.run(&format!("document.querySelector({selector:?}).toDataURL()"));
        let (_, data) = address.as_str().and_then(|address| address.split_once(',')).expect("an address with data");
        let file = STANDARD.decode(data).expect("the browser has encoded it");
        image::load_from_memory(&file).expect("it is a picture").into_rgb8()
    }

    /// Returns the errors that were on the browser's console so far.
    pub fn complaints(&mut self) -> &[String] {
        // An answer comes after everything that was said before.
        self.run("0");
        &self.complaints
    }

    #[track_caller]
    fn call(&mut self, method: &str, parameters: &Value) -> Value {
        self.try_call(method, parameters).unwrap_or_else(|problem| panic!("{method}: {problem}"))
    }

    fn try_call(&mut self, method: &str, parameters: &Value) -> Result<Value, String> {
        self.asked += 1;
        let mut request = json!({ "id": self.asked, "method": method, "params": parameters });
        if let Some(session) = &self.session {
            request["sessionId"] = session.as_str().into();
        }
        let sent = self.requests.write_all(format!("{request}\0").as_bytes());
        sent.map_err(|error| format!("the browser has ended: {error}"))?;
        loop {
            let mut said = self.answers.recv_timeout(PATIENCE).map_err(|_| "the browser doesn't answer")?;
            if said["id"] == self.asked {
                return if said["error"].is_null() {
                    Ok(said["result"].take())
                } else {
                    Err(said["error"].to_string())
                };
            }
            let is_complaint = match said["method"].as_str().unwrap_or_default() {
                "Runtime.exceptionThrown" => true,
                "Log.entryAdded" => said["params"]["entry"]["level"] == "error",
                "Runtime.consoleAPICalled" => said["params"]["type"] == "error",
                _ => false,
            };
            self.complaints.extend(is_complaint.then(|| said["params"].to_string()));
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // It ends its own processes when the pipe ends; killed at once, it might leave some.
        let _ = self.requests.write_all(b"{\"id\":0,\"method\":\"Browser.close\"}\0");
        crate::testbed::holds_within(PATIENCE, || matches!(self.child.try_wait(), Ok(Some(_)) | Err(_)));
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
