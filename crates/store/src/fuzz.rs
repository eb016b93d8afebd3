//! Fuzz target for corrupt batch specifications.

use titan_fuzz::{arbitrary, check, mutate, with_memory_limit};

use super::specification::BatchSpecification;

/// Allowance for the memory that the decoder may preallocate because of a corrupt list length.
const BASE_MEMORY_LIMIT_BYTES: usize = 4 << 20;

#[test]
fn corrupt_specification_is_never_misread() {
    check!(|| {
        let (secret, batch) = arbitrary::value();
        let original = BatchSpecification { secret, batch, ..BatchSpecification::default() };
        let mut bytes = original.encode().unwrap();
        mutate::bytes(&mut bytes);
        with_memory_limit(BASE_MEMORY_LIMIT_BYTES + 64 * bytes.len(), || {
            if let Some(decoded) = BatchSpecification::from_bytes(&bytes) {
                assert_eq!(decoded, original);
            }
        });
    });
}
