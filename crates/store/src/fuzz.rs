//! Fuzz target for corrupt batch specifications.

use titan_fuzz::{arbitrary, check, mutate, with_memory_limit};

use super::specification::Specification;

/// Memory that may be reserved for a list that a damaged specification claims to be long.
const BOUND_BYTES: usize = 4 << 20;

#[test]
fn specifications() {
    check!(|| {
        let (secret, batch) = arbitrary::value();
        let written = Specification { secret, batch, ..Specification::default() };
        let mut bytes = written.encode().unwrap();
        mutate::bytes(&mut bytes);
        with_memory_limit(BOUND_BYTES + 64 * bytes.len(), || {
            if let Some(read) = Specification::of_bytes(&bytes) {
                assert_eq!(read, written);
            }
        });
    });
}
