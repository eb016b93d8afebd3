//! Parsing of ssh destinations, `[USER@]HOST[:PORT]`, as used in host lists and cluster files.
//!
//! Checks that the host and user are safe to pass to ssh. Does not check that the host exists.

use std::fmt;
use std::net::Ipv6Addr;

use serde::{Deserialize, Serialize};

use crate::text::shorten;

/// A parsed `[USER@]HOST[:PORT]`. No component can be mistaken for an ssh option.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Destination {
    /// Login user name. If `None`, ssh uses its default.
    pub user: Option<String>,
    /// Host name, ssh alias or IP address (IPv6 without brackets).
    pub host: String,
    /// Port. If `None`, ssh uses its default.
    pub port: Option<u16>,
}

/// Error returned for an invalid [`Destination`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DestinationError {
    /// The host or user is empty.
    #[error("'{text}' is missing the {part} (hint: use [USER@]HOST[:PORT])")]
    Empty {
        /// The invalid input.
        text: String,
        /// The missing component: `host` or `user`.
        part: &'static str,
    },
    /// The host or user starts with `-`, so ssh would parse it as an option.
    #[error("'{text}' starts with '-', which ssh would parse as an option")]
    LeadingDash {
        /// The invalid input.
        text: String,
    },
    /// The input contains a character that is not allowed in host or user names.
    #[error("'{text}' contains {what} (hint: use USER@HOST:PORT or an alias from your ssh config)")]
    Character {
        /// The invalid input.
        text: String,
        /// Description of the forbidden character, such as `whitespace`.
        what: &'static str,
    },
    /// The port is not a number from 1 to 65535.
    #[error("'{text}' has an invalid port (hint: use a number from 1 to 65535)")]
    Port {
        /// The invalid input.
        text: String,
    },
    /// The host has brackets or several colons but is not a valid IPv6 address.
    #[error("'{text}' is not a valid IPv6 address (hint: use the form ::1, or [::1]:22 with a port)")]
    Ipv6 {
        /// The invalid input.
        text: String,
    },
}

impl Destination {
    /// Parses and validates a destination.
    pub fn parse(text: &str) -> Result<Self, DestinationError> {
        let display_text = || shorten(text);
        if let Some(description) = text.chars().find_map(describe_forbidden_char) {
            return Err(DestinationError::Character { text: display_text(), what: description });
        }
        let (user, host_port) = match text.rsplit_once('@') {
            Some((user, host_port)) => (Some(user), host_port),
            None => (None, text),
        };
        let (host, port) = split_port(host_port)?;
        for (part, part_name) in [(user, "user"), (Some(host), "host")] {
            match part {
                Some("") => return Err(DestinationError::Empty { text: display_text(), part: part_name }),
                Some(part) if part.starts_with('-') => {
                    return Err(DestinationError::LeadingDash { text: display_text() });
                }
                _ => {}
            }
        }
        Ok(Self { user: user.map(str::to_owned), host: host.to_owned(), port })
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(user) = &self.user {
            write!(f, "{user}@")?;
        }
        match self.port {
            Some(port) if self.host.contains(':') => write!(f, "[{}]:{port}", self.host),
            Some(port) => write!(f, "{}:{port}", self.host),
            None => f.write_str(&self.host),
        }
    }
}

fn describe_forbidden_char(c: char) -> Option<&'static str> {
    match c {
        _ if c.is_control() => Some("a control character"),
        _ if c.is_whitespace() => Some("whitespace"),
        '/' => Some("a '/'"),
        _ => None,
    }
}

/// Splits `HOST[:PORT]`, where the host may be an IPv6 address, bare or in brackets.
fn split_port(host_port: &str) -> Result<(&str, Option<u16>), DestinationError> {
    let ipv6_error = || DestinationError::Ipv6 { text: shorten(host_port) };
    if let Some(after_open_bracket) = host_port.strip_prefix('[') {
        let (address, rest) = after_open_bracket.split_once(']').ok_or_else(ipv6_error)?;
        let port = match rest.strip_prefix(':') {
            Some(port) => Some(parse_port(host_port, port)?),
            None if rest.is_empty() => None,
            None => return Err(ipv6_error()),
        };
        return if is_ipv6(address) { Ok((address, port)) } else { Err(ipv6_error()) };
    }
    match host_port.split_once(':') {
        None => Ok((host_port, None)),
        Some((_, rest)) if rest.contains(':') => {
            if is_ipv6(host_port) {
                Ok((host_port, None))
            } else {
                Err(ipv6_error())
            }
        }
        Some((host, port)) => Ok((host, Some(parse_port(host_port, port)?))),
    }
}

fn parse_port(host_port: &str, digits: &str) -> Result<u16, DestinationError> {
    // `str::parse` alone would accept a leading `+`.
    let is_all_digits = digits.bytes().all(|digit| digit.is_ascii_digit());
    let port = digits.parse().ok().filter(|port| *port != 0 && is_all_digits);
    port.ok_or_else(|| DestinationError::Port { text: shorten(host_port) })
}

/// Returns `true` for an IPv6 address with an optional zone ID, such as `fe80::1%eth0`.
fn is_ipv6(text: &str) -> bool {
    // The zone ID is optional, so an arbitrary non-empty placeholder stands in for a missing one.
    let (address, zone_id) = text.split_once('%').unwrap_or((text, "lo"));
    !zone_id.is_empty() && address.parse::<Ipv6Addr>().is_ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse_parts(text: &str) -> (Option<&str>, String, Option<u16>) {
        let destination = Destination::parse(text).expect(text);
        let user = text.rsplit_once('@').map(|(user, _)| user);
        assert_eq!(destination.user.as_deref(), user);
        (user, destination.host, destination.port)
    }

    #[test]
    fn parses_user_host_and_port() {
        assert_eq!(parse_parts("render1"), (None, "render1".into(), None));
        assert_eq!(parse_parts("ann@render1:2222"), (Some("ann"), "render1".into(), Some(2222)));
        assert_eq!(parse_parts("ann@corp.example@gate"), (Some("ann@corp.example"), "gate".into(), None));
        assert_eq!(parse_parts("[::1]:22"), (None, "::1".into(), Some(22)));
        assert_eq!(parse_parts("ann@fe80::1%eth0"), (Some("ann"), "fe80::1%eth0".into(), None));
    }

    #[test]
    fn errors_explain_why_destination_is_invalid() {
        let parse_error = |text| Destination::parse(text).unwrap_err().to_string();
        insta::assert_snapshot!(parse_error(""), @"'' is missing the host (hint: use [USER@]HOST[:PORT])");
        insta::assert_snapshot!(parse_error("@render1"), @"'@render1' is missing the user (hint: use [USER@]HOST[:PORT])");
        insta::assert_snapshot!(parse_error("-oProxyCommand=x"), @"'-oProxyCommand=x' starts with '-', which ssh would parse as an option");
        insta::assert_snapshot!(parse_error("ann@-render1"), @"'ann@-render1' starts with '-', which ssh would parse as an option");
        insta::assert_snapshot!(parse_error("a\x1b[2J"), @r"'a\u{1b}[2J' contains a control character (hint: use USER@HOST:PORT or an alias from your ssh config)");
        insta::assert_snapshot!(parse_error("ssh://render1"), @"'ssh://render1' contains a '/' (hint: use USER@HOST:PORT or an alias from your ssh config)");
        insta::assert_snapshot!(parse_error("render1:0"), @"'render1:0' has an invalid port (hint: use a number from 1 to 65535)");
        insta::assert_snapshot!(parse_error("render1:+22"), @"'render1:+22' has an invalid port (hint: use a number from 1 to 65535)");
        insta::assert_snapshot!(parse_error("a:b:c"), @"'a:b:c' is not a valid IPv6 address (hint: use the form ::1, or [::1]:22 with a port)");
        insta::assert_snapshot!(parse_error("[::1]22"), @"'[::1]22' is not a valid IPv6 address (hint: use the form ::1, or [::1]:22 with a port)");
    }

    proptest! {
        #[test]
        fn components_never_look_like_ssh_options(text in "[-@:\\[\\]a1% ]{0,12}|.*") {
            if let Ok(destination) = Destination::parse(&text) {
                prop_assert_eq!(Destination::parse(&destination.to_string()), Ok(destination.clone()));
                let Destination { user, host, .. } = destination;
                for part in user.iter().chain([&host]) {
                    prop_assert!(!part.is_empty() && !part.starts_with('-'));
                    prop_assert!(!part.chars().any(char::is_control));
                }
            }
        }
    }
}
