//! Helpers for testing the web page of `titan explore`, an interactive viewer of the Mandelbrot set.

use std::path::Path;
use std::process::Command;

use image::{Rgb, RgbImage};

use crate::browser::Browser;
use crate::test_env::{TestProcess, WAIT_TIMEOUT};
use crate::testbed::wait_until;

/// JavaScript expression that is true once the current view is fully rendered.
pub const IS_RENDERED_SCRIPT: &str = "document.getElementById('map')?.ariaBusy === 'false'";

/// Largest difference in a color channel that is considered imperceptible.
const CHANNEL_TOLERANCE: u8 = 4;

/// Spawns a `titan explore` command. Returns the process and the URL of its page.
#[track_caller]
pub fn spawn_explorer(command: &mut Command) -> (TestProcess, String) {
    let mut explorer = TestProcess::spawn(command);
    let read_url = |explorer: &TestProcess| String::from_utf8(explorer.stdout()).expect("the URL is valid UTF-8");
    wait_until(WAIT_TIMEOUT, "titan prints the URL", || read_url(&explorer).ends_with('\n') || explorer.has_exited());
    let url = read_url(&explorer).trim().to_owned();
    assert!(!url.is_empty(), "{}", explorer.stderr());
    (explorer, url)
}

/// Waits until the view is fully rendered. Returns the canvas pixels and the `titan run` command that the page offers
/// for this view.
#[track_caller]
pub fn capture_view(browser: &mut Browser) -> (RgbImage, String) {
    browser.wait_for_condition(IS_RENDERED_SCRIPT);
    // Clear the previous command, then open the Save panel, which shows the command for the current view.
    browser.evaluate("document.getElementById('command').textContent = ''");
    browser.evaluate("document.querySelector('[data-panel=keep]').click()");
    browser.wait_for_condition("document.getElementById('command').textContent.startsWith('titan run ')");
    let command = browser.evaluate("document.getElementById('command').textContent");
    browser.press_key("Escape");
    (browser.read_canvas("#map"), command.as_str().expect("the command is a string").to_owned())
}

/// Asserts that the image at `path` matches `screenshot`.
///
/// Fewer than 1% of the pixels may differ, because the two renders round coordinates differently, which affects points
/// near the boundary of the Mandelbrot set.
#[track_caller]
pub fn assert_images_similar(screenshot: &RgbImage, path: &Path) {
    let rendered_image = image::open(path).expect("failed to read the image").into_rgb8();
    assert_eq!(screenshot.dimensions(), rendered_image.dimensions());
    let pixels_differ = |a: &Rgb<u8>, b: &Rgb<u8>| a.0.iter().zip(b.0).any(|(a, b)| a.abs_diff(b) > CHANNEL_TOLERANCE);
    let mismatch_count = screenshot.pixels().zip(rendered_image.pixels()).filter(|(a, b)| pixels_differ(a, b)).count();
    assert!(
        mismatch_count * 100 < screenshot.pixels().len(),
        "{mismatch_count} of {} pixels differ",
        screenshot.pixels().len()
    );
}
