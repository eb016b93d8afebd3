//! `-X`, `-m` and `--xargs`: how several values are placed in a command, and how many fit.

use titan_config::Diagnostic;
use titan_config::pattern::packing::Packing;
use titan_config::pattern::{Pattern, Which};

use super::{InputSpec, Job, Run};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PackMode {
    /// `--xargs`: each task gets as many values as fit.
    Fill,
    /// `-m`: also divides the last values among the slots.
    Spread,
    /// `-X`: also repeats the text around a placeholder for each value.
    Repeat,
}

#[derive(Debug, thiserror::Error)]
pub enum PackError {
    #[error("-X cannot repeat the text around a placeholder in a script")]
    ContextInScript,
    #[error("numbered and named placeholders cannot be used with -X, -m or --xargs")]
    NumberedPlaceholder,
}

impl Diagnostic for PackError {
    fn hint(&self) -> Option<String> {
        Some(String::from(match self {
            Self::ContextInScript => "make each placeholder an unquoted word, as in: for x in {}; do …; done",
            Self::NumberedPlaceholder => "use {} for all values, or -n N for a fixed number",
        }))
    }
}

impl Job {
    /// Adapts the command to taking many values. Returns the limits for them on a command line of `max_bytes`.
    pub fn pack(&mut self, mode: PackMode, max_bytes: usize, slots: usize) -> Result<Packing, PackError> {
        // Each value has its own input and output files.
        let inputs = self
            .inputs
            .iter_mut()
            .filter_map(|input| if let InputSpec::Path(path) = input { Some(path) } else { None });
        inputs
            .chain(&mut self.outputs)
            .filter(|path| !path.has_position())
            .for_each(|path| path.replace_all_with(Which::Repeated));
        if mode == PackMode::Repeat && matches!(&self.run, Run::Shell(line) if !line.has_only_whole_words()) {
            return Err(PackError::ContextInScript);
        }
        let patterns = self.run.patterns();
        if patterns.iter().any(Pattern::has_position) {
            return Err(PackError::NumberedPlaceholder);
        }
        let repeats_context = mode == PackMode::Repeat && matches!(self.run, Run::Command(_));
        let repeats = |pattern: &&Pattern| repeats_context && pattern.value_count() > 0;
        let text_bytes = |pattern: &Pattern| pattern.text(&[], 1).len();
        let fixed_bytes: usize = patterns.iter().filter(|it| !repeats(it)).map(|it| text_bytes(it) + 1).sum();
        let packing = Packing {
            max_bytes: max_bytes.saturating_sub(fixed_bytes),
            max_rows: None,
            copies: patterns.iter().map(Pattern::value_count).sum::<usize>().max(1),
            context_bytes: patterns.iter().filter(repeats).map(text_bytes).sum(),
            spread: if mode == PackMode::Fill { 1 } else { slots },
        };
        if let Run::Command(words) = &mut self.run {
            let which = if repeats_context { Which::Repeated } else { Which::Separate };
            words.iter_mut().for_each(|word| word.replace_all_with(which));
        }
        Ok(packing)
    }
}
