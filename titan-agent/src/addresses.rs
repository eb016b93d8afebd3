//! Addresses at which other hosts may reach this one.

use std::net::IpAddr;

/// Returns the addresses of this host at which others may reach it, the likeliest first.
pub fn of_host() -> Vec<IpAddr> {
    // Where ssh has reached this host, others most likely do so too.
    let by_ssh = std::env::var("SSH_CONNECTION").unwrap_or_default();
    let by_ssh = by_ssh.split(' ').nth(2).and_then(|address| address.parse().ok());
    let mut found: Vec<IpAddr> = by_ssh.into_iter().collect();
    for address in titan_platform::network::addresses().unwrap_or_default() {
        if !found.contains(&address) {
            found.push(address);
        }
    }
    let has_others = found.iter().any(|address| !address.is_loopback());
    found.retain(|address| !has_others || !address.is_loopback());
    found
}
