//! Fuzzes the parser for the output that a host's shell prints before the agent starts. The parser returns the lines
//! that start with a marker, here `mark`, and buffers all other output.

use titan_fuzz::{check, draw, mutate, with_memory_limit};

use super::bootstrap::MarkedLineReader;

/// Allows for the parser's two size-limited buffers, plus the overhead of growing them.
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
            let mut line_reader = MarkedLineReader::new("mark");
            let mut stream = &output[..];
            runtime.block_on(async {
                while let Ok(line) = line_reader.next_line(&mut stream).await {
                    assert!(!line.contains('\n'));
                }
            });
        });
    });
}
