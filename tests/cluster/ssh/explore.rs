//! Tests that `titan explore`, the browser-based Mandelbrot viewer, renders the complete view even if a host is powered
//! off midway.

use std::path::Path;

use super::start_testbed;
use titan_tests::browser::{self, Browser, Viewport};
use titan_tests::explore_page::{self, IS_RENDERED_SCRIPT, spawn_explorer};
use titan_tests::program::titan_path;
use titan_tests::test_env::{ProcessOutput, WAIT_TIMEOUT};
use titan_tests::testbed::{Signal, wait_until};

#[test]
fn host_power_loss_leaves_no_missing_tiles() {
    let Some(_browser_permit) = browser::acquire_permit() else { return };
    let Some(testbed) = start_testbed(2) else { return };
    let (mut process, url) =
        spawn_explorer(testbed.command(titan_path()).args(["explore", "--no-open", "--hosts", "2/alpha,2/beta"]));
    let mut browser = Browser::launch(testbed.command("/bin/sh"), Viewport { width: 900, height: 600 });
    browser.navigate(&url);
    // The page lists the hosts, and gives a disconnected host the class `is-away`.
    browser.wait_for_condition("document.querySelectorAll('#hosts li:not(.is-away)').length === 2");
    browser.wait_for_condition(IS_RENDERED_SCRIPT);

    // Make the render slow: select 16 samples per pixel, and turn off the automatic iteration limit.
    browser.evaluate("document.querySelector('[name=samples][value=\"16\"]').click()");
    browser.evaluate("document.getElementById('auto').click()");
    let mut max_iterations = 2_000_000;
    wait_until(WAIT_TIMEOUT, "both hosts are rendering", || {
        // The render may finish before a poll sees both hosts busy. If so, raise the iteration limit to create more
        // work.
        if browser.evaluate(IS_RENDERED_SCRIPT) == true {
            max_iterations += 100_000;
            browser.evaluate(&format!("document.getElementById('iterations').value = {max_iterations}"));
            browser.evaluate("document.getElementById('iterations').dispatchEvent(new Event('change'))");
        }
        browser.evaluate("document.querySelectorAll('#hosts li.is-busy').length === 2") == true
    });
    testbed.host("beta").power_off();
    browser.wait_for_condition("document.querySelectorAll('#hosts li.is-away').length === 1");
    let (screenshot, render_command) = explore_page::capture_view(&mut browser);
    assert_eq!(browser.console_errors(), [""; 0]);

    // The page offers a `titan run` command for its current view. Run that command locally, without the program name
    // and the trailing `--hosts` option, and compare the result with the screenshot.
    let image_path = testbed.client().work_dir().join("same.png");
    let args = render_command.split(' ').skip(1).take_while(|arg| *arg != "--hosts");
    let local_output: ProcessOutput = testbed
        .command(titan_path())
        .args(args)
        .args(["--local", "-q", "-o"])
        .arg(&image_path)
        .output()
        .unwrap()
        .into();
    local_output.assert_exit_code(0);
    explore_page::assert_images_similar(&screenshot, Path::new(&image_path));
    process.send_signal(Signal::INT);
    process.wait().assert_exit_code(130);
}
