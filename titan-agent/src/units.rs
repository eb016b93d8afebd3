//! Formats quantities for messages.

/// Formats a size, such as `3.1 GiB`.
pub(crate) fn format_bytes(size_bytes: u64) -> String {
    let units = [(1 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB")];
    let Some((unit_bytes, unit_name)) = units.into_iter().find(|(unit_bytes, _)| size_bytes >= *unit_bytes) else {
        return format!("{size_bytes} B");
    };
    let tenths = (u128::from(size_bytes) * 10 + u128::from(unit_bytes) / 2) / u128::from(unit_bytes);
    match tenths % 10 {
        0 => format!("{} {unit_name}", tenths / 10),
        decimal_digit => format!("{}.{decimal_digit} {unit_name}", tenths / 10),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_bytes_uses_at_most_one_decimal() {
        assert_eq!(format_bytes(3 << 30), "3 GiB");
        assert_eq!(format_bytes((31 << 30) / 10), "3.1 GiB");
        assert_eq!(format_bytes(1_000), "1000 B");
    }
}
