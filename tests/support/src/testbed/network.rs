//! The network addresses of a testbed's nodes (the client machine and the SSH hosts), and the `ip -batch` commands that
//! configure them.
//!
//! Every testbed uses the same addresses, because each has its own network namespaces. Neighbor entries are static, so
//! packets to a partitioned host are dropped silently. With dynamic entries, a failed ARP query would produce an early
//! "no route to host" error.

use std::fmt::Write as _;
use std::net::Ipv4Addr;

/// Maximum number of hosts in a testbed. A Linux bridge has at most 1,024 ports.
pub(super) const MAX_HOSTS: usize = 1000;

/// The node index of the client. Hosts are numbered from 1.
pub(super) const CLIENT_INDEX: usize = 0;

/// Returns the IP address of a node.
pub(super) fn address(node_index: usize) -> Ipv4Addr {
    if node_index == CLIENT_INDEX {
        return Ipv4Addr::new(10, 213, 0, 1);
    }
    // Each value of the third octet is used for 250 hosts.
    let subnet = (node_index - 1) / 250;
    let offset_in_subnet = (node_index - 1) % 250;
    Ipv4Addr::new(10, 213, 1 + subnet as u8, 1 + offset_in_subnet as u8)
}

/// Returns a locally administered MAC address, derived from the node's IP address.
pub(super) fn mac_address(node_index: usize) -> String {
    let [a, b, c, d] = address(node_index).octets();
    format!("02:00:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

/// Returns the `ip -batch` input for the client, which creates the bridge that the hosts connect to.
pub(super) fn client_ip_commands(host_count: usize) -> String {
    let mac = mac_address(CLIENT_INDEX);
    let create_bridge =
        format!("link add br0 address {mac} type bridge forward_delay 0 stp_state 0 mcast_snooping 0\n");
    create_bridge + &interface_ip_commands("br0", CLIENT_INDEX, host_count)
}

/// Returns the `ip -batch` input for a host.
pub(super) fn host_ip_commands(node_index: usize, host_count: usize) -> String {
    interface_ip_commands("eth0", node_index, host_count)
}

fn interface_ip_commands(device: &str, node_index: usize, host_count: usize) -> String {
    let mut commands =
        format!("link set lo up\nlink set {device} up\naddr add {}/16 dev {device}\n", address(node_index));
    for peer_index in (CLIENT_INDEX..=host_count).filter(|peer_index| *peer_index != node_index) {
        // Use `replace` instead of `add`: replying to a packet that arrives during a reboot may already have created
        // the entry.
        let _ = writeln!(
            commands,
            "neigh replace {} lladdr {} dev {device} nud permanent",
            address(peer_index),
            mac_address(peer_index)
        );
    }
    commands
}

/// Returns the contents of `/etc/hosts` for the client and all hosts. The client is named `laptop`.
pub(super) fn hosts_file<'a>(host_names: impl Iterator<Item = &'a str>) -> String {
    let mut contents = format!("127.0.0.1 localhost\n{} laptop\n", address(CLIENT_INDEX));
    for (index, name) in host_names.enumerate() {
        let _ = writeln!(contents, "{} {name}", address(index + 1));
    }
    contents
}
