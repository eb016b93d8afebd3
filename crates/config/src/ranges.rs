//! Host ranges in the notation of Slurm and pdsh: `node[01-16]`, `rack[1-2]n[1,3,5-7]`.

/// An invalid host range. Each message continues a sentence that the caller starts with the unexpanded host name.
#[derive(Debug, thiserror::Error)]
pub enum RangeError {
    #[error("is missing a closing ']'")]
    UnclosedBracket,
    #[error("has an invalid range (hint: write it as node[01-16,20])")]
    Invalid,
    #[error("has a descending range (hint: write {last}-{first})")]
    Descending { first: String, last: String },
    #[error("expands to too many hosts")]
    TooManyHosts,
}

/// Splits a list at the commas that are outside brackets.
pub fn split(list: &str) -> impl Iterator<Item = &str> {
    let mut in_brackets = false;
    list.split(move |c| {
        in_brackets = c == '[' || (in_brackets && c != ']');
        c == ',' && !in_brackets
    })
}

/// Expands the ranges in `pattern` into at most `max_hosts` host names.
///
/// Brackets that contain a colon enclose an IPv6 address and are left unchanged.
pub fn expand(pattern: &str, max_hosts: usize) -> Result<Vec<String>, RangeError> {
    let mut names = vec![String::new()];
    let mut rest = pattern;
    while let Some((prefix, after_open)) = rest.split_once('[') {
        let (range_list, after_close) = after_open.split_once(']').ok_or(RangeError::UnclosedBracket)?;
        let parts = if range_list.contains(':') {
            vec![format!("[{range_list}]")]
        } else {
            expand_numbers(range_list, max_hosts / names.len())?
        };
        names = names.iter().flat_map(|name| parts.iter().map(move |part| format!("{name}{prefix}{part}"))).collect();
        rest = after_close;
    }
    Ok(names.into_iter().map(|name| name + rest).collect())
}

/// Expands a list such as `1,3,05-07`. Each number is zero-padded to the width of the first number in its range.
fn expand_numbers(range_list: &str, max_count: usize) -> Result<Vec<String>, RangeError> {
    let mut numbers = Vec::new();
    for range in range_list.split(',').map(str::trim) {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let parse = |digits: &str| {
            let is_plain_number = !digits.starts_with('+') && digits.len() <= 10;
            if is_plain_number { digits.parse::<u32>().ok() } else { None }
        };
        let (first_number, last_number) = parse(first).zip(parse(last)).ok_or(RangeError::Invalid)?;
        if first_number > last_number {
            return Err(RangeError::Descending { first: first.to_owned(), last: last.to_owned() });
        }
        if numbers.len() + (last_number - first_number) as usize >= max_count {
            return Err(RangeError::TooManyHosts);
        }
        numbers.extend((first_number..=last_number).map(|number| format!("{number:0width$}", width = first.len())));
    }
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand_list(list: &str) -> Result<String, RangeError> {
        Ok(split(list).map(|pattern| expand(pattern, 100)).collect::<Result<Vec<_>, _>>()?.concat().join(" "))
    }

    #[test]
    fn expansion_keeps_zero_padding_and_combines_ranges() {
        assert_eq!(expand_list("node[08-10],b").unwrap(), "node08 node09 node10 b");
        assert_eq!(expand_list("n[9-10]").unwrap(), "n9 n10");
        assert_eq!(expand_list("4/me@r[1-2]n[1,3]:22").unwrap(), "4/me@r1n1:22 4/me@r1n3:22 4/me@r2n1:22 4/me@r2n3:22");
        assert_eq!(expand_list("10.0.0.[7-8]").unwrap(), "10.0.0.7 10.0.0.8");
    }

    #[test]
    fn ipv6_address_is_not_expanded() {
        assert_eq!(expand_list("me@[::1]:2222,[fe80::1]").unwrap(), "me@[::1]:2222 [fe80::1]");
    }

    #[test]
    fn invalid_and_oversized_ranges_are_rejected() {
        assert_eq!(expand("n[1-100]", 100).unwrap().len(), 100);
        for (list, expected) in [
            ("n[1-2", "closing ']'"),
            ("n[]", "invalid range"),
            ("n[a-c]", "invalid range"),
            ("n[1-2-3]", "invalid range"),
            ("n[3-1]", "write 1-3"),
            ("n[0-4294967295]", "too many"),
            ("n[1-20]m[1-6]", "too many"),
        ] {
            assert!(expand_list(list).unwrap_err().to_string().contains(expected), "{list}");
        }
    }
}
