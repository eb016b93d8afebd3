//! Tests for `titan report --serve`, and for the task table of a report file. Most drive a real browser in an isolated
//! network namespace.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use titan_tests::browser::{self, Browser, LoopbackNamespace, Viewport};
use titan_tests::explore_page::spawn_explorer;
use titan_tests::live_server::LiveServer;
use titan_tests::program::titan_path;
use titan_tests::test_env::batches::{count_tasks_in_state, latest_batch_dir, spawn_titan};
use titan_tests::test_env::shell_hosts::{wait_for_status, write_shell_cluster};
use titan_tests::test_env::{TestEnv, TestProcess, WAIT_TIMEOUT, parse_report_data};
use titan_tests::testbed::{Signal, wait_until};

const VIEWPORT: Viewport = Viewport { width: 1100, height: 1400 };

/// Evaluates to the ids in the visible rows of the task table.
const LISTED_IDS: &str = "[...document.querySelectorAll('#task-list tbody tr:not([hidden])')].map(row => row.cells[0].textContent).join(' ')";

/// A browser that shows the live page of the latest batch.
struct LivePage {
    browser: Browser,
    server: TestProcess,
    _namespace: LoopbackNamespace,
}

impl LivePage {
    fn open(env: &TestEnv) -> Self {
        let namespace = LoopbackNamespace::new(env);
        let (server, url) =
            spawn_explorer(namespace.command(env, titan_path()).args(["report", "--serve", "--no-open"]));
        let mut browser = Browser::launch(namespace.command(env, Path::new("/bin/sh")), VIEWPORT);
        browser.navigate(&url);
        // The server renders the content, so it is visible before the scripts have attached their listeners.
        browser.wait_for_condition("document.readyState === 'complete' && location.protocol === 'http:'");
        Self { browser, server, _namespace: namespace }
    }

    #[track_caller]
    fn wait_for_text(&mut self, element_id: &str, text: &str) {
        self.browser
            .wait_for_condition(&format!("document.getElementById('{element_id}')?.textContent.includes({text:?})"));
    }
}

/// Enters a value into a control of the task table, and waits until the table lists `expected_ids`.
#[track_caller]
fn filter_tasks(browser: &mut Browser, control_id: &str, value: &str, expected_ids: &str) {
    browser.evaluate(&format!(
        "Object.assign(document.getElementById('{control_id}'), {{ value: {value:?} }}).dispatchEvent(new Event('input'))"
    ));
    browser.wait_for_condition(&format!("{LISTED_IDS} === {expected_ids:?}"));
}

#[test]
fn page_follows_local_and_detached_batch() {
    let Some(_permit) = browser::acquire_permit() else { return };
    for options in ["", "--detach"] {
        let env = TestEnv::new();
        write_shell_cluster(&env, &["alpha"], /* slots */ 2);
        let block = env.blocking_script();
        let script = env.write("task.sh", format!("echo \"got $1\"; case $1 in \\<*) exit 3;; block) {block};; esac"));
        let values = "ok '<img src=x>' block $(seq 4 150)";
        let map =
            spawn_titan(&env, &format!("$titan map --cluster c.toml {options} sh {} ::: {values}", script.display()));
        wait_for_status(&env, "the batch runs", |status| status["tasks"]["failed"] == 1);

        let mut page = LivePage::open(&env);
        page.wait_for_text("status", "148 of 150 tasks COMPLETED, 1 FAILED");
        page.wait_for_text("progress", "1 running, 2 slots");
        page.wait_for_text("task-list", "1 to 100 of 150 tasks");
        page.browser.evaluate("document.querySelector('[data-offset=\"100\"]').click()");
        page.wait_for_text("task-list", "101 to 150 of 150 tasks");
        filter_tasks(&mut page.browser, "task-text", "<IMG", "2");
        page.browser.evaluate("document.querySelector('#task-list tbody button').click()");
        page.wait_for_text("task-details", "task.sh '<img src=x>'");
        page.wait_for_text("task-details", "got <img src=x>");
        assert_eq!(page.browser.evaluate("document.querySelectorAll('img:not(#image)').length"), 0);
        page.browser.click("#close");

        filter_tasks(&mut page.browser, "task-text", "block", "3");
        page.wait_for_text("task-list", "RUNNING");
        env.unblock_tasks();
        page.wait_for_text("status", "FAILED: 149 of 150 tasks COMPLETED");
        page.wait_for_text("task-list", "COMPLETED");
        map.wait();
        if !options.is_empty() {
            // The page outlives the batch's copy on the hosts.
            env.run_titan("attach").assert_exit_code(1);
        }
        filter_tasks(&mut page.browser, "task-text", "ok", "1");
        page.browser.evaluate("document.querySelector('#task-list tbody button').click()");
        page.wait_for_text("task-details", "got ok");
        assert_eq!(page.browser.console_errors(), [""; 0]);

        page.server.send_signal(Signal::INT);
        page.wait_for_text("problem", "This page is out of date");
    }
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn image_of_render_fills_in() {
    let Some(_permit) = browser::acquire_permit() else { return };
    let env = TestEnv::new();
    let render =
        env.spawn_titan_with_faults(&env.blocking_fault("1"), "run mandelbrot -v --size 64x48 --tiles 1x2 -o a.png");
    wait_until(WAIT_TIMEOUT, "the first tile is journaled", || count_tasks_in_state(&env, "COMPLETED") == 1);
    let mut page = LivePage::open(&env);
    // The page also updates while the batch's state stays the same.
    page.browser.wait_for_condition("!document.images[0].hidden");
    env.run_titan("pause mandelbrot").assert_exit_code(0);
    page.wait_for_text("progress", "paused");
    env.run_titan("unpause mandelbrot").assert_exit_code(0);
    let mut read_image = |url_suffix: &str| {
        page.browser.wait_for_condition(&format!(
            "(image => image?.src.endsWith('{url_suffix}') && image.complete && !image.hidden)(document.images[0])"
        ));
        page.browser.evaluate(
            "document.getElementById('copy')?.remove();
             document.body.appendChild(Object.assign(document.createElement('canvas'), { id: 'copy', width: 64, height: 48 }))
               .getContext('2d').drawImage(document.images[0], 0, 0)",
        );
        page.browser.read_canvas("#copy")
    };
    let partial_image = read_image("?1");
    env.unblock_tasks();
    render.wait().assert_exit_code(0);
    let output = image::open(env.path("a.png")).unwrap().into_rgb8();
    assert!(read_image("?finished") == output);
    for (x, y, pixel) in partial_image.enumerate_pixels() {
        assert_eq!(pixel.0, if y < 24 { output.get_pixel(x, y).0 } else { [128; 3] }, "pixel {x}, {y}");
    }
}

#[test]
#[ignore = "slow; .ci/full runs it"]
fn report_file_has_searchable_task_table() {
    let Some(_permit) = browser::acquire_permit() else { return };
    let env = TestEnv::new();
    env.run_titan("map --report report.html test {} != pear ::: apple pear plum").assert_exit_code(1);
    let namespace = LoopbackNamespace::new(&env);
    let mut browser = Browser::launch(namespace.command(&env, Path::new("/bin/sh")), VIEWPORT);
    browser.navigate(&format!("file://{}", env.path("report.html").display()));
    browser.wait_for_condition("document.readyState === 'complete' && location.protocol === 'file:'");
    assert_eq!(browser.evaluate(LISTED_IDS), json!("2 1 3"), "failed tasks come first");
    filter_tasks(&mut browser, "task-state", "COMPLETED", "1 3");
    filter_tasks(&mut browser, "task-text", "PLUM", "3");
    assert_eq!(browser.console_errors(), [""; 0]);
}

#[test]
fn server_requires_token_and_only_reads() {
    let env = TestEnv::new();
    env.run_titan("map echo ::: secret").assert_exit_code(0);
    let server = LiveServer::start(&env);
    let (address, root) = (server.address.as_str(), &server.root);
    assert!(server.get("content?task=1").contains("secret"));
    for (request_line, host) in [
        ("GET /content?task=1".to_owned(), address),
        ("HEAD /".to_owned(), address),
        (format!("GET {root}content?task=1"), "example.invalid"),
        (format!("POST {root}content?task=1"), address),
        (format!("GET {root}../journal"), address),
    ] {
        let (head, body) = server.request(&request_line, host, b"");
        assert!(head.starts_with("HTTP/1.1 4") && !body.contains("secret"), "{request_line}: {head}{body}");
    }
}

#[test]
fn server_accepts_head_missing_slash_and_foreign_cookies() {
    let env = TestEnv::new();
    env.run_titan("map echo ::: a").assert_exit_code(0);
    let server = LiveServer::start(&env);
    let root = &server.root;
    let request = |method, path: &str, cookie: &[u8]| server.request(&format!("{method} {path}"), "localhost", cookie);
    for (route, status) in [("", "200"), ("live.js", "200"), ("absent", "404")] {
        let path = format!("{root}{route}");
        let (head, _) = request("GET", &path, b"");
        assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{head}");
        assert_eq!(request("HEAD", &path, b""), (head, String::new()));
    }
    let (head, _) = request("GET", root.trim_end_matches('/'), b"");
    assert!(head.starts_with("HTTP/1.1 303") && head.contains(&format!("Location: {root}\r\n")), "{head}");
    for cookie in [b"caf\xe9".to_vec(), vec![b'x'; 180 * 4096]] {
        assert_eq!(request("GET", root, &cookie).1, server.get(""));
    }
}

#[test]
fn counts_and_image_agree_although_published_progress_lags() {
    let env = TestEnv::new();
    let faults = format!("panic:0,{}", env.blocking_fault("3"));
    let mut render = env.spawn_titan_with_faults(&faults, "run mandelbrot -v --size 64x48 --tiles 2x2 --retries 0");
    let progress_path = latest_batch_dir(&env).join("live.json");
    wait_until(WAIT_TIMEOUT, "the manager publishes its progress", || progress_path.exists());
    wait_for_status(&env, "three tiles finish", |status| {
        status["tasks"]["failed"] == 1 && status["tasks"]["completed"] == 2
    });
    wait_until(WAIT_TIMEOUT, "they are journaled", || {
        ["FAILED", "COMPLETED"].map(|state| count_tasks_in_state(&env, state)) == [1, 2]
    });
    render.send_signal(Signal::STOP);
    let progress = fs::read_to_string(&progress_path).unwrap();
    let earlier_progress =
        progress.replace(r#""completed":2"#, r#""completed":0"#).replace(r#""failed":1"#, r#""failed":0"#);
    assert_ne!(earlier_progress, progress);
    fs::write(progress_path, earlier_progress).unwrap();

    let server = LiveServer::start(&env);
    let content = server.get_json("content?state=COMPLETED");
    render.send_signal(Signal::CONT);
    for (id, text) in [
        ("status", "2 of 4 tasks COMPLETED, 1 FAILED"),
        ("finding", "1 task FAILED"),
        ("progress", r#"max="4" value="3""#),
        ("progress", ">2</td>"),
        ("task-list", "2 tasks"),
    ] {
        assert!(content["fragments"][id].as_str().unwrap().contains(text), "{id}: {}", content["fragments"][id]);
    }
    assert_eq!(content["image"], "image?2");

    // A search renders only the tasks, unless the rest of the page would then be older than they are.
    let search = format!("content?version={}&text=4", content["version"]);
    assert_eq!(server.get_json(&search)["fragments"]["status"], Value::Null);
    env.unblock_tasks();
    render.wait().assert_exit_code(1);
    wait_until(WAIT_TIMEOUT, "the server sees the end", || server.get_json("status")["state"] == "FAILED");
    assert!(server.get_json(&search)["fragments"]["status"].as_str().unwrap().contains("3 of 4 tasks COMPLETED"));
}

#[test]
fn timeline_marks_resume_but_not_start_of_detached_batch() {
    let env = TestEnv::new();
    write_shell_cluster(&env, &["alpha"], /* slots */ 1);
    let manager_changes = || parse_report_data(&LiveServer::start(&env).get(""))["manager_changes"].clone();
    env.run_titan("map --cluster c.toml --detach false ::: a").assert_exit_code(0);
    wait_for_status(&env, "the task fails", |status| status["tasks"]["failed"] == 1);
    assert_eq!(manager_changes(), json!([]));
    env.run_titan("attach").assert_exit_code(1);
    env.run_titan("resume --retry-failed").assert_exit_code(1);
    assert_eq!(manager_changes()[0][1], "resumed");
}

#[test]
fn task_details_show_output_as_terminal_would() {
    let env = TestEnv::new();
    env.write("task.sh", r"printf 'step 1\rstep 2\n\033[32mdone\033[0m\n'");
    env.run_titan("map sh task.sh ::: a").assert_exit_code(0);
    let details = &LiveServer::start(&env).get_json("content?task=1")["fragments"]["task-details"];
    assert!(details.as_str().unwrap().contains(">step 2\ndone</pre>"), "{details}");
}

#[test]
fn graph_of_jobs_follows_the_batch() {
    /// Evaluates to the name and state of each job in the graph, from left to right.
    const DRAWN_JOBS: &str = "[...document.querySelectorAll('.graph .job')]
        .sort((a, b) => a.getBoundingClientRect().right - b.getBoundingClientRect().left)
        .map(job => job.querySelector('.name').textContent + ' ' + job.classList[1]).join(', ')";
    let Some(_permit) = browser::acquire_permit() else { return };
    let env = TestEnv::new();
    let script = env.write("block.sh", env.blocking_script());
    let job = |name: &str, after: &str, shell: &str| {
        format!("[[job]]\nname = '{name}'\nafter = [{after}]\nreuse = true\nshell = '{shell}'\n")
    };
    let blocks = format!("sh {}", script.display());
    env.write(
        "b.toml",
        job("last", "'first', 'slow'", "false") + &job("slow", "'first'", &blocks) + &job("first", "", "true"),
    );
    env.run_titan("batch --only first b.toml").assert_exit_code(0);
    let batch = spawn_titan(&env, "$titan batch --reuse b.toml");
    wait_for_status(&env, "the batch runs", |status| status["tasks"]["running"] == 1);

    let mut page = LivePage::open(&env);
    page.browser.wait_for_condition(&format!("{DRAWN_JOBS} === 'first reused, slow running, last waiting'"));
    page.wait_for_text("pipeline", "last: 0/1 done, 1 waiting for slow");
    env.unblock_tasks();
    page.browser.wait_for_condition(&format!("{DRAWN_JOBS} === 'first reused, slow done, last failed'"));
    assert_eq!(page.browser.console_errors(), [""; 0]);
    batch.wait().assert_exit_code(1);
}
