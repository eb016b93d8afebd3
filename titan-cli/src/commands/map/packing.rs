//! `-X`, `-m` and `--xargs`: how several values are placed in a command, and how many fit.

use titan_config::pattern::packing::Packing;
use titan_config::pattern::{Pattern, Which};
use titan_spec::batch::{InputSpec, Job, Run};

use super::args::{MAX_COMMAND_BYTES, ValueOptions};
use crate::exit::{self, Failure};

/// Adapts a command to taking many values, and returns the limits for them. `None` without these options.
pub(super) fn apply(options: &ValueOptions, slots: usize, job: &mut Job) -> Result<Option<Packing>, Failure> {
    if !options.is_packed() {
        return Ok(None);
    }
    // Each value has its own input and output files.
    let inputs =
        job.inputs.iter_mut().filter_map(|input| if let InputSpec::Path(path) = input { Some(path) } else { None });
    inputs
        .chain(&mut job.outputs)
        .filter(|path| !path.has_position())
        .for_each(|path| path.replace_all_with(Which::Repeated));
    let run = &mut job.run;
    let patterns: Vec<&Pattern> = match &*run {
        Run::Command(words) => words.iter().collect(),
        Run::Shell(line) if options.context_replace && !line.has_only_whole_words() => {
            let hint = "make each placeholder an unquoted word, as in: for x in {}; do …; done";
            return Err(Failure::hinted(
                exit::USAGE,
                "-X cannot repeat the text around a placeholder in a script",
                hint,
            ));
        }
        Run::Shell(line) => vec![line.pattern()],
        Run::Kernel(_) | Run::Kernels { .. } => Vec::new(),
    };
    if patterns.iter().any(|pattern| pattern.has_position()) {
        let problem = "numbered and named placeholders cannot be used with -X, -m or --xargs";
        return Err(Failure::hinted(exit::USAGE, problem, "use {} for all values, or -n N for a fixed number"));
    }
    let repeats =
        |pattern: &&&Pattern| options.context_replace && matches!(run, Run::Command(_)) && pattern.value_count() > 0;
    let text_bytes = |pattern: &&Pattern| pattern.text(&[], 1).len();
    let fixed_bytes: usize = patterns.iter().filter(|it| !repeats(it)).map(|it| text_bytes(it) + 1).sum();
    let packing = Packing {
        max_bytes: (options.max_chars.unwrap_or(MAX_COMMAND_BYTES) as usize).saturating_sub(fixed_bytes),
        max_rows: options.max_args.map(|count| count.max(1) as usize),
        copies: patterns.iter().map(|pattern| pattern.value_count()).sum::<usize>().max(1),
        context_bytes: patterns.iter().filter(repeats).map(text_bytes).sum(),
        spread: if options.xargs { 1 } else { slots },
    };
    if let Run::Command(words) = run {
        let which = if options.context_replace { Which::Repeated } else { Which::Separate };
        words.iter_mut().for_each(|word| word.replace_all_with(which));
    }
    Ok(Some(packing))
}
