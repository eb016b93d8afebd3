//! The network addresses of a testbed's nodes (the client machine and the SSH hosts), and the `ip -batch` commands that
//! configure them.
//!
//! Every testbed uses the same addresses, because each has its own network namespaces. Neighbor entries are static, so
//! packets to a partitioned host are dropped silently. With dynamic entries, a failed ARP query would produce an early
//! "no route to host" error.

use std::fmt::Write as _;
use std::net::Ipv4Addr;
use std::time::Duration;

/// Maximum number of hosts in a testbed. A Linux bridge has at most 1,024 ports.
pub(super) const MAX_HOSTS: usize = 1000;

/// The node index of the client. Hosts are numbered from 1.
pub(super) const CLIENT_INDEX: usize = 0;

/// The network interface of every node.
pub(super) const INTERFACE: &str = "eth0";
/// The bridge port at the other end of the client's interface.
pub(super) const CLIENT_PORT: &str = "client";

/// Returns the shell command that limits the rate at which `device` sends.
pub(super) fn rate_limit_script(device: &str, kbit_per_second: u32) -> String {
    format!("tc qdisc replace dev {device} root tbf rate {kbit_per_second}kbit burst 16kb latency 200ms")
}

/// Returns the shell script that detaches `port` from the bridge, and reconnects it through a relay that delays packets.
/// `wire` is the path of that program. The relay runs until the testbed stops, and the script waits until it is ready.
pub(super) fn latency_script(port: &str, round_trip: Duration, wire: &str) -> String {
    let delay_ms = round_trip.as_millis() / 2;
    format!(
        "set -e
        ip link add {port}-br up type bridge forward_delay 0 stp_state 0 mcast_snooping 0
        for tap in {port}-near {port}-far; do ip tuntap add $tap mode tap; ip link set $tap txqueuelen 10000 up; done
        ('{wire}' link {delay_ms} {port}-near {port}-far 2>/dev/null &) | grep -q ready
        ip link set {port}-near master {port}-br
        ip link set {port}-far master br0
        ip link set {port} master {port}-br"
    )
}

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

/// Returns the `ip -batch` input for the client, which creates the bridge that the hosts connect to, and the client's
/// own link to it.
pub(super) fn client_ip_commands(host_count: usize) -> String {
    let mac = mac_address(CLIENT_INDEX);
    let create_links = format!(
        "link add br0 up type bridge forward_delay 0 stp_state 0 mcast_snooping 0\n\
         link add {INTERFACE} address {mac} type veth peer name {CLIENT_PORT}\n\
         link set {CLIENT_PORT} master br0 up\n"
    );
    create_links + &interface_ip_commands(CLIENT_INDEX, host_count)
}

/// Returns the `ip -batch` input that configures a node's interface.
pub(super) fn interface_ip_commands(node_index: usize, host_count: usize) -> String {
    let mut commands =
        format!("link set lo up\nlink set {INTERFACE} up\naddr add {}/16 dev {INTERFACE}\n", address(node_index));
    for peer_index in (CLIENT_INDEX..=host_count).filter(|peer_index| *peer_index != node_index) {
        // Use `replace` instead of `add`: replying to a packet that arrives during a reboot may already have created
        // the entry.
        let _ = writeln!(
            commands,
            "neigh replace {} lladdr {} dev {INTERFACE} nud permanent",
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
