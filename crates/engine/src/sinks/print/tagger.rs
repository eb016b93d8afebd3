//! Prefixes each line of output with the task's values, for `--tag`.

/// Prefixes each line of a stream with a tag. The stream may arrive in arbitrary chunks.
#[derive(Debug, Clone)]
pub(super) struct LineTagger {
    tag: Vec<u8>,
    is_mid_line: bool,
}

impl LineTagger {
    /// Creates a tagger for a task with these values.
    pub(super) fn new(values: &[Vec<u8>]) -> Self {
        Self { tag: [&values.join(&b' ')[..], b"\t"].concat(), is_mid_line: false }
    }

    pub(super) fn apply(&mut self, chunk: &[u8]) -> Vec<u8> {
        let mut output = Vec::with_capacity(chunk.len() + self.tag.len());
        for line in chunk.split_inclusive(|byte| *byte == b'\n') {
            if !self.is_mid_line {
                output.extend_from_slice(&self.tag);
            }
            output.extend_from_slice(line);
            self.is_mid_line = !line.ends_with(b"\n");
        }
        output
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_each_line_once_regardless_of_chunk_boundaries() {
        let mut tagger = LineTagger::new(&[b"a".to_vec(), b"b".to_vec()]);
        let chunks = [&b"on"[..], b"e\ntw", b"o\n", b"\n", b"end"];
        let output: Vec<u8> = chunks.iter().flat_map(|chunk| tagger.apply(chunk)).collect();
        assert_eq!(output, b"a b\tone\na b\ttwo\na b\t\na b\tend");
    }
}
