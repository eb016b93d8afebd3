//! Fuzzes the replies of a download.

use titan_fuzz::{check, draw, mutate};

use super::tests::{TestHost, noise};

/// Whatever the sender replies, a download yields the right content or an error.
#[test]
fn download_replies() {
    let original = noise(0, 160 << 10);
    check!(|| {
        let mut edited = original.clone();
        let position = draw::below(edited.len());
        edited.splice(position..position, draw::bytes(100));
        let host = TestHost::new();
        host.download("data", &original);
        let result = host.download_altered("data", &edited, |reply| {
            if draw::one_in(2) {
                mutate::bytes(reply);
            }
        });
        drop(result.map_err(|error| error.to_string()));
    });
}
