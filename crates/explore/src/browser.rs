//! Opens the page in the person's browser, or says how it can be reached.

use std::process::Stdio;
use std::{env, thread};

use titan_launch::child::{detached, is_program};
use titan_platform::{URL_OPENER, has_desktop};

use super::answer::Site;

pub(super) fn open(port: u16, site: &Site) {
    if has_desktop() && is_program(URL_OPENER) {
        let mut command = detached(URL_OPENER);
        command.arg(format!("http://127.0.0.1:{port}{}", site.path_for_once()));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        if let Ok(mut child) = command.spawn() {
            // Somebody has to wait for it, or it would stay as a zombie.
            let _ = thread::Builder::new().name("browser".to_owned()).spawn(move || drop(child.wait()));
        }
    }
}

/// Returns the command that leads a port of the person's machine here. `connection` is what sshd says of the connection.
pub(super) fn way_here(port: u16, connection: &str) -> String {
    let words: Vec<&str> = connection.split(' ').collect();
    let [_, _, host, ssh_port] = words[..] else { return format!("ssh -N -L {port}:127.0.0.1:{port} HOST") };
    let user = env::var("USER").map(|user| format!("{user}@")).unwrap_or_default();
    let other_port = if ssh_port == "22" { String::new() } else { format!("-p {ssh_port} ") };
    format!("ssh -N -L {port}:127.0.0.1:{port} {other_port}{user}{host}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_way_here_goes_through_the_same_ssh() {
        let way = way_here(4000, "10.0.0.1 5000 10.0.0.7 2222");
        assert!(way.starts_with("ssh -N -L 4000:127.0.0.1:4000 -p 2222 ") && way.ends_with("10.0.0.7"), "{way}");
        assert!(way_here(4000, "").ends_with(" HOST"));
    }
}
