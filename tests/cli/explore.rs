//! `titan explore`: a real browser uses the map on a network that leads nowhere, and strangers ask for what they shouldn't get.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use image::RgbImage;
use serde_json::{Value, json};
use titan_tests::browser::{self, Browser, Viewport};
use titan_tests::map_page::{self, IS_DRAWN, start};
use titan_tests::program::titan;
use titan_tests::test_env::{Desk, Outcome, PATIENCE};
use titan_tests::testbed::{Signal, wait_until};

/// Size of the map in the browser.
const VIEWPORT: Viewport = Viewport { width: 640, height: 400 };

/// A network with nothing but a loopback of its own.
struct Nowhere(Child);

impl Nowhere {
    fn new(desk: &Desk) -> Self {
        let mut holder = desk.command("unshare");
        holder.args(["--net", "--map-root-user", "sh", "-c", "ip link set lo up && echo up && exec cat"]);
        let mut holder = holder.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("unshare is there");
        holder.stdout.as_mut().unwrap().read_exact(&mut [0; 3]).expect("a network of one's own can be had");
        Self(holder)
    }

    /// Returns a command that runs a program there.
    fn command(&self, desk: &Desk, program: &Path) -> Command {
        let mut command = desk.command("nsenter");
        command.args(["--user", "--net", "--preserve-credentials", "--target", &self.0.id().to_string()]).arg(program);
        command
    }
}

impl Drop for Nowhere {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Asserts that the map shows what a command draws that the page names, and returns it.
#[track_caller]
fn assert_same_as_command(desk: &Desk, browser: &mut Browser) -> RgbImage {
    let (seen, command) = map_page::seen(browser);
    let command = command.replacen("titan", "$titan", 1);
    desk.sh(&format!("{command} -q -o same.png")).expect(0);
    assert_eq!(seen.dimensions(), (VIEWPORT.width, VIEWPORT.height));
    map_page::assert_alike(&seen, &desk.path("same.png"));
    seen
}

#[test]
fn the_map_follows_the_hand_and_shows_what_the_command_line_draws() {
    let Some(_permit) = browser::permit() else { return };
    let desk = Desk::new();
    let middle = [320.0, 200.0];
    let nowhere = Nowhere::new(&desk);
    let (mut titan, address) = start(nowhere.command(&desk, titan()).args(["explore", "--no-open", "--stay", "0s"]));
    let mut browser = Browser::start(nowhere.command(&desk, Path::new("/bin/sh")), VIEWPORT);
    browser.open(&address);
    let whole = assert_same_as_command(&desk, &mut browser);
    browser.wait_for("location.hash.includes('width=4')");

    browser.drag(middle, [220.0, 170.0]);
    browser.wait_for(IS_DRAWN);
    browser.scroll([260.0, 160.0], -700.0);
    let near = assert_same_as_command(&desk, &mut browser);
    assert_ne!(near, whole);
    browser.wait_for("!location.hash.includes('width=4')");
    for key in ["ArrowLeft", "ArrowDown", "+", "p"] {
        browser.press(key);
    }
    browser.run("document.querySelector('[name=samples][value=\"4\"]').click()");
    assert_same_as_command(&desk, &mut browser);

    browser.run("document.querySelector('[name=samples][value=\"1\"]').click()");
    browser.run("history.go(1 - history.length + 1)");
    browser.wait_for("location.hash.includes('width=4')");
    assert_eq!(assert_same_as_command(&desk, &mut browser), whole, "back where it was");

    // A place far deeper than 64-bit numbers go.
    browser.click("[data-panel=places]");
    browser.wait_for("document.querySelectorAll('#place-list button').length > 5");
    browser.run(
        "[...document.querySelectorAll('#place-list button')].find(it => it.textContent.startsWith('amulet')).click()",
    );
    browser.wait_for("document.getElementById('depth').textContent.startsWith('1e-30')");
    assert_same_as_command(&desk, &mut browser);
    assert_eq!(browser.complaints(), [""; 0]);

    browser.open("about:blank");
    wait_until(PATIENCE, "titan ends after its page", || titan.has_ended());
    titan.wait().expect(0).says("the page was closed");
}

/// Script that defers the page's short timers until `releaseTimers()`, and counts the views that the page has read to their end.
const HOLD_TIMERS: &str = "{
    const [realTimeout, realFetch, held] = [setTimeout, fetch, []];
    window.setTimeout = (callback, ms, ...rest) => (ms <= 100 ? -held.push(callback) : realTimeout(callback, ms, ...rest));
    window.releaseTimers = () => {
        window.setTimeout = realTimeout;
        held.forEach((callback) => callback());
    };
    window.viewsRead = 0;
    window.fetch = async (path, options) => {
        const response = await realFetch(path, options);
        if (path !== 'view') return response;
        const reader = response.body.getReader();
        const read = () => reader.read().then((part) => ((viewsRead += part.done), part));
        return { ok: response.ok, body: { getReader: () => ({ read }) } };
    };
}";

#[test]
fn a_late_response_neither_completes_nor_changes_a_newer_view() {
    let Some(_permit) = browser::permit() else { return };
    let desk = Desk::new();
    let nowhere = Nowhere::new(&desk);
    let (mut titan, address) = start(nowhere.command(&desk, titan()).args(["explore", "--no-open"]));
    let mut browser = Browser::start(nowhere.command(&desk, Path::new("/bin/sh")), VIEWPORT);
    browser.open(&address);
    browser.wait_for(IS_DRAWN);
    browser.wait_for("location.hash.includes('width=4')");

    // The first change is requested at once. The others wait for a timer, because requests are rate-limited.
    browser.run(HOLD_TIMERS);
    browser.run(
        "const now = performance.now();
         performance.now = () => now;
         auto.click();
         iterations.value = 77;
         iterations.dispatchEvent(new Event('change'));
         document.querySelector('[name=samples][value=\"4\"]').click();
         delete performance.now;",
    );
    browser.wait_for("viewsRead === 1");
    browser.run("new Promise((resolve) => requestAnimationFrame(() => requestAnimationFrame(resolve)))");
    assert_eq!(browser.run(IS_DRAWN), false, "the newest view was not requested yet");

    browser.run("releaseTimers()");
    assert_same_as_command(&desk, &mut browser);
    browser.wait_for("/--iterations.77 .*--samples.4/.test(command.textContent)");
    assert_eq!(browser.complaints(), [""; 0]);
    titan.signal(Signal::TERM);
    titan.wait().expect(143);
}

#[test]
fn the_page_opens_files_takes_coordinates_and_finds_minibrots() {
    let Some(_permit) = browser::permit() else { return };
    let desk = Desk::new();
    desk.run("run mandelbrot --view titan --size 16x16 -q -o start.png").expect(0);
    let palette = "<b>&% a.ugr";
    let gradients = "a {\ngradient:\nindex=0 color=0\n}\nb {\ngradient:\nindex=0 color=255 index=200 color=65280\n}\n";
    std::fs::write(desk.path(palette), gradients).unwrap();
    let nowhere = Nowhere::new(&desk);
    let arguments = ["explore", "--no-open", "--location", "start.png", "--palette", palette, "--gradient", "b"];
    let (mut titan, address) = start(nowhere.command(&desk, titan()).args(arguments));
    let mut browser = Browser::start(nowhere.command(&desk, Path::new("/bin/sh")), VIEWPORT);
    browser.open(&address);
    let first = assert_same_as_command(&desk, &mut browser);
    assert!(first.pixels().all(|pixel| pixel.0[2] == 0), "the gradient has no blue");
    browser.wait_for("location.hash.startsWith('#re=-0.746&im=0.102&width=0.004')");
    assert_eq!(browser.run("document.querySelector('#palettes label:last-child').textContent"), palette);

    // An edited address needs more iterations, and Back leaves it again.
    browser.run("location.hash = 're=-0.743643887037&im=0.131825904205&width=1e-10'");
    browser.wait_for("location.hash.includes('palette=')");
    let edited = assert_same_as_command(&desk, &mut browser);
    assert!(edited.pixels().filter(|pixel| pixel.0 == [0; 3]).count() < edited.pixels().len() / 10);
    browser.run("history.back()");
    browser.wait_for("location.hash.includes('width=0.004')");

    browser.click("[data-panel=places]");
    browser.run("[center.value, width.value] = ['-1.77 0.002', '0.1']");
    browser.click("#coordinates [type=submit]");
    browser.wait_for("location.hash.startsWith('#re=-1.77&im=0.002&width=0.1&')");
    browser.click("[data-panel=look]");
    browser.click("[value=relief]");
    browser.press("m");
    browser.wait_for("location.hash.startsWith('#re=-1.7548776662') && location.hash.includes('relief')");
    browser.press("ArrowLeft");
    browser.wait_for("location.hash.startsWith('#re=-1.77') && location.hash.includes('relief')");

    browser.click("[data-panel=keep]");
    browser.click("[value=film]");
    browser.wait_for("/^titan run zoom .*--palette ultra/.test(command.textContent) && !shaded.hidden");
    browser.press("p");
    browser.wait_for("!command.textContent.includes('--palette ultra') && shaded.hidden");
    assert_eq!(browser.complaints(), [""; 0]);
    titan.signal(Signal::TERM);
    titan.wait().expect(143);
}

#[test]
fn a_file_that_cannot_be_rendered_is_a_bad_request() {
    let desk = Desk::new();
    let (mut titan, address) = start(&mut desk.titan("explore --no-open --local=1"));
    let site = Site::of(&address);
    let view = site.view(&json!({ "palette": "relief" }));
    let (_, view) = view.split_once("\r\n\r\n").unwrap();
    for file in [r#""size":[32,18],"seconds":1"#, r#""size":[2000000,1]"#] {
        site.ask(&site.post("save", &format!(r#"{{"view":{view},{file}}}"#))).expect(400);
    }
    titan.signal(Signal::TERM);
    titan.wait().expect(143);
    desk.run("explore --location nothing.kfr").expect(2).says("cannot read nothing.kfr");
}

/// Where a map is: its port, and the path that has the secret.
struct Site(String, String);

impl Site {
    fn of(address: &str) -> Self {
        let parts: Vec<&str> = address.split([':', '/']).collect();
        Self(format!("127.0.0.1:{}", parts[4]), format!("/{}/", parts[5]))
    }

    fn connect(&self) -> TcpStream {
        TcpStream::connect(&self.0).expect("the port is open")
    }

    /// Sends a request, and returns the answer with its status as the exit code.
    fn ask(&self, request: &str) -> Outcome {
        let mut stream = self.connect();
        let mut stdout = Vec::new();
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        stream.read_to_end(&mut stdout).unwrap();
        let code = String::from_utf8_lossy(&stdout).split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or(0);
        Outcome { code, signal: None, stdout, stderr: String::new() }
    }

    /// Makes a request for a small view, with some of its fields changed.
    fn view(&self, changes: &Value) -> String {
        let mut view = json!({
            "page": 1, "sheet": { "center": "-0.5,0", "width": "3", "columns": 64 }, "at": [8160, 8160], "size": [64, 64],
            "center": "-0.5,0", "iterations": 100, "is_auto": false, "from_count": null, "palette": "ultra", "samples": 1,
        });
        view.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        self.post("view", &view.to_string())
    }

    fn post(&self, path: &str, body: &str) -> String {
        let root = &self.1;
        let head = format!("POST {root}{path} HTTP/1.1\r\nHost: localhost:1\r\nOrigin: http://localhost:1\r\n");
        format!("{head}Content-Length: {}\r\n\r\n{body}", body.len())
    }
}

#[test]
fn strangers_get_nothing_and_keep_nobody_out() {
    let desk = Desk::new();
    let (mut titan, address) = start(&mut desk.titan("explore --no-open --local=1"));
    let site = Site::of(&address);
    let get = |path: &str, more: &str| site.ask(&format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1:1\r\n{more}\r\n"));
    get(&site.1, "").expect(200);
    for (path, more, code) in [
        ("/", "", 403),
        ("/00000000000000000000000000000000/", "", 403),
        ("/once/00000000000000000000000000000000", "", 403),
        (&format!("{}../../etc/passwd", site.1), "", 404),
        (&site.1, "Origin: http://elsewhere.example\r\n", 403),
        (&site.1, "Host: elsewhere.example\r\n", 400),
    ] {
        get(path, more).expect(code);
    }
    // A name of somebody else's that leads here, and a page of somebody else's.
    site.ask(&format!("GET {} HTTP/1.1\r\nHost: elsewhere.example\r\n\r\n", site.1)).expect(421);
    site.ask(&site.view(&json!({})).replace("Origin: http://localhost:1\r\n", "")).expect(403);
    for absurd in [
        json!({ "sheet": { "center": "0,0", "width": "1e-999999", "columns": 64 } }),
        json!({ "size": [4_000_000_000_u32, 1] }),
        json!({ "iterations": 4_000_000_000_u32 }),
        json!({ "samples": 99 }),
        json!({ "palette": "../x" }),
    ] {
        site.ask(&site.view(&absurd)).expect(400);
    }

    // Connections that say nothing, or never end, make room for those that ask.
    let silent: Vec<TcpStream> = (0..1_000).map(|_| site.connect()).collect();
    let drawn = site.ask(&site.view(&json!({}))).expect(200);
    assert!(drawn.text().contains("\"done\":true"), "{} bytes", drawn.stdout.len());
    drop(silent);

    titan.signal(Signal::INT);
    titan.wait().expect(130);
    desk.wait_until_tidy();
}

#[test]
fn what_nobody_looks_at_any_more_isnt_drawn() {
    let desk = Desk::new();
    let (mut titan, address) = start(&mut desk.titan("explore --no-open --local=1 -j1"));
    let site = Site::of(&address);
    let place = json!({ "center": "-1.7497,0.00001", "width": "1e-2000", "columns": 64 });
    // An orbit that takes minutes.
    let slow = json!({ "sheet": place, "center": place["center"], "iterations": 8_000_000 });
    let mut left = site.connect();
    left.write_all(site.view(&slow).as_bytes()).unwrap();
    left.read_exact(&mut [0; 12]).unwrap();
    drop(left);
    // The only slot is free again.
    site.ask(&site.view(&json!({ "page": 2 }))).expect(200);
    titan.signal(Signal::TERM);
    titan.wait().expect(143);
    desk.wait_until_tidy();
}
