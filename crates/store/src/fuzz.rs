//! Fuzz target for corrupt batch specifications.

use titan_fuzz::{Chance, arbitrary, mutate, run};

use super::specification::Specification;

/// Memory that may be reserved for a list that a damaged specification claims to be long.
const BOUND_BYTES: usize = 4 << 20;

#[test]
fn specifications() {
    let make = |chance: &mut Chance| {
        let (secret, batch) = arbitrary::value(chance);
        let specification = Specification { secret, batch, ..Specification::default() };
        let mut bytes = specification.encode().unwrap();
        mutate::bytes(chance, &mut bytes);
        (bytes, specification)
    };
    run(
        "specifications",
        make,
        |(bytes, _)| BOUND_BYTES + 64 * bytes.len(),
        |(bytes, written)| {
            if let Some(read) = Specification::of_bytes(&bytes) {
                assert_eq!(read, written);
            }
        },
    );
}
