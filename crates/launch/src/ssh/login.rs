//! A login by ssh, kept as long as it may fail, to find out the reason from what ssh says.

use std::ffi::OsString;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use titan_config::cluster::SshOptions;
use titan_config::text::printable;

use super::access::{Access, Refusal};
use super::keys;
use super::options::{Destination, SSH, UserConfig};
use crate::complaints::RefusalCause;
use crate::script::quote;
use crate::{LaunchError, child, complaints};

/// Exit code of ssh when the login has failed. All other codes come from the other end.
const FAILED: i32 = 255;

#[derive(Debug)]
pub struct Login {
    destination: Destination,
    config: UserConfig,
    options: SshOptions,
    /// File with ssh's own messages. Its stderr also has those of the host, and of the program that makes the way.
    log: Temporary,
}

impl Login {
    pub(crate) fn new(destination: &Destination, config: UserConfig, options: &SshOptions, log: PathBuf) -> Self {
        Self { destination: destination.clone(), config, options: options.clone(), log: Temporary(log) }
    }

    /// Returns the arguments for any ssh to this host, the destination last.
    pub(crate) fn arguments(&self) -> Vec<OsString> {
        let own = [OsString::from("-E"), self.log.0.clone().into()].into_iter();
        let config = self.config.arguments().into_iter().map(OsString::from);
        own.chain(config).chain(self.destination.arguments(&self.options)).collect()
    }

    /// True if ssh itself has complained.
    pub(crate) fn has_failed(&self) -> bool {
        complaints::is_one(&read(&self.log.0))
    }

    /// Finds the reason of the failure. If another ssh makes the way, its messages may be lost, or be about another
    /// host. Then each host on the way is asked, and the first that fails is the reason.
    pub(crate) async fn why(&self, beside: &str) -> LaunchError {
        let said = read(&self.log.0);
        if self.config.has_proxy() && complaints::is_of_the_way(&said) {
            if let Some(error) = self.ask_hops().await {
                return error;
            }
            if let Some(error) = self.ask_again().await {
                return error;
            }
        }
        self.record(complaints::explain(&self.destination.typed(), &said, beside), &self.config).await
    }

    /// Records the error if it is a refusal, and completes its hint. `config` is that of the host that has refused.
    async fn record(&self, mut error: LaunchError, config: &UserConfig) -> LaunchError {
        let Some(cause) = RefusalCause::of(&error) else { return error };
        let agent_keys = keys::in_agent().await;
        let can_prompt = match cause {
            RefusalCause::Credentials { accepts_key, accepts_password } => {
                let locked = if accepts_key { keys::find_locked(config, &agent_keys).await } else { None };
                if let Some(key) = &locked {
                    let key = quote(&printable(&key.to_string_lossy()));
                    error.hint = Some(format!("your key is protected by a passphrase; unlock it with: ssh-add {key}"));
                }
                accepts_password || locked.is_some()
            }
            RefusalCause::UnknownHostKey => config.asks_about_host_keys(),
            RefusalCause::Other => false,
        };
        Access::of(&self.destination, &self.options).record_refusal(Refusal {
            error: error.clone(),
            can_prompt,
            agent_keys,
        });
        error
    }

    async fn ask_hops(&self) -> Option<LaunchError> {
        // User, port and key are those of the host itself, not of the hosts on the way.
        let options =
            SshOptions { user: None, port: None, keyfile: None, jump_hosts: Vec::new(), ..self.options.clone() };
        let hops = self.config.hops();
        for (place, hop) in hops.iter().enumerate() {
            let jump_hosts = hops[..place].iter().map(|hop| (**hop).to_string()).collect();
            let options = SshOptions { jump_hosts, ..options.clone() };
            let config = hop.user_config(&options).await.ok()?;
            if let Some((log, beside)) = self.ask("ControlMaster=no", hop, &config, &options).await {
                let error = complaints::explain(&hop.typed(), &log, &beside);
                let reason = format!("jump host {}: {}", **hop, error.reason);
                return Some(self.record(LaunchError { reason, ..error }, &config).await);
            }
        }
        None
    }

    /// Logs in once more without a master. A master with ControlPersist throws away the messages of the program that
    /// makes its way, and a plain login keeps them. Returns None if this login works.
    async fn ask_again(&self) -> Option<LaunchError> {
        let (log, beside) = self.ask("ControlPath=none", &self.destination, &self.config, &self.options).await?;
        Some(self.record(complaints::explain(&self.destination.typed(), &log, &beside), &self.config).await)
    }

    /// Logs in and does nothing. Returns None if that works, otherwise ssh's own messages and those that came beside
    /// them. They go to files, not pipes: the user's configuration may keep the connection open for others, and it
    /// would hold the pipes.
    async fn ask(
        &self,
        option: &str,
        destination: &Destination,
        config: &UserConfig,
        options: &SshOptions,
    ) -> Option<(String, String)> {
        let [log, beside] = ["why", "beside"].map(|end| Temporary(self.log.0.with_extension(end)));
        let mut command = child::detached(SSH);
        command.args(["-T", "-o", option, "-E"]).arg(&log.0);
        command.args(config.arguments()).args(destination.arguments(options)).arg("true");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&beside.0).ok()?).kill_on_drop(true);
        let status = command.status().await.ok()?;
        (status.code() == Some(FAILED)).then(|| (read(&log.0), read(&beside.0)))
    }
}

/// A file that is deleted when this is dropped.
#[derive(Debug)]
struct Temporary(PathBuf);

impl Drop for Temporary {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

fn read(file: &Path) -> String {
    fs::read(file).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
}
