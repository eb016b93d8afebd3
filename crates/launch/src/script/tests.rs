//! Tests that run the generated scripts in each locally installed shell.
//!
//! The tests pass `mark` as the marker that prefixes the scripts' messages, and `meet` as the agent's argument. The
//! start script prints `placed` after installing the agent, and `have` if the agent was already cached.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::process::{Command, Output, Stdio};

use super::super::upload::UploadEncoding;
use super::super::upload_file::UploadFile;
use super::*;

const UPLOAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Times per chunk that make the upload treat the link as fast or as slow.
const FAST_LINK: Duration = Duration::ZERO;
const SLOW_LINK: Duration = Duration::from_millis(500);

/// Returns the installed POSIX shells, and reports the missing ones as skipped.
fn installed_shells() -> impl Iterator<Item = &'static [&'static str]> {
    let shells = [&["sh"][..], &["dash"], &["bash"], &["bash", "--posix"], &["zsh"], &["busybox", "sh"]];
    shells.into_iter().filter(|shell| titan_prerequisites::require_programs(&shell[..1]))
}

fn fake_binary(bytes: &[u8]) -> HostBinary {
    HostBinary {
        path: "agent".into(),
        file: UploadFile::from_bytes(bytes),
        uname: "Linux x86_64",
        libraries: Vec::new(),
    }
}

/// Pipes `script` to `shell` with `HOME` set to `home`, then closes stdin.
fn run_script(shell: &str, script: &str, home: &Path) -> Output {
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

/// Returns a fake agent that prints its arguments and is large enough to need several chunks.
fn fake_agent() -> HostBinary {
    fake_binary(&fake_agent_content())
}

fn fake_agent_content() -> Vec<u8> {
    [b"#!/bin/sh\necho runs \"$@\"\nexit\n", &b"all of it is read by nobody\n".repeat(100_000)[..]].concat()
}

/// Runs the start script in `shell`, uploads the agent if it is requested, and returns the shell's stdout.
fn bootstrap(shell: &[&str], home: &Path) -> String {
    bootstrap_with("", shell, home, SLOW_LINK, |_| {})
}

/// Like [`bootstrap`], but runs `preamble` first and passes each chunk through `mutate_chunk`.
fn bootstrap_with(
    preamble: &str,
    shell: &[&str],
    home: &Path,
    chunk_time: Duration,
    mutate_chunk: impl Fn(&mut Vec<u8>),
) -> String {
    let agent = fake_agent();
    let script = preamble.to_owned()
        + &start_script("mark", "meet", std::slice::from_ref(&agent), &BTreeMap::new(), None, UPLOAD_TIMEOUT);
    serve_uploads(&script, &agent, shell, home, chunk_time, mutate_chunk)
}

/// Runs `script` in `shell`, uploads the files of `agent` that it requests, and returns the shell's stdout.
fn serve_uploads(
    script: &str,
    agent: &HostBinary,
    shell: &[&str],
    home: &Path,
    chunk_time: Duration,
    mutate_chunk: impl Fn(&mut Vec<u8>),
) -> String {
    let mut command = Command::new(shell[0]);
    command.args(&shell[1..]).env("HOME", home).env_remove("XDG_CACHE_HOME");
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let mut reader = BufReader::new(child.stdout.take().unwrap());
    stdin.write_all(script.as_bytes()).unwrap();
    let mut stdout = String::new();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let mut upload = None;
    loop {
        let line_start = stdout.len();
        if reader.read_line(&mut stdout).unwrap() == 0 {
            break;
        }
        match stdout[line_start..].split_whitespace().collect::<Vec<_>>()[..] {
            ["mark", "want", "gzip", ..] => {
                upload = Some(agent.file.loaded_payload().unwrap().start_upload(UploadEncoding::Gzip));
            }
            ["mark", "want", "plain", ..] => {
                upload = Some(agent.file.loaded_payload().unwrap().start_upload(UploadEncoding::Plain));
            }
            ["mark", "library", "gzip", index] => {
                let library = &agent.libraries[index.parse::<usize>().unwrap()];
                upload = Some(library.file.loaded_payload().unwrap().start_upload(UploadEncoding::Gzip));
            }
            ["mark", "got"] => {
                let _ = upload.as_mut().unwrap().record_ack(chunk_time, UPLOAD_TIMEOUT);
            }
            _ => continue,
        }
        let mut chunk = Vec::new();
        runtime.block_on(async { upload.as_mut().unwrap().next_chunk().await.write_to(&mut chunk).await }).unwrap();
        mutate_chunk(&mut chunk);
        stdin.write_all(&chunk).unwrap();
    }
    child.wait().unwrap();
    stdout
}

#[test]
fn every_shell_installs_and_caches_agent() {
    for shell in installed_shells() {
        let home = tempfile::tempdir().unwrap();
        let stdout = bootstrap_with("", shell, home.path(), FAST_LINK, |_| {});
        assert!(stdout.ends_with("mark placed\nruns agent meet\n"), "{shell:?}: {stdout}");
        run_script("sh", &remove_agent_command(&fake_agent().file.hash), home.path());
        assert_eq!(std::fs::read_dir(home.path().join(".cache/titan")).unwrap().count(), 0);
        let stdout = bootstrap(shell, home.path());
        assert!(stdout.ends_with("mark placed\nruns agent meet\n"), "{shell:?}: {stdout}");
        let stdout = bootstrap(shell, home.path());
        assert!(stdout.starts_with("mark have") && stdout.ends_with("runs agent meet\n"), "{shell:?}: {stdout}");
    }
}

/// On a network file system, replacing the file would break the hosts that are already running it.
#[test]
fn concurrently_installed_agent_is_replaced_only_if_different() {
    for shell in installed_shells() {
        for (content, should_preserve) in [(fake_agent_content(), true), (b"damaged".to_vec(), false)] {
            let home = tempfile::tempdir().unwrap();
            let cache_dir = home.path().join(".cache/titan");
            let other_host_file = home.path().join("other");
            let installed_file = cache_dir.join(format!("agent-{}", fake_agent().file.hash));
            std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&cache_dir).unwrap();
            std::fs::write(home.path().join("content"), content).unwrap();
            // Create the executable in a subprocess. If this process wrote it, a child of another test could inherit
            // the open descriptor and cause `ETXTBSY`.
            run_script("sh", "cd && cp content other && chmod 700 other", home.path());
            let stdout = bootstrap_with("", shell, home.path(), FAST_LINK, |_| {
                // Simulate another host that installs the agent during the upload.
                if !installed_file.exists() {
                    std::fs::hard_link(&other_host_file, &installed_file).unwrap();
                }
            });
            assert!(stdout.ends_with("mark placed\nruns agent meet\n"), "{shell:?}: {stdout}");
            let inode = |path: &Path| path.metadata().unwrap().ino();
            assert_eq!(inode(&installed_file) == inode(&other_host_file), should_preserve, "{shell:?}");
            assert_eq!(std::fs::read_dir(&cache_dir).unwrap().count(), 1, "{shell:?}");
        }
    }
}

#[test]
fn corrupt_upload_is_reported_and_removed() {
    let flip_last_bit = |chunk: &mut Vec<u8>| {
        if let Some(last) = chunk.last_mut() {
            *last ^= 1;
        }
    };
    let run_corrupted_upload = |chunk_time| {
        let home = tempfile::tempdir().unwrap();
        let stdout = bootstrap_with("", &["sh"], home.path(), chunk_time, flip_last_bit);
        assert_eq!(std::fs::read_dir(home.path().join(".cache/titan")).unwrap().count(), 0, "{stdout}");
        stdout
    };
    assert!(run_corrupted_upload(FAST_LINK).contains("mark failed the uploaded agent is corrupt"));
    // In a compressed chunk, gzip detects the corruption before the checksum does.
    let stdout = run_corrupted_upload(SLOW_LINK);
    assert!(stdout.contains("mark failed the agent upload to ") && stdout.contains(" is incomplete"), "{stdout}");
}

/// The fake `head` reads ahead in the same way as BusyBox's.
#[test]
fn upload_works_if_head_reads_ahead() {
    let home = tempfile::tempdir().unwrap();
    let bin_dir = tempfile::tempdir().unwrap();
    let fake_head_script = "#!/bin/sh\nf=$(mktemp)\nwhile [ $(wc -c <$f) -lt $2 ]; do dd bs=65536 count=1 2>/dev/null >>$f; done\n\
                /usr/bin/head -c $2 $f\nrm $f\n";
    write_program(&bin_dir.path().join("head"), fake_head_script);
    let set_path = format!("PATH='{}':$PATH\n", bin_dir.path().display());
    let stdout = bootstrap_with(&set_path, &["sh"], home.path(), SLOW_LINK, |_| {});
    assert!(stdout.ends_with("mark placed\nruns agent meet\n"), "{stdout}");
}

#[test]
fn incomplete_upload_is_reported_and_removed() {
    let home = tempfile::tempdir().unwrap();
    let output = run_script(
        "sh",
        &start_script("mark", "meet", &[fake_binary(b"x")], &BTreeMap::new(), None, UPLOAD_TIMEOUT),
        home.path(),
    );
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(stdout.contains("mark failed the agent upload to ") && stdout.contains(" is incomplete"), "{output:?}");
    assert_eq!(
        std::fs::read_dir(home.path().join(".cache/titan")).unwrap().count(),
        0,
        "the partial upload was not removed"
    );
}

/// The script deletes `$_titan_temp` on exit, so it must not inherit that variable from the host's environment.
#[test]
fn cleanup_after_full_disk_preserves_user_files() {
    let home = tempfile::tempdir().unwrap();
    let bin_dir = tempfile::tempdir().unwrap();
    let fake_df_script = "#!/bin/sh\nprintf 'head\\nfs 100 90 10 90%% /\\n'\n";
    write_program(&bin_dir.path().join("df"), fake_df_script);
    let user_file = home.path().join("theirs");
    std::fs::write(&user_file, "x").unwrap();
    let script = format!(
        "export _titan_temp='{}' _titan_dir=/ _titan_cksum=1 PATH='{}':$PATH\n",
        user_file.display(),
        bin_dir.path().display()
    ) + &start_script("mark", "meet", &[fake_binary(b"x")], &BTreeMap::new(), None, UPLOAD_TIMEOUT);
    let output = run_script("sh", &script, home.path());
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(stdout.contains("mark nowhere ") && stdout.contains("no space left"), "{output:?}");
    assert!(user_file.exists());
}

/// BusyBox uses `timeout -t SECONDS` before version 1.30, and `timeout SECONDS` from then on.
#[test]
fn supports_old_and_new_timeout_syntax() {
    let old_syntax_check = "[ \"$1\" = -t ] || exit 127\necho old >>\"$0.log\"\nshift\n";
    for (syntax, syntax_check) in
        [("new", "[ \"$1\" != -t ] || exit 125\necho new >>\"$0.log\"\n"), ("old", old_syntax_check)]
    {
        let home = tempfile::tempdir().unwrap();
        let bin_dir = tempfile::tempdir().unwrap();
        write_program(
            &bin_dir.path().join("timeout"),
            &format!("#!/bin/sh\n{syntax_check}exec /usr/bin/timeout \"$@\"\n"),
        );
        let set_path = format!("PATH='{}':$PATH\n", bin_dir.path().display());
        for shell in installed_shells() {
            let stdout = bootstrap_with(&set_path, shell, home.path(), SLOW_LINK, |_| {});
            assert!(stdout.ends_with("runs agent meet\n"), "{syntax} {shell:?}: {stdout}");
            run_script("sh", &remove_agent_command(&fake_agent().file.hash), home.path());
        }
        let log = std::fs::read_to_string(bin_dir.path().join("timeout.log")).unwrap();
        assert!(log.lines().count() > 3 && log.lines().all(|line| line == syntax), "{log}");
    }
}

#[test]
fn busybox_installs_agent_and_aborts_stalled_upload() {
    if !titan_prerequisites::require_programs(&["busybox"]) {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let bin_dir = tempfile::tempdir().unwrap();
    for tool in ["sh", "timeout", "head"] {
        std::os::unix::fs::symlink(titan_prerequisites::find_program("busybox").unwrap(), bin_dir.path().join(tool))
            .unwrap();
    }
    let set_path = format!("PATH='{}':$PATH\n", bin_dir.path().display());
    let stdout = bootstrap_with(&set_path, &["busybox", "sh"], home.path(), SLOW_LINK, |_| {});
    assert!(stdout.ends_with("mark placed\nruns agent meet\n"), "{stdout}");

    // Stall once before a chunk and once in the middle of a chunk.
    for partial_upload in ["", "100 plain\nabc"] {
        let mut command = Command::new("busybox");
        command.arg("sh").env("HOME", home.path()).env_remove("XDG_CACHE_HOME");
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        let script = start_script("mark", "meet", &[fake_binary(b"x")], &BTreeMap::new(), None, Duration::from_secs(1));
        stdin.write_all((set_path.clone() + &script).as_bytes()).unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        assert!(lines.next().unwrap().starts_with("mark want "));
        stdin.write_all(partial_upload.as_bytes()).unwrap();
        assert!(lines.next().unwrap().ends_with(" is incomplete"));
        child.wait().unwrap();
    }
}

#[test]
fn every_shell_acknowledges_empty_chunks() {
    for shell in installed_shells().filter(|shell| shell.len() == 1) {
        let home = tempfile::tempdir().unwrap();
        let script = start_script("mark", "meet", &[fake_binary(b"x")], &BTreeMap::new(), None, UPLOAD_TIMEOUT);
        let mut command = Command::new(shell[0]);
        command.args(["-c", &script]).env("HOME", home.path()).env_remove("XDG_CACHE_HOME");
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(b"0 plain\n0 plain\n").unwrap();
        let stdout = String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap();
        assert!(stdout.contains("\nmark got\nmark got\nmark failed "), "{shell:?}: {stdout}");
    }
}

#[test]
fn reports_missing_dynamic_loader() {
    let program = std::fs::read("/bin/true").unwrap();
    let loader_name = b"/ld-linux";
    let offset = program.windows(loader_name.len()).position(|window| window == loader_name);
    if !titan_prerequisites::require(offset.is_some(), "a /bin/true that is linked against glibc") {
        return;
    }
    // Change the loader's path to one that does not exist.
    let mut patched_program = program;
    patched_program[offset.unwrap()..][..loader_name.len()].copy_from_slice(b"/ld-nowhe");
    let agent = fake_binary(&patched_program);
    for shell in installed_shells().filter(|shell| shell[0] != "zsh") {
        let home = tempfile::tempdir().unwrap();
        let cache_dir = home.path().join(".cache/titan");
        std::fs::create_dir_all(&cache_dir).unwrap();
        std::fs::write(cache_dir.join(format!("agent-{}", agent.file.hash)), &patched_program).unwrap();
        for path in [cache_dir.clone(), cache_dir.join(format!("agent-{}", agent.file.hash))] {
            std::fs::set_permissions(path, PermissionsExt::from_mode(0o700)).unwrap();
        }
        let env =
            BTreeMap::from([("a".to_owned(), "theirs".to_owned()), ("_titan_dir".to_owned(), "theirs".to_owned())]);
        let script = start_script("mark", "meet", std::slice::from_ref(&agent), &env, None, UPLOAD_TIMEOUT);
        let mut command = Command::new(shell[0]);
        command.args(&shell[1..]).args(["-c", &script]).env("HOME", home.path()).env_remove("XDG_CACHE_HOME");
        let output = command.output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(
            ["lib", "lib64"].iter().any(|lib| stderr.contains(&format!("{MISSING_LOADER_PREFIX}/{lib}/ld-nowhe"))),
            "{shell:?}: {stderr}"
        );
    }
}

/// Some builds of BusyBox lack `cksum`.
#[test]
fn upload_works_without_cksum() {
    let home = tempfile::tempdir().unwrap();
    let bin_dir = tempfile::tempdir().unwrap();
    for tool in ["sh", "uname", "id", "ls", "mkdir", "df", "chmod", "rm", "mv", "head", "wc", "gzip", "timeout"] {
        let path_var = std::env::var_os("PATH").unwrap();
        let tool_path = std::env::split_paths(&path_var).map(|dir| dir.join(tool)).find(|file| file.is_file()).unwrap();
        std::os::unix::fs::symlink(tool_path, bin_dir.path().join(tool)).unwrap();
    }
    let set_path = format!("PATH='{}'\n", bin_dir.path().display());
    let stdout = bootstrap_with(&set_path, &["sh"], home.path(), SLOW_LINK, |_| {});
    assert!(stdout.ends_with("mark placed\nruns agent meet\n"), "{stdout}");
}

#[test]
fn reports_target_without_agent() {
    let home = tempfile::tempdir().unwrap();
    let script = start_script("mark", "meet", &[], &BTreeMap::new(), None, UPLOAD_TIMEOUT);
    let output = run_script("sh", &script, home.path());
    assert!(String::from_utf8_lossy(&output.stdout).starts_with("mark target Linux "));
}

#[test]
fn skips_symlinked_or_world_readable_cache() {
    use std::os::unix::fs::symlink;
    let home = tempfile::tempdir().unwrap();
    let link_target = home.path().join("elsewhere");
    std::fs::create_dir_all(home.path().join(".cache")).unwrap();
    std::fs::create_dir(&link_target).unwrap();
    symlink(&link_target, home.path().join(".cache/titan")).unwrap();
    let script = start_script("mark", "meet", &[fake_binary(b"x")], &BTreeMap::new(), None, UPLOAD_TIMEOUT);
    // The script gets no upload, so it fails with a message that names the directory that it chose.
    let uses_home_cache = |home: &Path| {
        String::from_utf8_lossy(&run_script("sh", &script, home).stdout).contains(".cache/titan is incomplete")
    };
    assert!(uses_home_cache(tempfile::tempdir().unwrap().path()), "a private cache was not used");
    assert!(!uses_home_cache(home.path()), "the symlinked cache was used");
    let world_readable_home = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(world_readable_home.path().join(".cache/titan")).unwrap();
    std::fs::set_permissions(world_readable_home.path().join(".cache/titan"), PermissionsExt::from_mode(0o755))
        .unwrap();
    assert!(!uses_home_cache(world_readable_home.path()), "the world-readable cache was used");
}

#[test]
fn accepts_cache_with_setgid_bit() {
    let home = tempfile::tempdir().unwrap();
    std::fs::create_dir(home.path().join(".cache")).unwrap();
    std::fs::set_permissions(home.path().join(".cache"), PermissionsExt::from_mode(0o2775)).unwrap();
    let stdout = bootstrap(&["sh"], home.path());
    assert!(stdout.ends_with("mark placed\nruns agent meet\n"), "{stdout}");
    let mode = std::fs::metadata(home.path().join(".cache/titan")).unwrap().permissions().mode();
    assert_eq!((mode & 0o7777, std::fs::read_dir(home.path().join(".cache/titan")).unwrap().count()), (0o2700, 1));
}

#[test]
fn probe_creates_no_files() {
    let home = tempfile::tempdir().unwrap();
    let output = run_script("sh", &probe_script("mark", &[fake_binary(b"x")]), home.path());
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(stdout.contains("mark fact cores ") && stdout.ends_with("mark end\n"), "{output:?}");
    assert_eq!(std::fs::read_dir(home.path()).unwrap().count(), 0);
}

#[test]
fn clean_deletes_only_titan_files() {
    const LIST_ONLY: bool = false;
    const DELETE: bool = true;
    let home = tempfile::tempdir().unwrap();
    let cache_dir = home.path().join(".cache/titan");
    std::fs::create_dir_all(cache_dir.join("blobs/ab")).unwrap();
    std::fs::set_permissions(&cache_dir, PermissionsExt::from_mode(0o700)).unwrap();
    for file in ["agent-1", ".agent-x", "blobs/ab/c", "mine"] {
        std::fs::write(cache_dir.join(file), "x").unwrap();
    }
    let run_clean_script =
        |script: String| String::from_utf8_lossy(&run_script("sh", &script, home.path()).stdout).into_owned();
    let listing = run_clean_script(clean_script("mark", &CleanupScope::Everything, LIST_ONLY));
    assert!(
        listing.contains("mark fact cache1 ") && listing.contains(&format!(" {}\n", cache_dir.display())),
        "{listing}"
    );
    assert!(listing.ends_with("mark end\n"), "{listing}");
    assert_eq!(std::fs::read_dir(&cache_dir).unwrap().count(), 4, "listing must not delete files");
    run_clean_script(clean_script("mark", &CleanupScope::Everything, DELETE));
    let remaining_files: Vec<_> =
        std::fs::read_dir(&cache_dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(remaining_files, ["mine"]);
}

#[test]
fn clean_works_in_zsh_without_partial_upload() {
    if !titan_prerequisites::require_programs(&["zsh"]) {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let cache_dir = home.path().join(".cache/titan");
    titan_fs::create_private_dir_all(&cache_dir).unwrap();
    std::fs::write(cache_dir.join("agent-1"), "x").unwrap();
    let output = run_script("zsh", &clean_script("mark", &CleanupScope::Everything, true), home.path());
    assert!(output.stdout.ends_with(b"mark end\n") && !cache_dir.exists(), "{output:?}");
}

/// Returns an agent that needs its own libraries. Its fake loader passes the self-check, and otherwise runs `command`.
fn dynamic_agent(command: &str) -> HostBinary {
    let library = |name: &str, content: &str| SharedLibrary {
        name: name.to_owned(),
        file: UploadFile::from_bytes(content.as_bytes()),
    };
    let loader =
        format!("#!/bin/sh\nif [ \"$5\" = {SELF_CHECK_ARG} ]; then echo {SELF_CHECK_PASSED}; else {command}; fi\n");
    let libraries = vec![library("it's a.so", "library"), library(LOADER, &loader)];
    HostBinary { libraries, ..fake_binary(b"#!/bin/sh\nexit 1\n") }
}

/// Returns the start script for `agent`, which is listed after an agent for another platform.
fn start_script_for(agent: &HostBinary, env: &BTreeMap<String, String>, workdir: Option<&Path>) -> String {
    let binaries = [HostBinary { uname: "Linux other", ..fake_binary(b"x") }, agent.clone()];
    start_script("mark", "meet", &binaries, env, workdir, UPLOAD_TIMEOUT)
}

/// Returns every word in `script` that could be the name of one of its variables.
fn lowercase_names(script: &str) -> BTreeSet<&str> {
    let words = script.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let is_name = |word: &&str| {
        !word.starts_with(|c: char| c.is_ascii_digit()) && word.contains(|c: char| c.is_ascii_lowercase())
    };
    words.filter(is_name).collect()
}

#[test]
fn every_shell_installs_and_caches_libraries() {
    let agent = dynamic_agent("echo runs \"$@\"");
    let script = start_script_for(&agent, &BTreeMap::new(), None);
    for shell in installed_shells() {
        let home = tempfile::tempdir().unwrap();
        let agent_path = format!("{}/.cache/titan/agent-{}", home.path().display(), agent.file.hash);
        let command = format!("runs --library-path {agent_path}.{EXTENSION} {agent_path} agent meet\n");
        let stdout = serve_uploads(&script, &agent, shell, home.path(), FAST_LINK, |_| {});
        assert!(stdout.ends_with(&format!("mark placed\n{command}")), "{shell:?}: {stdout}");
        assert_eq!(std::fs::read_to_string(format!("{agent_path}.{EXTENSION}/it's a.so")).unwrap(), "library");
        let stdout = serve_uploads(&script, &agent, shell, home.path(), FAST_LINK, |_| {});
        assert_eq!(stdout, format!("mark have\n{command}"), "{shell:?}");
    }
}

#[test]
fn agent_inherits_exported_variables_unchanged() {
    let agent = dynamic_agent("env");
    let script = start_script_for(&agent, &BTreeMap::new(), None);
    // zsh reserves `status` and `path`, so the script cannot use them either.
    let is_free = |name: &&str| !name.starts_with("_titan_") && !["status", "path"].contains(name);
    let names: Vec<&str> = lowercase_names(&script).into_iter().filter(is_free).collect();
    let preamble = format!("export {}=theirs\n", names.join("=theirs "));
    for shell in installed_shells() {
        let home = tempfile::tempdir().unwrap();
        for outcome in ["mark placed\n", "mark have\n"] {
            let stdout = serve_uploads(&(preamble.clone() + &script), &agent, shell, home.path(), FAST_LINK, |_| {});
            assert!(stdout.contains(outcome) && !stdout.contains("\n_titan_"), "{shell:?}: {stdout}");
            for name in &names {
                assert!(stdout.contains(&format!("\n{name}=theirs\n")), "{shell:?} changed {name}");
            }
        }
    }
}

#[test]
fn variables_named_like_those_of_the_script_do_not_affect_it() {
    // Stripping comments and indentation must not apply to values.
    const VALUE: &str = "it's $HOME\n\n  # not a comment";
    let agent = dynamic_agent("echo \"$4 $5\"; env");
    let plain_script = start_script_for(&agent, &BTreeMap::new(), None);
    let names: Vec<&str> =
        lowercase_names(&plain_script).into_iter().filter(|name| name.starts_with("_titan_")).collect();
    let env = names.iter().map(|name| ((*name).to_owned(), VALUE.to_owned())).collect();
    let script = format!("export {}=inherited\n", names.join("=inherited ")) + &start_script_for(&agent, &env, None);
    for shell in installed_shells() {
        let home = tempfile::tempdir().unwrap();
        let stdout = serve_uploads(&script, &agent, shell, home.path(), FAST_LINK, |_| {});
        assert!(stdout.contains("mark placed\nagent meet\n"), "{shell:?}: {stdout}");
        for name in &names {
            assert!(stdout.contains(&format!("\n{name}={VALUE}\n")), "{shell:?} changed {name}");
        }
    }
}

/// shellcheck sees one file at a time, so it cannot detect a misspelled or missing parameter.
#[test]
fn scripts_assign_every_variable_that_they_use() {
    let scripts = [
        start_script_for(&dynamic_agent(":"), &BTreeMap::new(), None),
        probe_script("mark", &[]),
        clean_script("mark", &CleanupScope::Everything, true),
        remove_agent_command("hash"),
    ];
    for script in &scripts {
        for name in lowercase_names(script).into_iter().filter(|name| name.starts_with("_titan_")) {
            // `for` and `read` assign a name that stands alone.
            assert!(script.contains(&format!("{name}=")) || script.contains(&format!(" {name} ")), "{name}");
        }
    }
}

#[test]
fn agent_starts_in_workdir_with_original_umask() {
    let agent = fake_binary(b"#!/bin/sh\necho \"${PWD##*/}\"; umask\n");
    let script = "umask 027\n".to_owned() + &start_script_for(&agent, &BTreeMap::new(), Some(Path::new("~/it's $x")));
    for shell in installed_shells() {
        let home = tempfile::tempdir().unwrap();
        let workdir = home.path().join("it's $x");
        let stdout = serve_uploads(&script, &agent, shell, home.path(), FAST_LINK, |_| {});
        assert_eq!(stdout, format!("mark workdir {}\n", workdir.display()), "{shell:?}");
        std::fs::create_dir(workdir).unwrap();
        let stdout = serve_uploads(&script, &agent, shell, home.path(), FAST_LINK, |_| {});
        assert!(stdout.ends_with("mark placed\nit's $x\n0027\n"), "{shell:?}: {stdout}");
    }
}

#[test]
fn remove_agent_command_is_one_line() {
    assert!(!remove_agent_command("hash").contains('\n'));
}
