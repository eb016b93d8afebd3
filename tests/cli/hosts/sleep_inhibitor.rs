//! Tests which program keeps a desktop from sleeping, and that it does not outlive titan.

use std::fs;

use titan_tests::test_env::batches::{kill_titan, spawn_titan};
use titan_tests::test_env::{TestEnv, WAIT_TIMEOUT};
use titan_tests::testbed::wait_until;

#[test]
fn desktop_gets_its_own_inhibitor_which_exits_with_titan() {
    for (desktop, failing_program, expected_calls) in [
        ("ubuntu:GNOME", "", &["--inhibit suspend"][..]),
        ("KDE", "", &["kde-inhibit --power"]),
        ("XFCE", "", &["--what=idle"]),
        ("GNOME", "gnome-session-inhibit", &["--inhibit suspend", "--what=idle"]),
    ] {
        let env = TestEnv::new();
        for program in ["gnome-session-inhibit", "kde-inhibit", "systemd-inhibit"] {
            // Like `kde-inhibit`, the program does not notice the end of its input.
            let rest = if program == failing_program { "exit 1" } else { "sleep 600" };
            env.write(&format!("bin/{program}"), format!("#!/bin/sh\necho {program} \"$@\" >> calls; {rest}"));
        }
        env.run_sh("chmod +x bin/*").assert_exit_code(0);
        let map = "$titan map --lease 0 sleep ::: 600";
        let titan = spawn_titan(&env, &format!("env PATH=$PWD/bin:$PATH XDG_CURRENT_DESKTOP={desktop} {map}"));
        let calls = || fs::read_to_string(env.path("calls")).unwrap_or_default();
        wait_until(WAIT_TIMEOUT, "sleep is inhibited", || calls().lines().count() >= expected_calls.len());
        kill_titan(titan);
        wait_until(WAIT_TIMEOUT, "all processes have exited", || env.processes().is_empty());
        assert_eq!(calls().lines().count(), expected_calls.len(), "{desktop}: {}", calls());
        assert!(calls().lines().zip(expected_calls).all(|(call, text)| call.contains(text)), "{desktop}: {}", calls());
    }
}
