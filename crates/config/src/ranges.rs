//! Host ranges in the notation of Slurm and pdsh: `node[01-16]`, `rack[1-2]n[1,3,5-7]`.

/// An invalid range. The message continues the text of the host.
#[derive(Debug, thiserror::Error)]
pub enum RangeError {
    #[error("is missing a closing ']'")]
    Unclosed,
    #[error("has an invalid range (hint: write it as node[01-16,20])")]
    Invalid,
    #[error("has a descending range (hint: write {last}-{first})")]
    Descending { first: String, last: String },
    #[error("expands to too many hosts")]
    TooManyHosts,
}

/// Splits a list at the commas that are outside brackets.
pub fn split(list: &str) -> impl Iterator<Item = &str> {
    let mut is_inside = false;
    list.split(move |c| {
        is_inside = c == '[' || (is_inside && c != ']');
        c == ',' && !is_inside
    })
}

/// Expands the ranges in a host. Brackets that contain a colon are an IPv6 address.
pub fn expand(host: &str, max_hosts: usize) -> Result<Vec<String>, RangeError> {
    let mut hosts = vec![String::new()];
    let mut rest = host;
    while let Some((before, after)) = rest.split_once('[') {
        let (inside, after) = after.split_once(']').ok_or(RangeError::Unclosed)?;
        let parts =
            if inside.contains(':') { vec![format!("[{inside}]")] } else { numbers(inside, max_hosts / hosts.len())? };
        hosts = hosts.iter().flat_map(|host| parts.iter().map(move |part| format!("{host}{before}{part}"))).collect();
        rest = after;
    }
    Ok(hosts.into_iter().map(|host| host + rest).collect())
}

/// Expands `1,3,05-07`. Each number has at least as many digits as the start of its range.
fn numbers(ranges: &str, max_count: usize) -> Result<Vec<String>, RangeError> {
    let mut numbers = Vec::new();
    for range in ranges.split(',').map(str::trim) {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let parse =
            |digits: &str| digits.parse::<u32>().ok().filter(|_| !digits.starts_with('+') && digits.len() <= 10);
        let (start, end) = parse(first).zip(parse(last)).ok_or(RangeError::Invalid)?;
        if start > end {
            return Err(RangeError::Descending { first: first.to_owned(), last: last.to_owned() });
        }
        if numbers.len() + (end - start) as usize >= max_count {
            return Err(RangeError::TooManyHosts);
        }
        numbers.extend((start..=end).map(|number| format!("{number:0width$}", width = first.len())));
    }
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expanded(list: &str) -> Result<String, RangeError> {
        Ok(split(list).map(|host| expand(host, 100)).collect::<Result<Vec<_>, _>>()?.concat().join(" "))
    }

    #[test]
    fn ranges_keep_their_padding_and_multiply() {
        assert_eq!(expanded("node[08-10],b").unwrap(), "node08 node09 node10 b");
        assert_eq!(expanded("n[9-10]").unwrap(), "n9 n10");
        assert_eq!(expanded("4/me@r[1-2]n[1,3]:22").unwrap(), "4/me@r1n1:22 4/me@r1n3:22 4/me@r2n1:22 4/me@r2n3:22");
        assert_eq!(expanded("10.0.0.[7-8]").unwrap(), "10.0.0.7 10.0.0.8");
    }

    #[test]
    fn an_ipv6_address_is_not_a_range() {
        assert_eq!(expanded("me@[::1]:2222,[fe80::1]").unwrap(), "me@[::1]:2222 [fe80::1]");
    }

    #[test]
    fn invalid_and_huge_ranges_are_refused() {
        assert_eq!(expand("n[1-100]", 100).unwrap().len(), 100);
        for (list, problem) in [
            ("n[1-2", "closing ']'"),
            ("n[]", "invalid range"),
            ("n[a-c]", "invalid range"),
            ("n[1-2-3]", "invalid range"),
            ("n[3-1]", "write 1-3"),
            ("n[0-4294967295]", "too many"),
            ("n[1-20]m[1-6]", "too many"),
        ] {
            assert!(expanded(list).unwrap_err().to_string().contains(problem), "{list}");
        }
    }
}
