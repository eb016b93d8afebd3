//! The page of `titan explore`, as tests use it.

use std::path::Path;
use std::process::Command;

use image::{Rgb, RgbImage};

use crate::browser::Browser;
use crate::test_env::{PATIENCE, Running};
use crate::testbed::wait_until;

/// Script that is true when the whole map is drawn.
pub const IS_DRAWN: &str = "document.getElementById('map')?.ariaBusy === 'false'";

/// Largest difference of a channel that nobody sees.
const UNSEEN: u8 = 4;

/// Starts a command that shows a map, and returns the page's address.
#[track_caller]
pub fn start(command: &mut Command) -> (Running, String) {
    let mut running = Running::start(command);
    let address = |running: &Running| String::from_utf8(running.stdout()).expect("an address is text");
    wait_until(PATIENCE, "titan says where the page is", || address(&running).ends_with('\n') || running.has_ended());
    let address = address(&running).trim().to_owned();
    assert!(!address.is_empty(), "{}", running.stderr());
    (running, address)
}

/// Waits until the whole map is drawn. Returns what is seen, and the command that draws the same, as the page says.
#[track_caller]
pub fn seen(browser: &mut Browser) -> (RgbImage, String) {
    browser.wait_for(IS_DRAWN);
    browser.run("document.getElementById('command').textContent = ''");
    browser.run("document.querySelector('[data-panel=keep]').click()");
    browser.wait_for("document.getElementById('command').textContent.startsWith('titan run ')");
    let command = browser.run("document.getElementById('command').textContent");
    browser.press("Escape");
    (browser.canvas("#map"), command.as_str().expect("it is text").to_owned())
}

/// Asserts that a picture's file shows what was seen. Some points next to the set may differ: their places are rounded otherwise.
#[track_caller]
pub fn assert_alike(seen: &RgbImage, file: &Path) {
    let drawn = image::open(file).expect("it is a picture").into_rgb8();
    assert_eq!(seen.dimensions(), drawn.dimensions());
    let differ =
        |one: &Rgb<u8>, other: &Rgb<u8>| one.0.iter().zip(other.0).any(|(one, other)| one.abs_diff(other) > UNSEEN);
    let far = seen.pixels().zip(drawn.pixels()).filter(|(one, other)| differ(one, other)).count();
    assert!(far * 100 < seen.pixels().len(), "{far} of {} pixels differ", seen.pixels().len());
}
