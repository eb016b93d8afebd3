//! The expansion of a template as separate pieces, which can be examined or edited before they are quoted and joined.

use titan_proto::command::CommandArg;

use super::{Placeholder, Template, TemplateSegment};

/// Literal text, or one of the replacements of a placeholder.
#[derive(Debug)]
pub struct Piece<'t> {
    pub text: Vec<u8>,
    /// `None` for literal text, and for the space between two replacements.
    pub placeholder: Option<&'t Placeholder>,
    /// The index of the template's segment that the piece comes from. `None` for such a space.
    segment_index: Option<usize>,
}

impl Template {
    /// Expands the template without quotes. A placeholder that only the agent can expand gets a sample value.
    pub fn pieces(&self, values: &[Vec<u8>], task_number: u64) -> Vec<Piece<'_>> {
        let mut pieces = Vec::new();
        for (index, segment) in self.segments.iter().enumerate() {
            let segment_index = Some(index);
            match segment {
                TemplateSegment::Text(text) => {
                    pieces.push(Piece { text: text.clone(), placeholder: None, segment_index });
                }
                TemplateSegment::Placeholder(placeholder) => {
                    let texts = match placeholder {
                        Placeholder::Values { .. } | Placeholder::Edited { .. } | Placeholder::Paths(_) => {
                            placeholder.expand_values(values)
                        }
                        _ => vec![Self { segments: vec![segment.clone()] }.expand(values, task_number).preview()],
                    };
                    for (position, text) in texts.into_iter().enumerate() {
                        if position > 0 {
                            pieces.push(Piece { text: b" ".to_vec(), placeholder: None, segment_index: None });
                        }
                        pieces.push(Piece { text, placeholder: Some(placeholder), segment_index });
                    }
                }
            }
        }
        pieces
    }

    /// Like [`Self::expand_with`], with the texts of `pieces`, which must come from [`Self::pieces`].
    pub(super) fn join_with(&self, pieces: Vec<Piece<'_>>, quote: impl Fn(usize, &[Vec<u8>]) -> Vec<u8>) -> CommandArg {
        let mut texts_by_segment = vec![Vec::new(); self.segments.len()];
        for piece in pieces {
            if let Some(index) = piece.segment_index {
                texts_by_segment[index].push(piece.text);
            }
        }
        let mut edited = self.clone();
        let mut replacements = Vec::new();
        for (segment, texts) in edited.segments.iter_mut().zip(texts_by_segment) {
            match segment {
                TemplateSegment::Text(text) => *text = texts.concat(),
                TemplateSegment::Placeholder(placeholder) => {
                    replacements.push(placeholder.agent_placeholder().is_none().then_some(texts));
                }
            }
        }
        edited.expand_with(&[], 1, |index, unedited| quote(index, replacements[index].as_deref().unwrap_or(unedited)))
    }

    /// Like [`Self::expand`], with the texts of `pieces`, which must come from [`Self::pieces`].
    pub fn join(&self, pieces: Vec<Piece<'_>>) -> CommandArg {
        self.join_with(pieces, |_, texts| texts.join(&b' '))
    }
}
