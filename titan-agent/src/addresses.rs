//! Discovers the IP addresses at which other hosts may be able to reach this host.

use std::net::IpAddr;

/// Returns this host's IP addresses, starting with the one that is most likely to be reachable.
///
/// Loopback addresses are included only if there are no others.
pub fn local_addresses() -> Vec<IpAddr> {
    // The address that the SSH client connected to is probably reachable from other hosts too.
    let ssh_connection = std::env::var("SSH_CONNECTION").unwrap_or_default();
    let ssh_address = ssh_connection.split(' ').nth(2).and_then(|address| address.parse().ok());
    let mut addresses: Vec<IpAddr> = ssh_address.into_iter().collect();
    for address in titan_platform::network::addresses().unwrap_or_default() {
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    let has_non_loopback = addresses.iter().any(|address| !address.is_loopback());
    addresses.retain(|address| !has_non_loopback || !address.is_loopback());
    addresses
}
