//! Packing multiple values into one task (`-X`, `-m` and `--xargs`): how the values are substituted, and how many fit.

use titan_config::Diagnostic;
use titan_config::templates::packing::PackingLimits;
use titan_config::templates::{Template, ValueSelector};

use super::{InputSpec, Job, RunSpec};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PackMode {
    /// `--xargs`: each task gets as many values as fit.
    Fill,
    /// `-m`: like `Fill`, but the last values, which do not fill a command line, are spread evenly over one task per
    /// slot so that they run in parallel.
    Spread,
    /// `-X`: like `Spread`, but the text around a placeholder is repeated for each value.
    Repeat,
}

#[derive(Debug, thiserror::Error)]
pub enum PackError {
    #[error("-X cannot repeat the text around a placeholder in a script")]
    RepeatInScript,
    #[error("numbered and named placeholders cannot be used with -X, -m or --xargs")]
    PositionalPlaceholder,
}

impl Diagnostic for PackError {
    fn hint(&self) -> Option<String> {
        Some(String::from(match self {
            Self::RepeatInScript => "make each placeholder an unquoted word, as in: for x in {}; do …; done",
            Self::PositionalPlaceholder => "use {} for all values, or -n N for a fixed number",
        }))
    }
}

impl Job {
    /// Rewrites the job's templates to accept multiple values per task.
    ///
    /// Returns the limits that keep each command line within `max_bytes`.
    pub fn enable_packing(
        &mut self,
        mode: PackMode,
        max_bytes: usize,
        slot_count: usize,
    ) -> Result<PackingLimits, PackError> {
        // Repeat each input and output path for every value, so that each value has its own files.
        let inputs = self
            .inputs
            .iter_mut()
            .filter_map(|input| if let InputSpec::Path(path) = input { Some(path) } else { None });
        for path in inputs.chain(&mut self.outputs).filter(|path| !path.has_positional_placeholder()) {
            path.set_multi_value_selector(ValueSelector::Repeated);
        }
        if mode == PackMode::Repeat
            && matches!(&self.run, RunSpec::Shell(script) if !script.has_only_standalone_placeholders())
        {
            return Err(PackError::RepeatInScript);
        }
        let templates = self.run.templates();
        let limits = self.limits.templates.iter().map(|(_, template)| template);
        if templates.iter().chain(limits).any(Template::has_positional_placeholder) {
            return Err(PackError::PositionalPlaceholder);
        }
        let repeats_surrounding_text = mode == PackMode::Repeat && matches!(self.run, RunSpec::Command(_));
        let is_repeated = |template: &&Template| repeats_surrounding_text && template.value_placeholder_count() > 0;
        let literal_len = |template: &Template| template.expand_text(&[], 1).len();
        // The arguments that appear only once, plus one separator byte each.
        let fixed_bytes: usize =
            templates.iter().filter(|template| !is_repeated(template)).map(|template| literal_len(template) + 1).sum();
        let limits = PackingLimits {
            max_bytes: max_bytes.saturating_sub(fixed_bytes),
            max_rows: None,
            placeholder_count: templates.iter().map(Template::value_placeholder_count).sum::<usize>().max(1),
            repeated_text_bytes: templates.iter().filter(is_repeated).map(literal_len).sum(),
            final_group_tasks: if mode == PackMode::Fill { 1 } else { slot_count },
        };
        if let RunSpec::Command(args) = &mut self.run {
            let selector = if repeats_surrounding_text { ValueSelector::Repeated } else { ValueSelector::Separate };
            for arg in args.iter_mut() {
                arg.set_multi_value_selector(selector);
            }
        }
        Ok(limits)
    }
}
