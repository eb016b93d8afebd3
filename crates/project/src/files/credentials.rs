//! Keeps the user's credentials on this machine, unless the user names them.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use ignore::gitignore::Gitignore;
use memchr::memmem;
use titan_proto::files::LocalPath;
use titan_spec::batch::{Batch, InputSpec, Job};
use titan_spec::glob::compile_excludes;
use titan_spec::paths::path_from_bytes;

use super::InputError;
use super::listing::{InputFile, InputFileKind};
use super::project::SharedFiles;

/// The files that programs keep credentials in, in the syntax of `.gitignore`.
const CREDENTIAL_PATTERNS: &[&str] = &[
    // Environment files, apart from their templates.
    ".env",
    ".env.*",
    "!.env*.example",
    "!.env*.sample",
    "!.env*.template",
    "!.env*.dist",
    // Shell histories.
    ".*sh_history",
    ".*sql_history",
    ".python_history",
    ".history",
    ".histfile",
    ".zhistory",
    "fish_history",
    // Key stores. Other private keys are recognized by their contents.
    "*.jks",
    "*.p12",
    "*.pfx",
    "**/.gnupg/**",
    // Logins.
    ".boto",
    ".git-credentials",
    ".my.cnf",
    ".netrc",
    ".pgpass",
    ".pypirc",
    ".s3cfg",
    ".vault-token",
    "kaggle.json",
    "rclone.conf",
    "**/.aws/credentials",
    "**/.aws/*/cache/*",
    "**/.azure/*token*",
    "**/.cargo/credentials*",
    "**/.docker/config.json",
    "**/.kube/config",
    "**/gcloud/*credentials*",
    "**/gcloud/access_tokens.db",
    "**/gh/hosts.yml",
    "**/huggingface/*token*",
    "**/.huggingface/token",
];
/// A larger file is not searched for a private key. This fits a key with its chain of certificates.
const MAX_KEY_FILE_BYTES: u64 = 32 << 10;
/// A smaller file cannot hold one.
const MIN_KEY_FILE_BYTES: u64 = 32;
const PEM_START: &[u8] = b"-----BEGIN ";
/// The `--exclude` pattern with which `--sync` sends nothing, and only downloads what tasks write.
const EXCLUDE_ALL: &str = "/*";

/// Fails if a job would sync the home directory or one of its ancestors to a remote host.
pub(crate) fn check_project_root(batch: &Batch, job: &Job) -> Result<(), InputError> {
    let syncs_files = job.sync.as_ref().is_some_and(|sync| !sync.exclude.iter().any(|pattern| pattern == EXCLUDE_ALL));
    if !syncs_files || batch.cluster.is_local() {
        return Ok(());
    }
    let home = std::env::home_dir().and_then(|home| home.canonicalize().ok());
    match home.zip(batch.root.canonicalize().ok()) {
        Some((home, root)) if home.starts_with(&root) => Err(InputError::HomeDirectory(root)),
        _ => Ok(()),
    }
}

/// Fails if `shared_files` would send credentials to a remote host, and the user has not named them.
pub fn check(batch: &Batch, shared_files: &SharedFiles) -> Result<(), InputError> {
    if batch.cluster.is_local() {
        return Ok(());
    }
    let unnamed_files = shared_files.files.iter().filter(|file| shared_files.unnamed_paths.contains(&file.task_path));
    let credentials = unnamed_files.filter(|file| holds_credentials(file) && !is_task_input(batch, &file.task_path));
    let paths: Vec<Vec<u8>> = credentials.map(|file| local_path(batch, file)).collect();
    if paths.is_empty() { Ok(()) } else { Err(InputError::Credentials(paths)) }
}

/// Fails if any of `copies`, each a task path and its contents, holds credentials that no task's input names.
pub(crate) fn check_copies<'a>(
    batch: &Batch,
    copies: impl Iterator<Item = (&'a [u8], &'a [u8])>,
) -> Result<(), InputError> {
    let mut paths = BTreeSet::new();
    for (task_path, contents) in copies {
        let path = batch.root.join(path_from_bytes(task_path));
        if is_credential_file(&path, contents.len() as u64, || Some(contents.to_vec()))
            && !is_task_input(batch, task_path)
        {
            paths.insert(task_path.to_vec());
        }
    }
    if paths.is_empty() { Ok(()) } else { Err(InputError::Credentials(paths.into_iter().collect())) }
}

fn local_path(batch: &Batch, file: &InputFile) -> Vec<u8> {
    LocalPath::in_project(&batch.root, &file.local_path).to_vec()
}

/// Returns true if an input of every task of some job names the file.
fn is_task_input(batch: &Batch, task_path: &[u8]) -> bool {
    batch.jobs.iter().any(|job| {
        let fixed_paths = job.inputs.iter().filter_map(InputSpec::source).filter(|path| !path.has_placeholders());
        let mut inputs = fixed_paths.flat_map(|path| path.inputs(&[], 1, &job.derived.project_dir)).flatten();
        inputs.any(|input| input.pattern.as_literal().is_some_and(|path| path.encloses(task_path)))
    })
}

fn holds_credentials(file: &InputFile) -> bool {
    let InputFileKind::File { stamp } = file.kind else { return false };
    // A file that cannot be read cannot be sent either.
    is_credential_file(&file.local_path, stamp.size_bytes, || fs::read(&file.local_path).ok())
}

fn is_credential_file(path: &Path, size_bytes: u64, read: impl FnOnce() -> Option<Vec<u8>>) -> bool {
    static MATCHER: LazyLock<Gitignore> = LazyLock::new(|| {
        let patterns: Vec<String> = CREDENTIAL_PATTERNS.iter().map(ToString::to_string).collect();
        compile_excludes(Path::new(""), &patterns).expect("the patterns are valid")
    });
    // The directories above the project count too, because the project may be `~/.aws`.
    if size_bytes > 0 && MATCHER.matched(path, /* is_dir */ false).is_ignore() {
        return true;
    }
    // A module is needed whatever it contains, and its keys are usually those of its tests.
    let is_searched = (MIN_KEY_FILE_BYTES..=MAX_KEY_FILE_BYTES).contains(&size_bytes) && !is_python_module(path);
    is_searched && read().is_some_and(|contents| has_secret(path, &contents))
}

pub(super) fn is_python_module(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "py" || extension == "so")
}

fn has_secret(path: &Path, contents: &[u8]) -> bool {
    let contains = |text: &str| memmem::find(contents, text.as_bytes()).is_some();
    // Text that only mentions a header, such as a parser or a manual, has no line that starts with it.
    let starts_key = |line: &[u8]| {
        let is_pem_key = line.starts_with(PEM_START) && memmem::find(line, b"PRIVATE KEY").is_some();
        is_pem_key || line.starts_with(b"PuTTY-User-Key-File-") || line.starts_with(b"AGE-SECRET-KEY-")
    };
    let is_service_account = contains("\"private_key\"") && contains("-----BEGIN PRIVATE KEY-----\\n");
    // A project's `.npmrc` often has only settings, or takes its token from the environment.
    let has_npm_token = path.ends_with(".npmrc") && (contains("_auth") || contains("_password")) && !contains("=${");
    let has_embedded_key = memmem::find_iter(contents, PEM_START).any(|offset| starts_with_key(&contents[offset..]));
    contents.split(|byte| *byte == b'\n').any(starts_key) || has_embedded_key || is_service_account || has_npm_token
}

/// Returns true for the header of a private key that is followed by a line of Base64, however the text around it is
/// indented or quoted, as in YAML or in a shell variable.
fn starts_with_key(text: &[u8]) -> bool {
    const MAX_HEADER_BYTES: usize = 48;
    /// This spans the attributes of an encrypted key, and the first line after them.
    const SEARCHED_BYTES: usize = 320;
    const MIN_BASE64_LINE_BYTES: usize = 60;
    let prefix = |length: usize| &text[..length.min(text.len())];
    let mut runs = prefix(SEARCHED_BYTES).split(|byte| !byte.is_ascii_alphanumeric() && !b"+/".contains(byte));
    memmem::find(prefix(MAX_HEADER_BYTES), b"PRIVATE KEY").is_some()
        && runs.any(|run| run.len() >= MIN_BASE64_LINE_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "-----BEGIN OPENSSH PRIVATE KEY-----\r\nb3BlbnNzaC1rZXktdjEAAAAA\r\n";

    fn is_refused(name: &str, contents: &str) -> bool {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, contents).unwrap();
        let metadata = path.metadata().unwrap();
        holds_credentials(&InputFile::new(name.into(), path, &metadata).unwrap().unwrap())
    }

    #[test]
    fn well_known_files_are_recognized_at_any_depth() {
        for name in [".env", "a/.env.local", ".bash_history", "a/.aws/credentials", ".kube/config", ".gnupg/a/b.key"] {
            assert!(is_refused(name, "x"), "{name}");
        }
        for name in
            [".env.example", ".env/bin/tool", "a.env.py", "credentials", "config", ".price_history", ".Rhistory"]
        {
            assert!(!is_refused(name, "x"), "{name}");
        }
        assert!(!is_refused(".env", ""));
    }

    #[test]
    fn private_keys_are_recognized_under_any_name() {
        let chain = format!("-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n{KEY}");
        let account = r#"{"type": "service_account", "private_key": "-----BEGIN PRIVATE KEY-----\nMIIE\n"}"#;
        let token = "//packages.example.com/:_authToken=0123456789";
        for (name, contents) in [("deploy", KEY), ("server.pem", &chain), ("project.json", account), (".npmrc", token)]
        {
            assert!(is_refused(name, contents), "{name}");
        }
        let (header, body) = ("-----BEGIN EC PRIVATE KEY-----", "MHcC+/AQ".repeat(8));
        assert!(is_refused("values.yaml", &format!("tls:\n  key: |\n    {header}\n    {body}\n")));
        assert!(is_refused("settings.sh", &format!("KEY=\"{header}\\n{body}\\n\"")));
        assert!(!is_refused("README.md", &format!("A key looks like this:\n\n    {header}\n    MHcC...\n")));
        let parser = "const HEADER = '-----BEGIN RSA PRIVATE KEY-----';";
        let public_key = "-----BEGIN PUBLIC KEY-----\nMFkwEwYHKoZIzj0CAQ\n";
        for (name, contents) in [("parse.js", parser), ("key.pem", public_key), ("test_tls.py", KEY)] {
            assert!(!is_refused(name, contents), "{name}");
        }
    }
}
