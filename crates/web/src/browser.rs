//! Opens the page in the user's browser, or builds the ssh command that makes it reachable from another machine.

use std::process::Stdio;
use std::{env, thread};

use titan_platform::programs::{detached_command, program_exists};
use titan_platform::{URL_OPENER, has_desktop};

pub(super) fn open(url: &str) {
    if has_desktop() && program_exists(URL_OPENER) {
        let mut command = detached_command(URL_OPENER);
        command.arg(url);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        if let Ok(mut child) = command.spawn() {
            // Reap the child, so that it does not become a zombie.
            let _ = thread::Builder::new().name("browser".to_owned()).spawn(move || drop(child.wait()));
        }
    }
}

/// Returns the ssh command that forwards `port` from the user's machine to this one. `ssh_connection` is the value of
/// `$SSH_CONNECTION`: the client's address and port, followed by the server's.
pub(super) fn port_forwarding_command(port: u16, ssh_connection: &str) -> String {
    let fields: Vec<&str> = ssh_connection.split(' ').collect();
    let [_, _, server_address, ssh_port] = fields[..] else { return format!("ssh -N -L {port}:127.0.0.1:{port} HOST") };
    let user = env::var("USER").map(|user| format!("{user}@")).unwrap_or_default();
    let port_option = if ssh_port == "22" { String::new() } else { format!("-p {ssh_port} ") };
    format!("ssh -N -L {port}:127.0.0.1:{port} {port_option}{user}{server_address}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_forwarding_uses_ssh_server_address_and_port() {
        let command = port_forwarding_command(4000, "10.0.0.1 5000 10.0.0.7 2222");
        assert!(
            command.starts_with("ssh -N -L 4000:127.0.0.1:4000 -p 2222 ") && command.ends_with("10.0.0.7"),
            "{command}"
        );
        assert!(port_forwarding_command(4000, "").ends_with(" HOST"));
    }
}
