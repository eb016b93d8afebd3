//! The map of `titan explore`, drawn by hosts of which one is switched off.

use std::path::Path;

use super::rig_with;
use titan_tests::browser::{self, Browser, Viewport};
use titan_tests::map_page::{self, IS_DRAWN, start};
use titan_tests::program::titan;
use titan_tests::test_env::{Outcome, PATIENCE};
use titan_tests::testbed::{Signal, wait_until};

#[test]
fn a_host_that_is_switched_off_leaves_no_gap_in_the_map() {
    let Some(_permit) = browser::permit() else { return };
    let Some(rig) = rig_with(2) else { return };
    let (mut running, address) =
        start(rig.command(titan()).args(["explore", "--no-open", "--hosts", "2/alpha,2/beta"]));
    let mut browser = Browser::start(rig.command("/bin/sh"), Viewport { width: 900, height: 600 });
    browser.open(&address);
    browser.wait_for("document.querySelectorAll('#hosts li:not(.is-away)').length === 2");
    browser.wait_for(IS_DRAWN);

    browser.run("document.querySelector('[name=samples][value=\"16\"]').click()");
    browser.run("document.getElementById('auto').click()");
    let mut limit = 2_000_000;
    wait_until(PATIENCE, "both hosts draw", || {
        // If all is drawn before anybody has looked, a higher limit makes more work.
        if browser.run(IS_DRAWN) == true {
            limit += 100_000;
            browser.run(&format!("document.getElementById('iterations').value = {limit}"));
            browser.run("document.getElementById('iterations').dispatchEvent(new Event('change'))");
        }
        browser.run("document.querySelectorAll('#hosts li.is-busy').length === 2") == true
    });
    rig.host("beta").power_off();
    browser.wait_for("document.querySelectorAll('#hosts li.is-away').length === 1");
    let (seen, command) = map_page::seen(&mut browser);
    assert_eq!(browser.complaints(), [""; 0]);

    let file = rig.laptop().work_dir().join("same.png");
    let words = command.split(' ').skip(1).take_while(|word| *word != "--hosts");
    let drawn: Outcome =
        rig.command(titan()).args(words).args(["--local", "-q", "-o"]).arg(&file).output().unwrap().into();
    drawn.expect(0);
    map_page::assert_alike(&seen, Path::new(&file));
    running.signal(Signal::INT);
    running.wait().expect(130);
}
