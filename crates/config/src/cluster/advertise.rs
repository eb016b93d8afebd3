//! The host key `advertise`: the address at which the daemons of other hosts reach a host's daemon.

use std::net::IpAddr;

use super::Host;
use super::destination::{Destination, DestinationError};
use crate::ValueError;

/// The entry of [`Host::env`] that holds the key's value. A new field would break programs that build a `Host` literal.
pub(super) const VARIABLE: &str = "TITAN_ADVERTISE";
const MAX_NAME_BYTES: usize = 253;
const MAX_LABEL_BYTES: usize = 63;

/// The address at which other hosts reach a host during a detached batch, such as the public side of a NAT.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advertise {
    /// DNS name or IP address (IPv6 without brackets).
    pub host: String,
    /// Port to connect to. If `None`, the port that the host's daemon listens on.
    pub port: Option<u16>,
}

impl Host {
    /// Returns the value of the host's `advertise` key.
    #[doc(hidden)]
    pub fn advertise(&self) -> Option<Advertise> {
        Advertise::parse(self.env.get(VARIABLE)?).ok()
    }
}

impl Advertise {
    /// Parses `ADDRESS` or `ADDRESS:PORT`.
    pub(super) fn parse(text: &str) -> Result<Self, ValueError> {
        let invalid =
            ValueError::new("not an IP address or DNS name", r#"expected "ADDRESS", "ADDRESS:PORT" or "[IPV6]:PORT""#);
        let (host, port) = match Destination::parse(text) {
            Ok(Destination { user: None, host, port }) => (host, port),
            Err(DestinationError::Port { .. }) => {
                return Err(ValueError::new("invalid port", "use a number from 1 to 65535"));
            }
            Ok(_) | Err(_) => return Err(invalid),
        };
        match host.parse::<IpAddr>() {
            Ok(address) if address.is_unspecified() || address.is_multicast() => {
                Err(ValueError::new("not the address of a single host", "use the address that other hosts connect to"))
            }
            Err(_) if !is_dns_name(&host) => Err(invalid),
            Ok(_) | Err(_) => Ok(Self { host, port }),
        }
    }
}

fn is_dns_name(name: &str) -> bool {
    let name = name.strip_suffix('.').unwrap_or(name);
    let is_label = |label: &str| {
        (1..=MAX_LABEL_BYTES).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    // A numeric last label is a mistyped IPv4 address, which resolvers would interpret in surprising ways.
    let ends_in_number = name.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    name.len() <= MAX_NAME_BYTES && name.split('.').all(is_label) && !ends_in_number
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::tests::{parse, refusal};
    use crate::cluster::{Host, Reach};

    fn file(address: &str) -> String {
        format!("[[host]]\nssh = 'a'\nadvertise = '{address}'\n")
    }

    #[test]
    fn addresses_and_names_are_read_with_or_without_a_port() {
        for (text, host, port) in [
            ("203.0.113.7", "203.0.113.7", None),
            ("203.0.113.7:7070", "203.0.113.7", Some(7070)),
            ("gate.example.org.", "gate.example.org.", None),
            ("gate-1:65535", "gate-1", Some(65535)),
            ("2001:db8::1", "2001:db8::1", None),
            ("[2001:db8::1]:7070", "2001:db8::1", Some(7070)),
        ] {
            assert_eq!(parse(&file(text)).hosts[0].advertise(), Some(Advertise { host: host.to_owned(), port }));
        }
    }

    #[test]
    fn an_invalid_address_is_refused_with_its_location() {
        let malformed = ["", ":7070", "ann@gate", "a b", "a..b", "a-.b", "10.0.0.256", "[gate]:1", "fe80::1%eth0"];
        for (texts, problem) in [
            (&malformed[..], "not an IP address or DNS name"),
            (&["gate:", "gate:0", "gate:65536"], "invalid port"),
            (&["0.0.0.0", "[::]:7070", "224.0.0.1"], "not the address of a single host"),
        ] {
            for text in texts {
                let error = refusal(&file(text));
                assert!(error.contains(problem) && error.contains("cluster.toml:3:13"), "{text}: {error}");
            }
        }
    }

    #[test]
    fn a_slurm_pool_cannot_advertise_an_address() {
        let error = refusal("[[host]]\nslurm = '-p batch'\nadvertise = 'gate'\n");
        assert!(error.contains("'advertise' does not apply to Slurm hosts"), "{error}");
    }

    #[test]
    fn the_address_is_stored_only_if_it_is_set() {
        let plain = Host::new("a", Reach::Local);
        let advertised = parse(&file("gate:7070")).hosts.remove(0);
        for host in [plain, advertised] {
            let stored = serde_json::to_string(&host).unwrap();
            assert_eq!(stored.contains(VARIABLE), host.advertise().is_some());
            assert_eq!(serde_json::from_str::<Host>(&stored).unwrap(), host);
        }
    }
}
