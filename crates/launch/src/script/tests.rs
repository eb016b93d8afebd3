//! Runs the scripts in the shells that are installed here.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::process::{Command, Output, Stdio};

use super::super::parcel::{Packing, Parcel};
use super::*;

const SPAN: Duration = Duration::from_secs(10);

/// The POSIX shells that are installed. The others are reported as skipped.
fn shells() -> impl Iterator<Item = &'static [&'static str]> {
    let shells = [&["sh"][..], &["dash"], &["bash"], &["zsh"], &["busybox", "sh"]];
    shells.into_iter().filter(|shell| titan_prerequisites::has_programs(&shell[..1]))
}

fn binary(bytes: &[u8]) -> Binary {
    let hash = titan_store::hash::sha256(bytes);
    Binary {
        path: "agent".into(),
        parcel: Parcel::new(bytes.to_vec()),
        hash,
        uname: "Linux x86_64",
        libraries: Vec::new(),
    }
}

/// Runs a script with that home. All of it is written to the shell's stdin at once.
fn run(shell: &str, script: &str, home: &Path) -> Output {
    let mut child = Command::new(shell)
        .env("HOME", home)
        .env_remove("XDG_CACHE_HOME")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
    child.wait_with_output().unwrap()
}

fn write_program(path: &Path, text: &str) {
    std::fs::write(path, text).unwrap();
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o755)).unwrap();
}

/// Returns an agent of several pieces: a script that prints its arguments.
fn agent() -> Binary {
    binary(&agent_content())
}

fn agent_content() -> Vec<u8> {
    [b"#!/bin/sh\necho runs \"$@\"\nexit\n", &b"all of it is read by nobody\n".repeat(100_000)[..]].concat()
}

/// Runs the start script in that shell, sends the agent when it is wanted, and returns all that was said.
fn start_in(shell: &[&str], home: &Path) -> String {
    start_after("", shell, home, Duration::ZERO, |_| {})
}

/// Does the same after running `lines`, over a link that is fast or slow by `fast_span`. `change` may alter each piece.
fn start_after(lines: &str, shell: &[&str], home: &Path, fast_span: Duration, change: impl Fn(&mut Vec<u8>)) -> String {
    let mut command = Command::new(shell[0]);
    command.args(&shell[1..]).env("HOME", home).env_remove("XDG_CACHE_HOME");
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let mut said = BufReader::new(child.stdout.take().unwrap());
    let agent = agent();
    let script = lines.to_owned() + &start("mark", "meet", std::slice::from_ref(&agent), &BTreeMap::new(), None, SPAN);
    stdin.write_all(script.as_bytes()).unwrap();
    let mut text = String::new();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let mut upload = None;
    loop {
        let begin = text.len();
        if said.read_line(&mut text).unwrap() == 0 {
            break;
        }
        match text[begin..].split_whitespace().collect::<Vec<_>>()[..] {
            ["mark", "want", "gzip", ..] => upload = Some(agent.parcel.upload(Packing::Gzip)),
            ["mark", "want", "plain", ..] => upload = Some(agent.parcel.upload(Packing::Plain)),
            ["mark", "got"] => {}
            _ => continue,
        }
        let upload = upload.as_mut().unwrap();
        let mut piece = Vec::new();
        upload.fast_span = fast_span;
        runtime.block_on(upload.next(&mut piece)).unwrap();
        change(&mut piece);
        stdin.write_all(&piece).unwrap();
    }
    child.wait().unwrap();
    text
}

#[test]
fn every_shell_that_is_here_takes_an_agent() {
    for shell in shells() {
        let home = tempfile::tempdir().unwrap();
        let text = start_after("", shell, home.path(), Duration::MAX, |_| {});
        assert!(text.ends_with("mark placed\nruns agent meet\n"), "{shell:?}: {text}");
        run("sh", &forget(&agent().hash), home.path());
        assert_eq!(std::fs::read_dir(home.path().join(".cache/titan")).unwrap().count(), 0);
        let text = start_in(shell, home.path());
        assert!(text.ends_with("mark placed\nruns agent meet\n"), "{shell:?}: {text}");
        let text = start_in(shell, home.path());
        assert!(text.starts_with("mark have") && text.ends_with("runs agent meet\n"), "{shell:?}: {text}");
    }
}

/// A host that runs the file from a network file system would lose its executable.
#[test]
fn an_agent_that_another_host_installs_during_the_upload_is_replaced_only_if_it_differs() {
    for shell in shells() {
        for (content, is_kept) in [(agent_content(), true), (b"damaged".to_vec(), false)] {
            let home = tempfile::tempdir().unwrap();
            let cache = home.path().join(".cache/titan");
            let other = home.path().join("other");
            let installed = cache.join(format!("agent-{}", agent().hash));
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&cache).unwrap();
            std::fs::write(home.path().join("content"), content).unwrap();
            // A child of another test could inherit a descriptor of this process, which would make the file busy.
            run("sh", "cd && cp content other && chmod 700 other", home.path());
            let text = start_after("", shell, home.path(), Duration::MAX, |_| {
                if !installed.exists() {
                    std::fs::hard_link(&other, &installed).unwrap();
                }
            });
            assert!(text.ends_with("mark placed\nruns agent meet\n"), "{shell:?}: {text}");
            let inode = |path: &Path| path.metadata().unwrap().ino();
            assert_eq!(inode(&installed) == inode(&other), is_kept, "{shell:?}");
            assert_eq!(std::fs::read_dir(&cache).unwrap().count(), 1, "{shell:?}");
        }
    }
}

#[test]
fn an_agent_that_arrives_damaged_is_told_and_goes() {
    let change = |piece: &mut Vec<u8>| {
        if let Some(last) = piece.last_mut() {
            *last ^= 1;
        }
    };
    let said = |fast_span| {
        let home = tempfile::tempdir().unwrap();
        let text = start_after("", &["sh"], home.path(), fast_span, change);
        assert_eq!(std::fs::read_dir(home.path().join(".cache/titan")).unwrap().count(), 0, "{text}");
        text
    };
    assert!(said(Duration::MAX).contains("mark failed the uploaded agent is corrupt"));
    // If the piece is compressed, gzip finds the damage.
    let text = said(Duration::ZERO);
    assert!(text.contains("mark failed the agent upload to ") && text.contains(" is incomplete"), "{text}");
}

/// The `head` of BusyBox reads ahead like this.
#[test]
fn a_head_that_reads_ahead_takes_it_too() {
    let home = tempfile::tempdir().unwrap();
    let bin = tempfile::tempdir().unwrap();
    let head = "#!/bin/sh\nf=$(mktemp)\nwhile [ $(wc -c <$f) -lt $2 ]; do dd bs=65536 count=1 2>/dev/null >>$f; done\n\
                /usr/bin/head -c $2 $f\nrm $f\n";
    write_program(&bin.path().join("head"), head);
    let path = format!("PATH='{}':$PATH\n", bin.path().display());
    let text = start_after(&path, &["sh"], home.path(), Duration::ZERO, |_| {});
    assert!(text.ends_with("mark placed\nruns agent meet\n"), "{text}");
}

#[test]
fn an_agent_that_does_not_arrive_whole_is_told_and_goes() {
    let home = tempfile::tempdir().unwrap();
    let output = run("sh", &start("mark", "meet", &[binary(b"x")], &BTreeMap::new(), None, SPAN), home.path());
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(text.contains("mark failed the agent upload to ") && text.contains(" is incomplete"), "{output:?}");
    assert_eq!(std::fs::read_dir(home.path().join(".cache/titan")).unwrap().count(), 0, "it left something behind");
}

/// The host's environment may have variables with the names that the script uses.
#[test]
fn where_there_is_no_place_nothing_of_the_users_goes() {
    let home = tempfile::tempdir().unwrap();
    let bin = tempfile::tempdir().unwrap();
    let df = "#!/bin/sh\nprintf 'head\\nfs 100 90 10 90%% /\\n'\n";
    write_program(&bin.path().join("df"), df);
    let theirs = home.path().join("theirs");
    std::fs::write(&theirs, "x").unwrap();
    let script = format!("export x='{}' d=/ s=1 PATH='{}':$PATH\n", theirs.display(), bin.path().display())
        + &start("mark", "meet", &[binary(b"x")], &BTreeMap::new(), None, SPAN);
    let output = run("sh", &script, home.path());
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(text.contains("mark nowhere ") && text.contains("no space left"), "{output:?}");
    assert!(theirs.exists());
}

/// BusyBox wants `timeout -t SECONDS` before version 1.30, and `timeout SECONDS` since then.
#[test]
fn each_way_of_giving_a_time_limit_will_do() {
    let old = "[ \"$1\" = -t ] || exit 127\necho old >>\"$0.log\"\nshift\n";
    for (name, check) in [("new", "[ \"$1\" != -t ] || exit 125\necho new >>\"$0.log\"\n"), ("old", old)] {
        let home = tempfile::tempdir().unwrap();
        let bin = tempfile::tempdir().unwrap();
        write_program(&bin.path().join("timeout"), &format!("#!/bin/sh\n{check}exec /usr/bin/timeout \"$@\"\n"));
        let path = format!("PATH='{}':$PATH\n", bin.path().display());
        for shell in shells() {
            let text = start_after(&path, shell, home.path(), Duration::ZERO, |_| {});
            assert!(text.ends_with("runs agent meet\n"), "{name} {shell:?}: {text}");
            run("sh", &forget(&agent().hash), home.path());
        }
        let used = std::fs::read_to_string(bin.path().join("timeout.log")).unwrap();
        assert!(used.lines().count() > 3 && used.lines().all(|line| line == name), "{used}");
    }
}

#[test]
fn a_host_with_only_busybox_takes_an_agent_and_gives_up_a_stalled_upload() {
    if !titan_prerequisites::has_programs(&["busybox"]) {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let bin = tempfile::tempdir().unwrap();
    for tool in ["sh", "timeout", "head"] {
        std::os::unix::fs::symlink(titan_prerequisites::find("busybox").unwrap(), bin.path().join(tool)).unwrap();
    }
    let path = format!("PATH='{}':$PATH\n", bin.path().display());
    let text = start_after(&path, &["busybox", "sh"], home.path(), Duration::ZERO, |_| {});
    assert!(text.ends_with("mark placed\nruns agent meet\n"), "{text}");

    // Before a piece, and within one.
    for sent in ["", "100 plain\nabc"] {
        let mut command = Command::new("busybox");
        command.arg("sh").env("HOME", home.path()).env_remove("XDG_CACHE_HOME");
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        let script = start("mark", "meet", &[binary(b"x")], &BTreeMap::new(), None, Duration::from_secs(1));
        stdin.write_all((path.clone() + &script).as_bytes()).unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        assert!(lines.next().unwrap().starts_with("mark want "));
        stdin.write_all(sent.as_bytes()).unwrap();
        assert!(lines.next().unwrap().ends_with(" is incomplete"));
        child.wait().unwrap();
    }
}

#[test]
fn a_missing_loader_is_told_by_whatever_is_sh() {
    let program = std::fs::read("/bin/true").unwrap();
    let text = b"/ld-linux";
    let place = program.windows(text.len()).position(|window| window == text);
    if !titan_prerequisites::require(place.is_some(), "a /bin/true that is linked against glibc") {
        return;
    }
    let mut lacking = program;
    lacking[place.unwrap()..][..text.len()].copy_from_slice(b"/ld-nowhe");
    let agent = binary(&lacking);
    for shell in shells().filter(|shell| shell[0] != "zsh") {
        let home = tempfile::tempdir().unwrap();
        let cache = home.path().join(".cache/titan");
        std::fs::create_dir_all(&cache).unwrap();
        std::fs::write(cache.join(format!("agent-{}", agent.hash)), &lacking).unwrap();
        for path in [cache.clone(), cache.join(format!("agent-{}", agent.hash))] {
            std::fs::set_permissions(path, PermissionsExt::from_mode(0o700)).unwrap();
        }
        let env = BTreeMap::from([("a".to_owned(), "theirs".to_owned())]);
        let script = start("mark", "meet", std::slice::from_ref(&agent), &env, None, SPAN);
        let mut command = Command::new(shell[0]);
        command.args(&shell[1..]).args(["-c", &script]).env("HOME", home.path()).env_remove("XDG_CACHE_HOME");
        let output = command.output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(
            ["lib", "lib64"].iter().any(|lib| said.contains(&format!("{NO_LOADER}/{lib}/ld-nowhe"))),
            "{shell:?}: {said}"
        );
    }
}

/// BusyBox may come without `cksum`.
#[test]
fn a_host_without_cksum_takes_an_agent_too() {
    let home = tempfile::tempdir().unwrap();
    let bin = tempfile::tempdir().unwrap();
    for tool in ["sh", "uname", "id", "ls", "mkdir", "df", "chmod", "rm", "mv", "head", "wc", "gzip", "timeout"] {
        let path = std::env::var_os("PATH").unwrap();
        let found = std::env::split_paths(&path).map(|folder| folder.join(tool)).find(|file| file.is_file()).unwrap();
        std::os::unix::fs::symlink(found, bin.path().join(tool)).unwrap();
    }
    let only = format!("PATH='{}'\n", bin.path().display());
    let text = start_after(&only, &["sh"], home.path(), Duration::ZERO, |_| {});
    assert!(text.ends_with("mark placed\nruns agent meet\n"), "{text}");
}

#[test]
fn a_target_without_an_agent_is_named() {
    let home = tempfile::tempdir().unwrap();
    let script = start("mark", "meet", &[], &BTreeMap::new(), None, SPAN);
    let output = run("sh", &script, home.path());
    assert!(String::from_utf8_lossy(&output.stdout).starts_with("mark target Linux "));
}

#[test]
fn a_cache_that_is_a_link_or_open_to_others_is_passed_over() {
    use std::os::unix::fs::symlink;
    let home = tempfile::tempdir().unwrap();
    let elsewhere = home.path().join("elsewhere");
    std::fs::create_dir_all(home.path().join(".cache")).unwrap();
    std::fs::create_dir(&elsewhere).unwrap();
    symlink(&elsewhere, home.path().join(".cache/titan")).unwrap();
    let script = start("mark", "meet", &[binary(b"x")], &BTreeMap::new(), None, SPAN);
    let said = |home: &Path| String::from_utf8_lossy(&run("sh", &script, home).stdout).into_owned();
    assert!(!said(home.path()).contains(".cache/titan\n"), "a link");
    let open = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(open.path().join(".cache/titan")).unwrap();
    std::fs::set_permissions(open.path().join(".cache/titan"), PermissionsExt::from_mode(0o755)).unwrap();
    assert!(!said(open.path()).contains(".cache/titan\n"), "open to others");
}

#[test]
fn a_cache_that_hands_its_group_on_is_as_closed_as_any() {
    let home = tempfile::tempdir().unwrap();
    std::fs::create_dir(home.path().join(".cache")).unwrap();
    std::fs::set_permissions(home.path().join(".cache"), PermissionsExt::from_mode(0o2775)).unwrap();
    let text = start_in(&["sh"], home.path());
    assert!(text.ends_with("mark placed\nruns agent meet\n"), "{text}");
    let mode = std::fs::metadata(home.path().join(".cache/titan")).unwrap().permissions().mode();
    assert_eq!((mode & 0o7777, std::fs::read_dir(home.path().join(".cache/titan")).unwrap().count()), (0o2700, 1));
}

#[test]
fn the_probe_changes_nothing() {
    let home = tempfile::tempdir().unwrap();
    let output = run("sh", &probe("mark", &[binary(b"x")]), home.path());
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(text.contains("mark fact cores ") && text.ends_with("mark end\n"), "{output:?}");
    assert_eq!(std::fs::read_dir(home.path()).unwrap().count(), 0);
}

#[test]
fn cleaning_takes_what_titan_has_put_there_and_nothing_else() {
    let home = tempfile::tempdir().unwrap();
    let cache = home.path().join(".cache/titan");
    std::fs::create_dir_all(cache.join("blobs/ab")).unwrap();
    std::fs::set_permissions(&cache, PermissionsExt::from_mode(0o700)).unwrap();
    for file in ["agent-1", ".agent-x", "blobs/ab/c", "mine"] {
        std::fs::write(cache.join(file), "x").unwrap();
    }
    let said = |removes| String::from_utf8_lossy(&run("sh", &clean("mark", removes), home.path()).stdout).into_owned();
    let told = said(false);
    assert!(told.contains("mark fact cache1 ") && told.contains(&format!(" {}\n", cache.display())), "{told}");
    assert!(told.ends_with("mark end\n"), "{told}");
    assert_eq!(std::fs::read_dir(&cache).unwrap().count(), 4, "looking changes nothing");
    said(true);
    let left: Vec<_> = std::fs::read_dir(&cache).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(left, ["mine"]);
}

#[test]
fn values_reach_the_agent_as_they_are() {
    assert_eq!(quote("it's $HOME"), r"'it'\''s $HOME'");
}
