//! Fuzzes the parser for the output that a host's shell prints before the agent starts.

use titan_fuzz::{check, draw, mutate, with_memory_limit};

use super::bootstrap::MarkedLineReader;

/// Allows for twice the limit on unmarked output, plus the overhead of growing the buffers.
const MEMORY_LIMIT_BYTES: usize = 4 << 20;

fn arbitrary_output() -> Vec<u8> {
    let fragments =
        ["mark ", "have", "want Linux x86_64", "placed", "failed ", "\n", "\r", "mar", "k", "\u{1b}[2J", "TITAN\r\n"];
    let mut output = draw::text(&fragments, 30).into_bytes();
    mutate::bytes(&mut output);
    if draw::one_in(100) {
        let long_text = draw::text(&fragments, 3).repeat(draw::below(100_000));
        output.extend(long_text.into_bytes());
    }
    output
}

#[test]
fn marked_lines_in_shell_output() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    check!(|| {
        let output = arbitrary_output();
        with_memory_limit(MEMORY_LIMIT_BYTES + 4 * output.len(), || {
            let mut lines = MarkedLineReader::new("mark");
            let mut stream = &output[..];
            runtime.block_on(async {
                while let Ok(line) = lines.next_line(&mut stream).await {
                    assert!(!line.contains('\n'));
                }
            });
        });
    });
}
