//! Fuzz target: what a host's shell says before an agent does.

use titan_fuzz::{check, draw, mutate, with_memory_limit};

use super::bootstrap::Lines;

/// Bound on memory: twice what rc files may print, and the buffers that hold it while they grow.
const BOUND_BYTES: usize = 4 << 20;

fn said() -> Vec<u8> {
    let pieces =
        ["mark ", "have", "want Linux x86_64", "placed", "failed ", "\n", "\r", "mar", "k", "\u{1b}[2J", "TITAN\r\n"];
    let mut said = draw::text(&pieces, 30).into_bytes();
    mutate::bytes(&mut said);
    if draw::one_in(100) {
        let long = draw::text(&pieces, 3).repeat(draw::below(100_000));
        said.extend(long.into_bytes());
    }
    said
}

#[test]
fn lines_of_hosts() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    check!(|| {
        let said = said();
        with_memory_limit(BOUND_BYTES + 4 * said.len(), || {
            let mut lines = Lines::new("mark");
            let mut stream = &said[..];
            runtime.block_on(async {
                while let Ok(line) = lines.next(&mut stream).await {
                    assert!(!line.contains('\n'));
                }
            });
        });
    });
}
