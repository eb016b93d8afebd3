//! Tracks an ssh login in progress, and diagnoses a failure from ssh's log.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use titan_config::cluster::SshOptions;
use titan_config::text::printable;
use titan_proto::shell;

use super::history::{LoginHistory, LoginRefusal};
use super::keys;
use super::options::{SSH, SshDestination, SshUserConfig};
use crate::ssh_errors::{LoginFailure, RefusalCause};
use crate::{LaunchError, child, ssh_errors};

/// The exit code of ssh when the login has failed. Any other code comes from the remote command.
const SSH_ERROR_EXIT_CODE: i32 = 255;
/// Maximum amount of a log that is read.
const MAX_LOG_BYTES: u64 = 64 << 10;

/// The settings and the log of one ssh login.
#[derive(Debug)]
pub struct SshLogin {
    destination: SshDestination,
    config: SshUserConfig,
    options: SshOptions,
    /// The file to which ssh writes its own messages (`-E`), separating them from the stderr output of the host and of
    /// any proxy.
    log_file: TempLogFile,
}

impl SshLogin {
    pub(crate) fn new(
        destination: &SshDestination,
        config: SshUserConfig,
        options: &SshOptions,
        log_path: PathBuf,
    ) -> Self {
        Self { destination: destination.clone(), config, options: options.clone(), log_file: TempLogFile(log_path) }
    }

    /// Returns the ssh arguments for this login. The destination comes last.
    pub(crate) fn arguments(&self) -> Vec<OsString> {
        let log_args = [OsString::from("-E"), self.log_file.0.clone().into()].into_iter();
        let config_args = self.config.override_arguments().into_iter().map(OsString::from);
        log_args.chain(config_args).chain(self.destination.non_interactive_arguments(&self.options)).collect()
    }

    /// Returns `true` if ssh has logged a known error.
    pub(crate) fn has_logged_known_error(&self) -> bool {
        ssh_errors::contains_known_error(&read_log(&self.log_file.0))
    }

    /// Determines why the login failed.
    ///
    /// If the connection goes through a proxy, the proxy's messages may be lost or may refer to another host. In that
    /// case, this tries each jump host in turn and reports the first one that fails.
    pub(crate) async fn diagnose(&self, stderr: &str) -> LaunchError {
        let log = read_log(&self.log_file.0);
        if self.config.has_proxy() && ssh_errors::may_be_proxy_failure(&log) {
            if let Some(error) = self.probe_jump_hosts().await {
                return error;
            }
            if let Some(error) = self.probe_without_master().await {
                return error;
            }
        }
        self.record_if_refused(
            ssh_errors::diagnose(&self.destination.hint_arguments(&self.options), &log, stderr),
            &self.config,
        )
        .await
    }

    /// If `failure` is a refused login, refines its hint and records it in the login history. `config` must belong to
    /// the host that refused the login.
    async fn record_if_refused(&self, failure: LoginFailure, config: &SshUserConfig) -> LaunchError {
        let LoginFailure { mut error, refusal_cause } = failure;
        let Some(cause) = refusal_cause else { return error };
        let ssh_agent_keys = keys::list_ssh_agent_keys().await;
        let prompt_may_help = match cause {
            RefusalCause::Credentials { accepts_key, accepts_password } => {
                let locked_key = if accepts_key { keys::find_locked_key(config, &ssh_agent_keys).await } else { None };
                if let Some(key) = &locked_key {
                    let key = shell::quote(&printable(&key.to_string_lossy()));
                    error.hint = Some(format!("your key is protected by a passphrase; unlock it with: ssh-add {key}"));
                }
                accepts_password || locked_key.is_some()
            }
            RefusalCause::UnknownHostKey => config.asks_about_host_keys(),
            RefusalCause::Other => false,
        };
        LoginHistory::for_destination(&self.destination, &self.options).record_refusal(LoginRefusal {
            error: error.clone(),
            prompt_may_help,
            ssh_agent_keys,
        });
        error
    }

    /// Logs in to each jump host in turn, and returns the error of the first one that fails.
    async fn probe_jump_hosts(&self) -> Option<LaunchError> {
        // The configured user, port and key apply only to the final destination, not to jump hosts.
        let mut options = self.options.clone();
        (options.user, options.port, options.keyfile) = (None, None, None);
        let jump_hosts = self.config.jump_hosts();
        for (index, jump_host) in jump_hosts.iter().enumerate() {
            options.jump_hosts = jump_hosts[..index].iter().map(|jump_host| (**jump_host).to_string()).collect();
            let config = jump_host.user_config(&options).await.ok()?;
            if let Some((log, stderr)) = self.probe_login("ControlMaster=no", jump_host, &config, &options).await {
                let mut failure = ssh_errors::diagnose(&jump_host.hint_arguments(&options), &log, &stderr);
                failure.error.reason = format!("jump host {}: {}", **jump_host, failure.error.reason);
                return Some(self.record_if_refused(failure, &config).await);
            }
        }
        None
    }

    /// Repeats the login without connection sharing, because a ControlMaster with `ControlPersist` discards the
    /// messages of its proxy. Returns `None` if the login succeeds.
    async fn probe_without_master(&self) -> Option<LaunchError> {
        let (log, stderr) =
            self.probe_login("ControlPath=none", &self.destination, &self.config, &self.options).await?;
        Some(
            self.record_if_refused(
                ssh_errors::diagnose(&self.destination.hint_arguments(&self.options), &log, &stderr),
                &self.config,
            )
            .await,
        )
    }

    /// Logs in with the ssh option `control_option` and runs `true`. Returns ssh's log and stderr if the login fails.
    ///
    /// The output goes to files rather than pipes, because the user's configuration may keep the connection running in
    /// the background, where it would hold the pipes open.
    async fn probe_login(
        &self,
        control_option: &str,
        destination: &SshDestination,
        config: &SshUserConfig,
        options: &SshOptions,
    ) -> Option<(String, String)> {
        // The extensions only serve to give the two files distinct names.
        let [log_file, stderr_file] =
            ["why", "beside"].map(|extension| TempLogFile(self.log_file.0.with_extension(extension)));
        let mut command = child::detached_command(SSH);
        command.args(["-T", "-o", control_option, "-E"]).arg(&log_file.0);
        command.args(config.override_arguments()).args(destination.non_interactive_arguments(options)).arg("true");
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&stderr_file.0).ok()?)
            .kill_on_drop(true);
        let status = command.status().await.ok()?;
        (status.code() == Some(SSH_ERROR_EXIT_CODE)).then(|| (read_log(&log_file.0), read_log(&stderr_file.0)))
    }
}

/// A log file that is deleted when dropped.
#[derive(Debug)]
struct TempLogFile(PathBuf);

impl Drop for TempLogFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Returns the end of a file to which ssh or a host has written, or nothing if it cannot be read.
pub(super) fn read_log(path: &Path) -> String {
    let read_tail = || -> io::Result<Vec<u8>> {
        let mut file = File::open(path)?;
        file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(MAX_LOG_BYTES)))?;
        let mut bytes = Vec::new();
        file.take(MAX_LOG_BYTES).read_to_end(&mut bytes).map(|_| bytes)
    };
    String::from_utf8_lossy(&read_tail().unwrap_or_default()).into_owned()
}
