//! Passing multiple values to one task (`-X`, `-m` and `--xargs`): how the values are substituted, and how many fit.

use titan_config::Diagnostic;
use titan_config::templates::packing::PackingLimits;
use titan_config::templates::{Template, ValueSelector};

use super::{InputSpec, Job, RunSpec};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PackMode {
    /// `--xargs`: each task gets as many values as fit.
    Fill,
    /// `-m`: like `Fill`, but the final group of values is spread evenly across the slots.
    Spread,
    /// `-X`: like `Spread`, but the text around a placeholder is repeated for each value.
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
    /// Rewrites the job's templates to accept multiple values per task.
    ///
    /// Returns the limits that keep each command line within `max_bytes`.
    pub fn pack(&mut self, mode: PackMode, max_bytes: usize, slots: usize) -> Result<PackingLimits, PackError> {
        // Each value has its own input and output files.
        let inputs = self
            .inputs
            .iter_mut()
            .filter_map(|input| if let InputSpec::Path(path) = input { Some(path) } else { None });
        inputs
            .chain(&mut self.outputs)
            .filter(|path| !path.has_positional_placeholder())
            .for_each(|path| path.set_multi_value_selector(ValueSelector::Repeated));
        if mode == PackMode::Repeat
            && matches!(&self.run, RunSpec::Shell(script) if !script.has_only_standalone_placeholders())
        {
            return Err(PackError::ContextInScript);
        }
        let templates = self.run.templates();
        if templates.iter().any(Template::has_positional_placeholder) {
            return Err(PackError::NumberedPlaceholder);
        }
        let repeats_context = mode == PackMode::Repeat && matches!(self.run, RunSpec::Command(_));
        let is_repeated = |template: &&Template| repeats_context && template.value_placeholder_count() > 0;
        let text_bytes = |template: &Template| template.expand_text(&[], 1).len();
        let fixed_bytes: usize =
            templates.iter().filter(|template| !is_repeated(template)).map(|template| text_bytes(template) + 1).sum();
        let limits = PackingLimits {
            max_bytes: max_bytes.saturating_sub(fixed_bytes),
            max_rows: None,
            placeholder_count: templates.iter().map(Template::value_placeholder_count).sum::<usize>().max(1),
            context_bytes: templates.iter().filter(is_repeated).map(text_bytes).sum(),
            final_group_tasks: if mode == PackMode::Fill { 1 } else { slots },
        };
        if let RunSpec::Command(args) = &mut self.run {
            let selector = if repeats_context { ValueSelector::Repeated } else { ValueSelector::Separate };
            args.iter_mut().for_each(|arg| arg.set_multi_value_selector(selector));
        }
        Ok(limits)
    }
}
