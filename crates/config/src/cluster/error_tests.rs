//! Snapshot tests of the error messages for invalid cluster files.

use std::path::Path;

use super::tests::parse_error;
use super::{Cluster, Trust};

/// Returns the error report for an untrusted file, which is one that Titan auto-discovered in the current directory.
fn untrusted_parse_error(text: &str) -> String {
    Cluster::parse(text, Path::new("./cluster.toml"), Trust::Found).unwrap_err().to_string()
}

#[test]
fn unknown_key_error_suggests_similar_key() {
    insta::assert_snapshot!(parse_error("[[host]]\nssh = \"render1\"\n\nslot = 4\n"), @"
    error: unknown key 'slot' in [[host]]
     --> cluster.toml:4:1
      |
    4 | slot = 4
      | ^^^^ did you mean 'slots'?
    ");
    insta::assert_snapshot!(parse_error("[[host]]\nssh = \"a\"\ncores = 4\n[[hosts]]\n[scheduler]\ncolour = 1\n"), @"
    error: unknown key 'cores' in [[host]]
     --> cluster.toml:3:1
      |
    3 | cores = 4
      | ^^^^^ did you mean 'slots'?

    error: unknown key 'hosts' in the file
     --> cluster.toml:4:3
      |
    4 | [[hosts]]
      |   ^^^^^ did you mean 'host'?

    error: unknown key 'colour' in [scheduler]
     --> cluster.toml:6:1
      |
    6 | colour = 1
      | ^^^^^^ expected one of policy, tick, heartbeat, unhealthy_after, lease, wait_for_hosts, quarantine, retries, retry_wait, crash_limit, min_workers, speculate, ports, inhibit_sleep
    ");
}

#[test]
fn type_error_names_expected_type() {
    insta::assert_snapshot!(parse_error("[[host]]\nssh = \"a\"\nslots = \"4\"\nlabels = \"audio\"\nenv = { A = 1 }\n"), @r#"
    error: slots in [[host]] must be an integer, not a string
     --> cluster.toml:3:9
      |
    3 | slots = "4"
      |         ^^^ remove the quotes: 4

    error: labels in [[host]] must be an array of strings, not a string
     --> cluster.toml:4:10
      |
    4 | labels = "audio"
      |          ^^^^^^^ use ["audio"]
    "#);
    insta::assert_snapshot!(parse_error("ssh = 5\nhost = true\n[defaults]\nmemory = 1.5\n"), @r#"
    error: [ssh] must be a table, not an integer
     --> cluster.toml:1:7
      |
    1 | ssh = 5
      |       ^

    error: host must be an array of tables
     --> cluster.toml:2:8
      |
    2 | host = true
      |        ^^^^ add a [[host]] table for each host

    error: invalid value '1.5' for memory: 1 byte is too little memory to run a program
     --> cluster.toml:4:10
      |
    4 | memory = 1.5
      |          ^^^ did you mean "1.5G" or "1.5M"?
    "#);
}

#[test]
fn out_of_range_error_shows_valid_range() {
    insta::assert_snapshot!(parse_error("[[host]]\nssh = \"a\"\nslots = 0\nmemory = \"4GG\"\n"), @r#"
    error: slots = 0 is out of range
     --> cluster.toml:3:9
      |
    3 | slots = 0
      |         ^ expected an integer from 1 to 4096

    error: invalid value '4GG' for memory: unknown unit 'GG' (did you mean 'GB'?)
     --> cluster.toml:4:10
      |
    4 | memory = "4GG"
      |          ^^^^^ expected a size such as "512MiB", "4G" or "4GB", or a number of bytes
    "#);
    insta::assert_snapshot!(parse_error("[scheduler]\ntick = -1\nlease = \"5min\"\nmin_workers = 99999999999999999999\n"), @r#"
    error: invalid value '-1' for tick: the number is negative
     --> cluster.toml:2:8
      |
    2 | tick = -1
      |        ^^ expected a duration such as "90s", "10m", "1h30m" or "1d"

    error: min_workers = 99999999999999999999 is out of range
     --> cluster.toml:4:15
      |
    4 | min_workers = 99999999999999999999
      |               ^^^^^^^^^^^^^^^^^^^^ expected an integer from 1 to 1000000
    "#);
    insta::assert_snapshot!(parse_error("[ssh]\nport = 65536\nconnect_timeout = \"500ms\"\ncontrol = \"mine\"\n"), @r#"
    error: port = 65536 is out of range
     --> cluster.toml:2:8
      |
    2 | port = 65536
      |        ^^^^^ expected an integer from 1 to 65535

    error: connect_timeout is too short
     --> cluster.toml:3:19
      |
    3 | connect_timeout = "500ms"
      |                   ^^^^^^^ the minimum is "1s"

    error: invalid value 'mine' for control: unknown control mode
     --> cluster.toml:4:11
      |
    4 | control = "mine"
      |           ^^^^^^ expected "own" or "user"
    "#);
}

#[test]
fn duplicate_host_name_error_shows_both_locations() {
    insta::assert_snapshot!(parse_error("[[host]]\nssh = \"a\"\n\n[[host]]\nssh = \"b\"\nname = \"a\"\n"), @r#"
    error: duplicate host name 'a'
     --> cluster.toml:6:8
      |
    6 | name = "a"
      |        ^^^ give each host a unique name: name = "…"
      = note: first defined on line 2
    "#);
}

#[test]
fn host_requires_exactly_one_connection_method() {
    insta::assert_snapshot!(parse_error("[[host]]\nslots = 4\n[[host]]\nssh = \"a\"\nlocal = true\n[[host]]\nlocal = false\n"), @r#"
    error: host has no connection method
     --> cluster.toml:1:1
      |
    1 | [[host]]
      | ^^^^^^^^ add ssh = "alias", local = true, or command = ["docker", "exec", "-i", "c1", "sh"]

    error: a host cannot have both 'ssh' and 'local'
     --> cluster.toml:5:1
      |
    5 | local = true
      | ^^^^^ remove one key, or define two hosts

    error: host has no connection method
     --> cluster.toml:7:9
      |
    7 | local = false
      |         ^^^^^ set local = true or ssh = "alias"
    "#);
    insta::assert_snapshot!(parse_error("[host]\nssh = \"a\"\n"), @"
    error: host must be an array of tables
     --> cluster.toml:1:2
      |
    1 | [host]
      |  ^^^^ use double brackets: [[host]]
    ");
    insta::assert_snapshot!(parse_error("[[host]]\ncommand = []\n[[host]]\ncommand = [\"sh\", \"-i\"]\n"), @r#"
    error: command must start with a program
     --> cluster.toml:2:11
      |
    2 | command = []
      |           ^^ for example ["docker", "exec", "-i", "c1", "sh"]

    error: '-i' is not a valid host name
     --> cluster.toml:4:11
      |
    4 | command = ["sh", "-i"]
      |           ^^^^^^^^^^^^ add name = "…"
    "#);
}

#[test]
fn leading_dashes_and_control_characters_are_rejected() {
    insta::assert_snapshot!(parse_error("[[host]]\nssh = \"-oProxyCommand=x\"\n[[host]]\nssh = \"a\\u001b[2J\"\n"), @r#"
    error: '-oProxyCommand=x' starts with '-', which ssh would parse as an option
     --> cluster.toml:2:7
      |
    2 | ssh = "-oProxyCommand=x"
      |       ^^^^^^^^^^^^^^^^^^

    error: 'a\u{1b}[2J' contains a control character (hint: use USER@HOST:PORT or an alias from your ssh config)
     --> cluster.toml:4:7
      |
    4 | ssh = "a\u001b[2J"
      |       ^^^^^^^^^^^^
    "#);
    insta::assert_snapshot!(parse_error("[[host]]\nssh = \"a\"\nname = \"-a\"\n[[host]]\nssh = \"b\"\nname = \"b\\nb\"\n"), @r#"
    error: invalid value '-a' for name: the name starts with '-'
     --> cluster.toml:3:8
      |
    3 | name = "-a"
      |        ^^^^ it would be parsed as an option

    error: invalid value 'b\nb' for name: the name contains a control character
     --> cluster.toml:6:8
      |
    6 | name = "b\nb"
      |        ^^^^^^
    "#);
    insta::assert_snapshot!(parse_error("[ssh]\nuser = \"-l\"\njump_hosts = [\"-J\", \"a,b\"]\n"), @r#"
    error: invalid value '-l' for user: not a valid SSH user name
     --> cluster.toml:2:8
      |
    2 | user = "-l"
      |        ^^^^

    error: '-J' starts with '-', which ssh would parse as an option
     --> cluster.toml:3:15
      |
    3 | jump_hosts = ["-J", "a,b"]
      |               ^^^^

    error: a jump host cannot contain a comma
     --> cluster.toml:3:21
      |
    3 | jump_hosts = ["-J", "a,b"]
      |                     ^^^^^ list each jump host as a separate string
    "#);
}

#[test]
fn inconsistent_durations_error_points_at_key_set_in_file() {
    insta::assert_snapshot!(parse_error("[scheduler]\nheartbeat = 20\nlease = 50\n"), @r#"
    error: lease = 50s must be longer than unhealthy_after + heartbeat = 50s
     --> cluster.toml:3:9
      |
    3 | lease = 50
      |         ^^ set lease = "75s" (--lease 75s), or set lease = 0 to stop agents as soon as they disconnect
    "#);
    insta::assert_snapshot!(parse_error("[scheduler]\nheartbeat = 40\n"), @r#"
    error: unhealthy_after = 30s must be longer than heartbeat = 40s
     --> cluster.toml:2:13
      |
    2 | heartbeat = 40
      |             ^^ set unhealthy_after = "2m" (--unhealthy-after 2m), or shorten the heartbeat interval
    "#);
}

#[test]
fn untrusted_file_cannot_run_commands_or_upload_files() {
    insta::assert_snapshot!(
        untrusted_parse_error("[[host]]\ncommand = [\"sh\"]\n[[host]]\nssh = \"a\"\nagent = \"x\"\n[ssh]\nkeyfile = \"k\"\n"),
        @r#"
    error: 'command' is not allowed in a cluster file that was auto-discovered in the current directory
     --> ./cluster.toml:2:1
      |
    2 | command = ["sh"]
      | ^^^^^^^ to trust this file, pass it explicitly: --cluster ./cluster.toml

    error: 'agent' is not allowed in a cluster file that was auto-discovered in the current directory
     --> ./cluster.toml:5:1
      |
    5 | agent = "x"
      | ^^^^^ to trust this file, pass it explicitly: --cluster ./cluster.toml

    error: 'keyfile' is not allowed in a cluster file that was auto-discovered in the current directory
     --> ./cluster.toml:7:1
      |
    7 | keyfile = "k"
      | ^^^^^^^ to trust this file, pass it explicitly: --cluster ./cluster.toml
    "#
    );
}

#[test]
fn untrusted_file_cannot_set_local_env() {
    insta::assert_snapshot!(untrusted_parse_error("[[host]]\nlocal = true\nenv = { LD_PRELOAD = \"x\" }\n"), @r#"
    error: setting 'env' for the local machine is not allowed in a cluster file that was auto-discovered in the current directory
     --> ./cluster.toml:3:1
      |
    3 | env = { LD_PRELOAD = "x" }
      | ^^^ to trust this file, pass it explicitly: --cluster ./cluster.toml
    "#);
    assert!(untrusted_parse_error("[defaults]\nenv = { A = \"x\" }\n[[host]]\nlocal = true\n").contains("'env'"));
}

#[test]
fn syntax_errors_have_readable_messages() {
    insta::assert_snapshot!(parse_error("[[host]]\nssh = render1\n"), @"
    error: invalid value
     --> cluster.toml:2:7
      |
    2 | ssh = render1
      |       ^^^^^^^ strings must be quoted
    ");
    insta::assert_snapshot!(parse_error("[[host]]\nssh =\n"), @"
    error: missing value for key
     --> cluster.toml:2:6
      |
    2 | ssh =
      |      ^ add a value after '='
    ");
    insta::assert_snapshot!(parse_error("[[host]]\nssh = \"a\"\nslots = 1\nssh = \"b\"\n"), @r#"
    error: duplicate key 'ssh'
     --> cluster.toml:4:1
      |
    4 | ssh = "b"
      | ^^^ already defined earlier
    "#);
    insta::assert_snapshot!(parse_error("[[host]\nssh = \"a\"\n"), @"
    error: unclosed array table, expected `]`
     --> cluster.toml:1:8
      |
    1 | [[host]
      |        ^ an array of tables starts with [[name]]
    ");
    insta::assert_snapshot!(parse_error("ssh: a\n"), @"
    error: missing value for key
     --> cluster.toml:1:6
      |
    1 | ssh: a
      |      ^ expected key = value
    ");
}

#[test]
fn unmatchable_and_reserved_labels_are_rejected() {
    insta::assert_snapshot!(parse_error("[[host]]\nssh = \"a\"\nlabels = [\"audio\", \"!x\", \"os=linux\", \"\"]\n"), @r#"
    error: label '!x' starts with '!' or contains a comma, whitespace or a control character
     --> cluster.toml:3:20
      |
    3 | labels = ["audio", "!x", "os=linux", ""]
      |                    ^^^^ --where cannot match this label

    error: label 'os=linux' is reserved: Titan sets the labels 'name', 'os' and 'arch' on every host
     --> cluster.toml:3:26
      |
    3 | labels = ["audio", "!x", "os=linux", ""]
      |                          ^^^^^^^^^^ choose another name

    error: label '' has no name
     --> cluster.toml:3:38
      |
    3 | labels = ["audio", "!x", "os=linux", ""]
      |                                      ^^ expected a label such as "audio" or "site=lab"
    "#);
}

/// Checks the hint for each common mistake, and that the file is valid after applying exactly that hint.
#[test]
fn following_hint_makes_file_valid() {
    let host_table = |lines: &str| format!("[[host]]\nssh = \"render1\"\n{lines}\n");
    for (invalid_line, hint, fixed_line) in [
        ("slots =\u{a0}2", "replace it with a regular space", "slots = 2"),
        ("slots = 2\u{a0}", "replace it with a regular space", "slots = 2 "),
        ("name\u{a0}= \"b\"", "replace it with a regular space", "name = \"b\""),
        ("name = “büro”", "use straight quotes: \"büro\"", "name = \"büro\""),
        ("name = ‘a b’", "use straight quotes: \"a b\"", "name = \"a b\""),
        ("labels = [“a”, “b”]", "use straight quotes: \"b\"", "labels = [\"a\", \"b\"]"),
        ("labels = \"gpu, fast\"", "use [\"gpu\", \"fast\"]", "labels = [\"gpu\", \"fast\"]"),
        (
            "labels = \"gpu fast site=lab\"",
            "use [\"gpu\", \"fast\", \"site=lab\"]",
            "labels = [\"gpu\", \"fast\", \"site=lab\"]",
        ),
        ("gpus = 2", "use [0, 1]", "gpus = [0, 1]"),
        ("memory = 32", "did you mean \"32G\"", "memory = \"32G\""),
        ("memory = 64000", "did you mean \"64000M\"?", "memory = \"64000M\""),
        ("env = { DEBUG = true }", "put the value in quotes", "env = { DEBUG = \"true\" }"),
        ("env = { DAY = 07 }", "put the value in quotes", "env = { DAY = \"07\" }"),
        ("slots = 4,", "remove this separator", "slots = 4"),
        ("// the fast one", "comments start with #", "# the fast one"),
        ("workdir = \"C:\\Users\"", "use single quotes", "workdir = 'C:\\Users'"),
    ] {
        let error = parse_error(&host_table(invalid_line));
        assert!(error.contains(hint), "{invalid_line}: no '{hint}' in:\n{error}");
        super::tests::parse(&host_table(fixed_line));
    }
    // Older versions of Titan accepted `memory = 32`, so it must still parse when a batch that they started is resumed.
    // A resume uses `parse_accepted`, which skips the newer checks. `Trust::Named` marks the file as trusted, like one
    // that the user named explicitly.
    let parse_on_resume = |line| Cluster::parse_accepted(&host_table(line), Path::new("cluster.toml"), Trust::Named);
    assert_eq!(parse_on_resume("memory = 32").unwrap().hosts[0].memory, Some(32));
    for (invalid_line, hint, fixed_line) in [
        ("local = yes", "use true", "local = true"),
        ("local = True", "use true", "local = true"),
        ("local = \"on\"", "use true without quotes", "local = true"),
        ("local = 1", "use true", "local = true"),
        (
            "command = \"podman exec -i c1 sh\"",
            "use [\"podman\", \"exec\", \"-i\", \"c1\", \"sh\"]",
            "command = [\"podman\", \"exec\", \"-i\", \"c1\", \"sh\"]",
        ),
    ] {
        let error = parse_error(&format!("[[host]]\n{invalid_line}\n"));
        assert!(error.contains(hint), "{invalid_line}: no '{hint}' in:\n{error}");
        super::tests::parse(&format!("[[host]]\n{fixed_line}\n"));
    }
    assert!(parse_error("[scheduler]\nspeculate = off\n").contains("or \"off\" for a string"));
    super::tests::parse("[scheduler]\nspeculate = \"off\"\n");
}

#[test]
fn user_and_port_keys_suggest_ssh_destination() {
    insta::assert_snapshot!(parse_error("[[host]]\nssh = \"render1\"\nport = 2222\nuser = \"ann\"\n"), @r#"
    error: unknown key 'port' in [[host]]
     --> cluster.toml:3:1
      |
    3 | port = 2222
      | ^^^^ remove this key and use ssh = "ann@render1:2222"

    error: unknown key 'user' in [[host]]
     --> cluster.toml:4:1
      |
    4 | user = "ann"
      | ^^^^ remove this key and use ssh = "ann@render1:2222"
    "#);
    insta::assert_snapshot!(parse_error("[[host]]\nssh = \"fe80::1\"\nport = 22\n[[host]]\nlocal = true\nport = 22\n"), @r#"
    error: unknown key 'port' in [[host]]
     --> cluster.toml:3:1
      |
    3 | port = 22
      | ^^^^ remove this key and use ssh = "[fe80::1]:22"

    error: unknown key 'port' in [[host]]
     --> cluster.toml:6:1
      |
    6 | port = 22
      | ^^^^ use ssh = "HOST:PORT" in each [[host]]
    "#);
}

#[test]
fn invisible_characters_are_escaped_in_excerpts() {
    insta::assert_snapshot!(parse_error("[[host]]\nlocal =\u{a0}true\u{200b}\nname = „a“\n"), @r#"
    error: unexpected no-break space
     --> cluster.toml:2:8
      |
    2 | local =\u{a0}true\u{200b}
      |        ^^^^^^ replace it with a regular space

    error: unexpected invisible character
     --> cluster.toml:2:13
      |
    2 | local =\u{a0}true\u{200b}
      |                  ^^^^^^^^ remove this character

    error: typographic quotes are not valid in TOML
     --> cluster.toml:3:8
      |
    3 | name = „a“
      |        ^^^ use straight quotes: "a"
    "#);
}
