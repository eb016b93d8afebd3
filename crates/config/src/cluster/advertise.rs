//! The `advertise` key of a host. In a detached batch, each host runs a daemon, and this key sets the address at which
//! the daemons of the other hosts connect to it.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::destination::{Destination, DestinationError};
use crate::ValueError;

const MAX_DNS_NAME_BYTES: usize = 253;
/// Maximum length of a DNS label, which is one dot-separated part of a name.
const MAX_DNS_LABEL_BYTES: usize = 63;

/// The address that a host advertises to the other hosts of a detached batch, such as the public side of a NAT.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Advertise {
    /// DNS name or IP address (IPv6 without brackets).
    pub host: String,
    /// Port to connect to. Defaults to the port that the host's daemon listens on.
    pub port: Option<u16>,
}

impl Advertise {
    /// Parses `ADDRESS` or `ADDRESS:PORT`.
    pub(super) fn parse(text: &str) -> Result<Self, ValueError> {
        let invalid_address =
            ValueError::new("not an IP address or DNS name", r#"expected "ADDRESS", "ADDRESS:PORT" or "[IPV6]:PORT""#);
        let (host, port) = match Destination::parse(text) {
            Ok(Destination { user: None, host, port }) => (host, port),
            Err(DestinationError::Port { .. }) => {
                return Err(ValueError::new("invalid port", "use a number from 1 to 65535"));
            }
            Ok(_) | Err(_) => return Err(invalid_address),
        };
        match host.parse::<IpAddr>() {
            Ok(address) if address.is_unspecified() || address.is_multicast() => {
                Err(ValueError::new("not the address of a single host", "use the address that other hosts connect to"))
            }
            Err(_) if !is_dns_name(&host) => Err(invalid_address),
            Ok(_) | Err(_) => Ok(Self { host, port }),
        }
    }
}

fn is_dns_name(name: &str) -> bool {
    let name = name.trim_suffix('.');
    let is_label = |label: &str| {
        (1..=MAX_DNS_LABEL_BYTES).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    // A numeric last label is a mistyped IPv4 address, which resolvers would interpret in surprising ways.
    let last_label_is_numeric =
        name.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    name.len() <= MAX_DNS_NAME_BYTES && name.split('.').all(is_label) && !last_label_is_numeric
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::tests::{parse, parse_error};

    fn cluster_file(address: &str) -> String {
        format!("[[host]]\nssh = 'a'\nadvertise = '{address}'\n")
    }

    #[test]
    fn parses_address_or_name_with_optional_port() {
        for (text, host, port) in [
            ("203.0.113.7", "203.0.113.7", None),
            ("203.0.113.7:7070", "203.0.113.7", Some(7070)),
            ("gate.example.org.", "gate.example.org.", None),
            ("gate-1:65535", "gate-1", Some(65535)),
            ("2001:db8::1", "2001:db8::1", None),
            ("[2001:db8::1]:7070", "2001:db8::1", Some(7070)),
        ] {
            assert_eq!(parse(&cluster_file(text)).hosts[0].advertise, Some(Advertise { host: host.to_owned(), port }));
        }
    }

    #[test]
    fn invalid_address_error_includes_location() {
        let malformed_addresses =
            ["", ":7070", "ann@gate", "a b", "a..b", "a-.b", "10.0.0.256", "[gate]:1", "fe80::1%eth0"];
        for (addresses, expected) in [
            (&malformed_addresses[..], "not an IP address or DNS name"),
            (&["gate:", "gate:0", "gate:65536"], "invalid port"),
            (&["0.0.0.0", "[::]:7070", "224.0.0.1"], "not the address of a single host"),
        ] {
            for address in addresses {
                let error = parse_error(&cluster_file(address));
                assert!(error.contains(expected) && error.contains("cluster.toml:3:13"), "{address}: {error}");
            }
        }
    }

    #[test]
    fn slurm_pool_rejects_advertise_key() {
        let error = parse_error("[[host]]\nslurm = '-p batch'\nadvertise = 'gate'\n");
        assert!(error.contains("'advertise' does not apply to Slurm hosts"), "{error}");
    }
}
