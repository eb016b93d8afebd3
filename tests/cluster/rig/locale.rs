//! The locale of tasks on a host, the variables that ssh sends, and hosts that end tasks when their user logs out.

use super::{scene_of, scene_with, titan};
use titan_tests::scene::{CLEAN_SPAN, Scene};
use titan_tests::test_env::Outcome;
use titan_tests::testbed::HostSpec;

/// Line of sh whose output depends on the locale: characters, order, and the variables.
const LOOK: &str =
    "printf '\\303\\251' | wc -m; printf 'b\\nA\\na\\n' | sort | tr '\\n' ' '; echo; locale | grep -v =$ | sort";

fn scene() -> Option<Scene> {
    // alpha has another language, and beta an rc file that overrides the locale.
    let other = HostSpec::new("alpha").home_file(".bashrc", "export LANG=de_DE.ISO-8859-1 LC_TIME=C\n");
    let stubborn = HostSpec::new("beta").home_file(".bashrc", "export LC_ALL=POSIX LANGUAGE=fr\n");
    scene_of([other, stubborn])
}

/// Runs `LOOK` on this machine and on two others, with these variables set here.
fn look(scene: &Scene, locale: &[(&str, &str)], words: &[&str]) -> Outcome {
    let mut titan = scene.titan(["map", "--each-host", "-S", ":,alpha,beta"]);
    titan.env_remove("LANG").env_remove("LC_ALL").env_remove("LC_CTYPE").envs(locale.iter().copied());
    titan.args(words).args(["-s", LOOK]).output().unwrap().into()
}

/// Output of each host, which is the same for all.
#[track_caller]
fn said_by_all(outcome: Outcome) -> String {
    let text = outcome.expect(0).text();
    let of = |host: &str| -> String {
        let lines = text.lines().filter_map(|line| line.strip_prefix(host)?.strip_prefix('\t'));
        lines.map(|line| format!("{line}\n")).collect()
    };
    let here = of("localhost");
    assert!(!here.is_empty(), "{text}");
    assert_eq!([of("alpha"), of("beta")], [here.clone(), here.clone()], "{text}");
    here
}

#[test]
fn tasks_have_this_users_locale_on_every_host() {
    let Some(scene) = scene() else { return };
    let utf8 = said_by_all(look(&scene, &[("LANG", "C.UTF-8")], &[]));
    assert!(utf8.starts_with("1\n") && utf8.contains("LANG=C.UTF-8"), "{utf8}");
    let none = said_by_all(look(&scene, &[], &[]));
    assert!(none.starts_with("2\n") && !none.contains("UTF-8"), "{none}");
    let told = said_by_all(look(&scene, &[("LC_ALL", "C.UTF-8")], &["--env", "LANG=C"]));
    assert!(told.starts_with("2\n"), "what is said for the tasks wins: {told}");
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn a_locale_that_a_host_lacks_gives_way_to_one_that_it_has_and_that_is_said_once() {
    let Some(scene) = scene() else { return };
    let outcome = look(&scene, &[("LANG", "tlh_QO.UTF-8")], &[]);
    outcome.says_times(1, "locale tlh_QO.UTF-8 is not installed, so tasks use C.UTF-8");
    let said = said_by_all(outcome);
    assert!(said.starts_with("1\n") && said.contains("LANG=C.UTF-8"), "{said}");
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn variables_that_ssh_is_to_send_reach_tasks() {
    let Some(scene) = scene_with(1) else { return };
    scene.rig.laptop().add_ssh_config("Host alpha\n    SendEnv LANG LC_* PROJECT_*\n");
    for control in ["own", "user"] {
        let cluster = scene
            .write(&format!("{control}.toml"), &format!("[ssh]\ncontrol = '{control}'\n[[host]]\nssh = 'alpha'\n"));
        let mut titan = scene.titan(["map", "-n0", "--cluster", cluster.to_str().unwrap()]);
        titan.args(["-s", "echo \"$PROJECT_NAME,$OTHER\"", ":::", "1"]);
        let output = titan.env("PROJECT_NAME", "it's here").env("OTHER", "x").output().unwrap();
        assert_eq!(Outcome::from(output).expect(0).text(), "it's here,\n");
    }
    scene.assert_clean(CLEAN_SPAN);
}

#[test]
fn a_host_that_ends_tasks_with_the_last_login_says_so_once() {
    let host = |name| HostSpec::new(name).home_file(".bashrc", "export XDG_SESSION_ID=7\n");
    let Some(scene) = scene_of([host("alpha"), host("beta")]) else { return };
    let setting = "mkdir -p /run/systemd/logind.conf.d; \
                   printf '[Login]\\nKillUserProcesses = on\\n' >/run/systemd/logind.conf.d/50-site.conf";
    assert!(scene.rig.exec("alpha", setting).status.success());
    // A host that comes when all is done says nothing, so each has to run a task.
    let outcome = titan(&scene, &["map", "-S", "alpha,beta", "--each-host", "true"]).expect(0);
    outcome.says_times(1, "alpha: systemd kills your tasks immediately after your last session on this host closes");
    outcome.says("loginctl enable-linger").never_says("beta: ");
    scene.rig.exec("alpha", "rm -r /run/systemd");
    scene.assert_clean(CLEAN_SPAN);
}
