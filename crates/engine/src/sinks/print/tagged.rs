//! `--tag`: puts the task's values before each line.

/// Puts a tag before each line of a stream that comes in pieces.
#[derive(Debug, Clone)]
pub(super) struct Tagged {
    tag: Vec<u8>,
    is_within_line: bool,
}

impl Tagged {
    /// Makes the tag of a task with these values.
    pub(super) fn new(values: &[Vec<u8>]) -> Self {
        Self { tag: [&values.join(&b' ')[..], b"\t"].concat(), is_within_line: false }
    }

    pub(super) fn apply(&mut self, piece: &[u8]) -> Vec<u8> {
        let mut tagged = Vec::with_capacity(piece.len() + self.tag.len());
        for line in piece.split_inclusive(|byte| *byte == b'\n') {
            if !self.is_within_line {
                tagged.extend_from_slice(&self.tag);
            }
            tagged.extend_from_slice(line);
            self.is_within_line = !line.ends_with(b"\n");
        }
        tagged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_is_tagged_once_however_it_is_cut() {
        let mut tagged = Tagged::new(&[b"a".to_vec(), b"b".to_vec()]);
        let pieces = [&b"on"[..], b"e\ntw", b"o\n", b"\n", b"end"];
        let whole: Vec<u8> = pieces.iter().flat_map(|piece| tagged.apply(piece)).collect();
        assert_eq!(whole, b"a b\tone\na b\ttwo\na b\t\na b\tend");
    }
}
