//! Tests for `titan explore`, an interactive viewer of the Mandelbrot set. Some drive its web page with a real browser
//! in an isolated network namespace. The others send raw HTTP requests, including invalid and unauthorized ones.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;

use image::RgbImage;
use serde_json::{Value, json};
use titan_tests::browser::{self, Browser, LoopbackNamespace, Viewport};
use titan_tests::explore_page::{self, IS_RENDERED_SCRIPT, spawn_explorer};
use titan_tests::program::titan_path;
use titan_tests::test_env::{ProcessOutput, TestEnv, WAIT_TIMEOUT};
use titan_tests::testbed::{Signal, wait_until};

/// Size of the browser's viewport.
const VIEWPORT: Viewport = Viewport { width: 640, height: 400 };

/// Runs the `titan` command that the page displays for the current view, and asserts that its image matches the canvas.
/// Returns a screenshot of the canvas.
#[track_caller]
fn assert_view_matches_cli_render(env: &TestEnv, browser: &mut Browser) -> RgbImage {
    let (screenshot, command) = explore_page::capture_view(browser);
    let command = command.replacen("titan", "$titan", 1);
    env.run_sh(&format!("{command} -q -o same.png")).assert_exit_code(0);
    assert_eq!(screenshot.dimensions(), (VIEWPORT.width, VIEWPORT.height));
    explore_page::assert_images_similar(&screenshot, &env.path("same.png"));
    screenshot
}

#[test]
fn view_follows_user_input_and_matches_cli_render() {
    let Some(_permit) = browser::acquire_permit() else { return };
    let env = TestEnv::new();
    let viewport_center = [320.0, 200.0];
    let namespace = LoopbackNamespace::new(&env);
    // With `--idle-timeout 0s`, titan exits as soon as the page is closed.
    let (mut titan, url) =
        spawn_explorer(namespace.command(&env, titan_path()).args(["explore", "--no-open", "--idle-timeout", "0s"]));
    let mut browser = Browser::launch(namespace.command(&env, Path::new("/bin/sh")), VIEWPORT);
    browser.navigate(&url);
    let initial_view = assert_view_matches_cli_render(&env, &mut browser);
    // The page stores the current view in the URL fragment.
    browser.wait_for_condition("location.hash.includes('width=4')");

    // Pan and zoom with the mouse.
    browser.drag(viewport_center, [220.0, 170.0]);
    browser.wait_for_condition(IS_RENDERED_SCRIPT);
    browser.scroll([260.0, 160.0], -700.0);
    let zoomed_view = assert_view_matches_cli_render(&env, &mut browser);
    assert_ne!(zoomed_view, initial_view);
    browser.wait_for_condition("!location.hash.includes('width=4')");
    // Pan, zoom and switch to the next palette (`p`) with the keyboard. Then use four samples per pixel.
    for key in ["ArrowLeft", "ArrowDown", "+", "p"] {
        browser.press_key(key);
    }
    browser.evaluate("document.querySelector('[name=samples][value=\"4\"]').click()");
    assert_view_matches_cli_render(&env, &mut browser);

    // Restore the number of samples, and go back to the first history entry after the browser's blank start page.
    browser.evaluate("document.querySelector('[name=samples][value=\"1\"]').click()");
    browser.evaluate("history.go(1 - history.length + 1)");
    browser.wait_for_condition("location.hash.includes('width=4')");
    assert_eq!(
        assert_view_matches_cli_render(&env, &mut browser),
        initial_view,
        "going back should restore the initial view"
    );

    // Open a location that is far beyond the precision of `f64`.
    browser.click("[data-panel=places]");
    browser.wait_for_condition("document.querySelectorAll('#place-list button').length > 5");
    browser.evaluate(
        "[...document.querySelectorAll('#place-list button')].find(it => it.textContent.startsWith('amulet')).click()",
    );
    browser.wait_for_condition("document.getElementById('depth').textContent.startsWith('1e-30')");
    assert_view_matches_cli_render(&env, &mut browser);
    assert_eq!(browser.console_errors(), [""; 0]);

    browser.navigate("about:blank");
    wait_until(WAIT_TIMEOUT, "titan exits after the page is closed", || titan.has_exited());
    titan.wait().assert_exit_code(0).assert_stderr_contains("the page was closed");
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn color_sliders_recolor_view_starting_from_colors_of_location() {
    let Some(_permit) = browser::acquire_permit() else { return };
    let env = TestEnv::new();
    env.run_titan("run mandelbrot --view titan --size 16x16 --color-density 3 -q -o start.png").assert_exit_code(0);
    let namespace = LoopbackNamespace::new(&env);
    let args = ["explore", "--no-open", "--location", "start.png"];
    let (mut titan, url) = spawn_explorer(namespace.command(&env, titan_path()).args(args));
    let mut browser = Browser::launch(namespace.command(&env, Path::new("/bin/sh")), VIEWPORT);
    browser.navigate(&url);
    let initial_view = assert_view_matches_cli_render(&env, &mut browser);

    browser.evaluate("density.value = 1; density.dispatchEvent(new Event('input'))");
    browser.evaluate("offset.value = 0.25; offset.dispatchEvent(new Event('input'))");
    browser.wait_for_condition("location.hash.includes('density=2&offset=0.25')");
    assert_ne!(assert_view_matches_cli_render(&env, &mut browser), initial_view);
    let (_, command) = explore_page::capture_view(&mut browser);
    assert!(command.contains("--color-density 6 --color-offset 0.25"), "{command}");

    // The palette `titan` has no gradient, so its command must not have these options.
    browser.evaluate("document.querySelector('[name=palette][value=titan]').click()");
    assert_eq!(browser.evaluate("colors.disabled"), true);
    assert_view_matches_cli_render(&env, &mut browser);
    assert_eq!(browser.console_errors(), [""; 0]);
    titan.send_signal(Signal::TERM);
    titan.wait().assert_exit_code(143);
}

/// Defers the page's short timers until `releaseTimers()` is called. Also counts the fully read `view` responses in
/// `viewsRead`.
const DEFER_TIMERS_SCRIPT: &str = "{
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
#[ignore = "slow; .ci/full runs it"]
fn stale_response_does_not_affect_newer_view() {
    let Some(_permit) = browser::acquire_permit() else { return };
    let env = TestEnv::new();
    let namespace = LoopbackNamespace::new(&env);
    let (mut titan, url) = spawn_explorer(namespace.command(&env, titan_path()).args(["explore", "--no-open"]));
    let mut browser = Browser::launch(namespace.command(&env, Path::new("/bin/sh")), VIEWPORT);
    browser.navigate(&url);
    browser.wait_for_condition(IS_RENDERED_SCRIPT);
    browser.wait_for_condition("location.hash.includes('width=4')");

    // The page sends the request for the first change immediately. Later changes wait for a timer, because requests are
    // rate-limited. Freezing the clock makes the three changes below simultaneous.
    browser.evaluate(DEFER_TIMERS_SCRIPT);
    browser.evaluate(
        "const now = performance.now();
         performance.now = () => now;
         auto.click();
         iterations.value = 77;
         iterations.dispatchEvent(new Event('change'));
         document.querySelector('[name=samples][value=\"4\"]').click();
         delete performance.now;",
    );
    // The response to the first change must not mark the newest view as rendered. Wait two frames for the page to
    // process it.
    browser.wait_for_condition("viewsRead === 1");
    browser.evaluate("new Promise((resolve) => requestAnimationFrame(() => requestAnimationFrame(resolve)))");
    assert_eq!(browser.evaluate(IS_RENDERED_SCRIPT), false, "the newest view has not been requested yet");

    browser.evaluate("releaseTimers()");
    assert_view_matches_cli_render(&env, &mut browser);
    browser.wait_for_condition("/--iterations.77 .*--samples.4/.test(command.textContent)");
    assert_eq!(browser.console_errors(), [""; 0]);
    titan.send_signal(Signal::TERM);
    titan.wait().assert_exit_code(143);
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn page_opens_files_accepts_coordinates_and_finds_minibrots() {
    let Some(_permit) = browser::acquire_permit() else { return };
    let env = TestEnv::new();
    // Titan embeds the location in the image, so `--location` can open it.
    env.run_titan("run mandelbrot --view titan --size 16x16 -q -o start.png").assert_exit_code(0);
    // The palette file's name needs escaping in HTML and URLs. The file has two gradients, `a` and `b`.
    let palette_file_name = "<b>&% a.ugr";
    let ugr_contents =
        "a {\ngradient:\nindex=0 color=0\n}\nb {\ngradient:\nindex=0 color=255 index=200 color=65280\n}\n";
    std::fs::write(env.path(palette_file_name), ugr_contents).unwrap();
    let namespace = LoopbackNamespace::new(&env);
    let args = ["explore", "--no-open", "--location", "start.png", "--palette", palette_file_name, "--gradient", "b"];
    let (mut titan, url) = spawn_explorer(namespace.command(&env, titan_path()).args(args));
    let mut browser = Browser::launch(namespace.command(&env, Path::new("/bin/sh")), VIEWPORT);
    browser.navigate(&url);
    let initial_view = assert_view_matches_cli_render(&env, &mut browser);
    assert!(initial_view.pixels().all(|pixel| pixel.0[2] == 0), "the gradient has no blue");
    browser.wait_for_condition("location.hash.startsWith('#re=-0.746&im=0.102&width=0.004')");
    assert_eq!(browser.evaluate("document.querySelector('#palettes label:last-child').textContent"), palette_file_name);

    // Editing the URL to a deep zoom must raise the iteration limit, or the view would be mostly black. The Back button
    // then restores the previous view.
    browser.evaluate("location.hash = 're=-0.743643887037&im=0.131825904205&width=1e-10'");
    browser.wait_for_condition("location.hash.includes('palette=')");
    let edited_view = assert_view_matches_cli_render(&env, &mut browser);
    assert!(edited_view.pixels().filter(|pixel| pixel.0 == [0; 3]).count() < edited_view.pixels().len() / 10);
    browser.evaluate("history.back()");
    browser.wait_for_condition("location.hash.includes('width=0.004')");

    // Enter coordinates near a minibrot (a small copy of the Mandelbrot set) in the Locations panel.
    browser.click("[data-panel=places]");
    browser.evaluate("[center.value, width.value] = ['-1.77 0.002', '0.1']");
    browser.click("#coordinates [type=submit]");
    browser.wait_for_condition("location.hash.startsWith('#re=-1.77&im=0.002&width=0.1&')");
    // Select the `relief` palette in the Appearance panel, and press `m` to zoom to the minibrot.
    browser.click("[data-panel=look]");
    browser.click("[value=relief]");
    browser.press_key("m");
    browser.wait_for_condition("location.hash.startsWith('#re=-1.7548776662') && location.hash.includes('relief')");
    browser.press_key("ArrowLeft");
    browser.wait_for_condition("location.hash.startsWith('#re=-1.77') && location.hash.includes('relief')");

    // Select a video in the Save panel. Videos do not support shaded palettes such as `relief`, so the command uses the
    // palette `ultra`, and the page shows a notice (the element `shaded`). Pressing `p` selects a supported palette.
    browser.click("[data-panel=keep]");
    browser.click("[value=film]");
    browser.wait_for_condition("/^titan run zoom .*--palette ultra/.test(command.textContent) && !shaded.hidden");
    browser.press_key("p");
    browser.wait_for_condition("!command.textContent.includes('--palette ultra') && shaded.hidden");
    assert_eq!(browser.console_errors(), [""; 0]);
    titan.send_signal(Signal::TERM);
    titan.wait().assert_exit_code(143);
}

#[test]
fn invalid_save_request_and_missing_location_are_rejected() {
    let env = TestEnv::new();
    let (mut titan, url) = spawn_explorer(&mut env.titan_command("explore --no-open --local=1"));
    let client = ExplorerClient::from_url(&url);
    let view_request = client.view_request(&json!({ "palette": "relief" }));
    let (_, view_json) = view_request.split_once("\r\n\r\n").unwrap();
    // A video cannot use the shaded palette `relief`, and the second size is too large for an image.
    for save_params in [r#""size":[32,18],"seconds":1"#, r#""size":[2000000,1]"#] {
        client
            .send(&client.post_request("save", &format!(r#"{{"view":{view_json},{save_params}}}"#)))
            .assert_exit_code(400);
    }
    titan.send_signal(Signal::TERM);
    titan.wait().assert_exit_code(143);
    env.run_titan("explore --location nothing.kfr")
        .assert_exit_code(2)
        .assert_stderr_contains("cannot read nothing.kfr");
}

/// A minimal HTTP client for a running `titan explore`.
struct ExplorerClient {
    socket_address: String,
    /// The URL path that contains the secret token, with a trailing slash.
    base_path: String,
}

impl ExplorerClient {
    fn from_url(url: &str) -> Self {
        // The URL has the form `http://HOST:PORT/TOKEN/`.
        let url_parts: Vec<&str> = url.split([':', '/']).collect();
        Self { socket_address: format!("127.0.0.1:{}", url_parts[4]), base_path: format!("/{}/", url_parts[5]) }
    }

    fn connect(&self) -> TcpStream {
        TcpStream::connect(&self.socket_address).expect("failed to connect to the explorer")
    }

    /// Sends a raw request. Returns the response as `stdout` and its HTTP status as `exit_code`, so that tests can use
    /// the assertions of [`ProcessOutput`].
    fn send(&self, request: &str) -> ProcessOutput {
        let mut stream = self.connect();
        let mut stdout = Vec::new();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        stream.read_to_end(&mut stdout).unwrap();
        let exit_code =
            String::from_utf8_lossy(&stdout).split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or(0);
        ProcessOutput { exit_code, signal: None, stdout, stderr: String::new() }
    }

    /// Builds a request for a small view. The fields in `overrides` replace the defaults.
    ///
    /// `page` identifies the browser tab. `sheet` describes a large virtual image, and `at` and `size` select the
    /// view's rectangle within that image.
    fn view_request(&self, overrides: &Value) -> String {
        let mut view = json!({
            "page": 1, "sheet": { "center": "-0.5,0", "width": "3", "columns": 64 }, "at": [8160, 8160], "size": [64, 64],
            "center": "-0.5,0", "iterations": 100, "is_auto": false, "from_count": null, "palette": "ultra", "samples": 1,
        });
        view.as_object_mut().unwrap().extend(overrides.as_object().unwrap().clone());
        self.post_request("view", &view.to_string())
    }

    fn post_request(&self, path: &str, body: &str) -> String {
        let base_path = &self.base_path;
        let headers = format!("POST {base_path}{path} HTTP/1.1\r\nHost: localhost:1\r\nOrigin: http://localhost:1\r\n");
        format!("{headers}Content-Length: {}\r\n\r\n{body}", body.len())
    }
}

#[test]
fn untrusted_clients_are_rejected_and_cannot_block_server() {
    let env = TestEnv::new();
    let (mut titan, url) = spawn_explorer(&mut env.titan_command("explore --no-open --local=1"));
    let client = ExplorerClient::from_url(&url);
    let get = |path: &str, extra_headers: &str| {
        client.send(&format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1:1\r\n{extra_headers}\r\n"))
    };
    get(&client.base_path, "").assert_exit_code(200);
    // The cases are a missing token, a wrong token, a wrong one-time token, a path traversal, a foreign origin, and a
    // second `Host` header.
    for (path, extra_headers, expected_status) in [
        ("/", "", 403),
        ("/00000000000000000000000000000000/", "", 403),
        ("/once/00000000000000000000000000000000", "", 403),
        (&format!("{}../../etc/passwd", client.base_path), "", 404),
        (&client.base_path, "Origin: http://elsewhere.example\r\n", 403),
        (&client.base_path, "Host: elsewhere.example\r\n", 400),
    ] {
        get(path, extra_headers).assert_exit_code(expected_status);
    }
    // The server rejects a foreign `Host` header (DNS rebinding), and a POST without an `Origin` header (cross-site
    // request forgery).
    client.send(&format!("GET {} HTTP/1.1\r\nHost: elsewhere.example\r\n\r\n", client.base_path)).assert_exit_code(421);
    client.send(&client.view_request(&json!({})).replace("Origin: http://localhost:1\r\n", "")).assert_exit_code(403);
    for invalid_fields in [
        json!({ "sheet": { "center": "0,0", "width": "1e-999999", "columns": 64 } }),
        json!({ "size": [4_000_000_000_u32, 1] }),
        json!({ "iterations": 4_000_000_000_u32 }),
        json!({ "samples": 99 }),
        json!({ "palette": "../x" }),
    ] {
        client.send(&client.view_request(&invalid_fields)).assert_exit_code(400);
    }

    // Idle connections must not lock out a client that sends a request. The server keeps 32, and closes the oldest.
    let mut idle_connections: Vec<TcpStream> = (0..100).map(|_| client.connect()).collect();
    let response = client.send(&client.view_request(&json!({}))).assert_exit_code(200);
    assert!(response.stdout_text().contains("\"done\":true"), "{} bytes", response.stdout.len());
    assert_eq!(idle_connections[0].read(&mut [0]).unwrap(), 0);
    drop(idle_connections);

    titan.send_signal(Signal::INT);
    titan.wait().assert_exit_code(130);
    env.wait_for_cleanup();
}

#[test]
fn render_is_cancelled_when_client_disconnects() {
    let env = TestEnv::new();
    let (mut titan, url) = spawn_explorer(&mut env.titan_command("explore --no-open --local=1 -j1"));
    let client = ExplorerClient::from_url(&url);
    let sheet = json!({ "center": "-1.7497,0.00001", "width": "1e-2000", "columns": 64 });
    // This view takes minutes to render, because of its depth and iteration limit.
    let slow_view = json!({ "sheet": sheet, "center": sheet["center"], "iterations": 8_000_000 });
    let mut abandoned_connection = client.connect();
    abandoned_connection.write_all(client.view_request(&slow_view).as_bytes()).unwrap();
    // Read the start of the response (`HTTP/1.1 200`) to make sure that the server has accepted the request.
    abandoned_connection.read_exact(&mut [0; 12]).unwrap();
    drop(abandoned_connection);
    // This request comes from another tab, so it does not supersede the slow view. It succeeds only if the disconnect
    // has released the single slot.
    client.send(&client.view_request(&json!({ "page": 2 }))).assert_exit_code(200);
    titan.send_signal(Signal::TERM);
    titan.wait().assert_exit_code(143);
    env.wait_for_cleanup();
}
