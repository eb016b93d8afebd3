//! The configuration of a simulated SSH host in a [`Testbed`](super::Testbed).

use super::tools;
use std::path::PathBuf;

/// The login shell of `worker`, the account that ssh logs in to. sshd uses the shell to run each remote command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoginShell {
    /// GNU bash, which reads `.bashrc` for ssh commands.
    Bash,
    /// dash, a minimal POSIX shell.
    Dash,
    /// zsh, which reads `.zshenv`.
    Zsh,
    /// fish, which is not POSIX-compatible.
    Fish,
    /// tcsh, which is not POSIX-compatible.
    Tcsh,
    /// `nologin`, which prints a message to stdout and exits with code 1.
    NoLogin,
    /// The program at this path.
    Other(PathBuf),
}

impl LoginShell {
    /// Returns the login shells that are installed, and reports each missing shell as skipped.
    pub fn installed() -> Vec<Self> {
        let shells = [Self::Bash, Self::Dash, Self::Zsh, Self::Fish, Self::Tcsh];
        shells
            .into_iter()
            .filter(|shell| titan_prerequisites::require_programs(&[&format!("{shell:?}").to_lowercase()]))
            .collect()
    }

    /// Returns the path of the shell, or `None` if it is not installed.
    pub fn find_path(&self) -> Option<PathBuf> {
        let name = match self {
            Self::Bash => "bash",
            Self::Dash => "dash",
            Self::Zsh => "zsh",
            Self::Fish => "fish",
            Self::Tcsh => "tcsh",
            Self::NoLogin => "nologin",
            Self::Other(path) => return Some(path.clone()),
        };
        tools::find_program(name)
    }
}

/// How a host's home directory is mounted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum HomeKind {
    /// A directory private to the host. It persists across power cycles.
    #[default]
    Private,
    /// A private directory, mounted `noexec`.
    NoExec,
    /// A private directory, mounted read-only.
    ReadOnly,
    /// A file system with no free space.
    Full,
    /// A file system that is too small for large files.
    Small {
        /// The size of the file system in KiB. Must be at least 4.
        kib: u32,
    },
    /// A directory shared by all hosts that use this variant.
    Shared,
}

/// A builder for the configuration of one host.
#[derive(Clone, Debug)]
pub struct HostSpec {
    pub(super) name: String,
    pub(super) shell: LoginShell,
    pub(super) home: HomeKind,
    /// Whether the temporary directories are mounted `noexec`, in addition to the home directory.
    pub(super) noexec_everywhere: bool,
    /// The relative path and the contents of each file to create in the home directory.
    pub(super) home_files: Vec<(PathBuf, String)>,
    pub(super) accepts_client_key: bool,
    pub(super) extra_sshd_config: String,
    pub(super) starts_sshd: bool,
    pub(super) starts_powered_on: bool,
    pub(super) chroot_dir: Option<PathBuf>,
}

impl HostSpec {
    /// Creates a spec with the defaults: bash, an empty private home directory, and an sshd that accepts the client's
    /// key.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            shell: LoginShell::Bash,
            home: HomeKind::Private,
            noexec_everywhere: false,
            home_files: Vec::new(),
            accepts_client_key: true,
            extra_sshd_config: String::new(),
            starts_sshd: true,
            starts_powered_on: true,
            chroot_dir: None,
        }
    }

    /// Sets the login shell.
    pub fn shell(mut self, shell: LoginShell) -> Self {
        self.shell = shell;
        self
    }

    /// Sets how the home directory is mounted.
    pub fn home(mut self, home: HomeKind) -> Self {
        self.home = home;
        self
    }

    /// Mounts the home directory, `/tmp`, `/var/tmp` and `/dev/shm` with `noexec`.
    pub fn noexec_everywhere(mut self) -> Self {
        self.home = HomeKind::NoExec;
        self.noexec_everywhere = true;
        self
    }

    /// Adds a file to the home directory. `path` is relative to that directory.
    pub fn home_file(mut self, path: impl Into<PathBuf>, text: impl Into<String>) -> Self {
        self.home_files.push((path.into(), text.into()));
        self
    }

    /// Adds rc files that print one line to stdout and one to stderr. This covers every shell except dash, which reads
    /// no rc file.
    pub fn noisy_rc_files(mut self) -> Self {
        const POSIX_RC: &str = "echo \"Welcome to $(hostname)!\"\necho 'You have mail.' >&2\n";
        const FISH_RC: &str = "echo 'Welcome!'\necho 'You have mail.' >&2\n";
        const TCSH_RC: &str = "echo 'Welcome.'\nsh -c 'echo You have mail. >&2'\n";
        let posix_files = [".bashrc", ".bash_profile", ".profile", ".zshenv"].map(|file| (file, POSIX_RC));
        let other_files = [(".config/fish/config.fish", FISH_RC), (".tcshrc", TCSH_RC)];
        for (file, text) in posix_files.into_iter().chain(other_files) {
            self = self.home_file(file, text);
        }
        self
    }

    /// Disables key authentication, so that logins require [`WORKER_PASSWORD`](super::WORKER_PASSWORD).
    pub fn password_only(mut self) -> Self {
        self.accepts_client_key = false;
        self
    }

    /// Runs ssh sessions in a chroot that is a copy of `chroot_dir`, so they use its `/bin/sh` and its libraries.
    pub fn chroot(mut self, chroot_dir: PathBuf) -> Self {
        self.chroot_dir = Some(chroot_dir);
        // When the host boots, it copies `chroot_dir` to `/mnt`.
        self.shell(LoginShell::Other("/bin/sh".into())).sshd_option("ChrootDirectory /mnt")
    }

    /// Adds a line to `sshd_config`, such as `MaxStartups 2`. It takes precedence over the testbed's defaults.
    pub fn sshd_option(mut self, line: &str) -> Self {
        self.extra_sshd_config.push_str(line);
        self.extra_sshd_config.push('\n');
        self
    }

    /// Boots the host without sshd, so connections are refused until `TestHost::start_sshd` is called.
    pub fn without_sshd(mut self) -> Self {
        self.starts_sshd = false;
        self
    }

    /// Leaves the host powered off, so packets to it are dropped until `TestHost::power_on` is called.
    pub fn powered_off(mut self) -> Self {
        self.starts_powered_on = false;
        self
    }
}
