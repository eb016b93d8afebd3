//! Builds a `titan run` subcommand for each kernel from the kernel's option and output specifications.

use std::path::Path;

use clap::builder::PossibleValuesParser;
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Command, FromArgMatches, Subcommand};
use kernels::{KERNELS, Kernel, OptionSpec, OutputKind};
use titan_config::suggest::closest_match;
use titan_config::templates::shell::quote_for_message;
use titan_config::text::shorten;
use titan_config::toml_file::anchor::Anchor;
use titan_spec::batch::job::{KernelRun, OutputTarget};
use titan_spec::file_option;

use crate::exit::{self, CliError};

/// The parsed subcommand of `titan run`.
#[derive(Debug, Clone)]
pub(crate) enum KernelChoice {
    /// A built-in kernel and its options. [`KernelRun::slots`] is 0, because the hosts have not been selected yet.
    Known(KernelRun),
    /// A name that matches no kernel.
    Unknown(String),
}

impl Subcommand for KernelChoice {
    fn augment_subcommands(command: Command) -> Command {
        KERNELS.iter().fold(command, |command, kernel| command.subcommand(kernel_command(*kernel)))
    }

    fn augment_subcommands_for_update(command: Command) -> Command {
        Self::augment_subcommands(command)
    }

    fn has_subcommand(name: &str) -> bool {
        kernels::find(name).is_some()
    }
}

impl FromArgMatches for KernelChoice {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let Some((name, matches)) = matches.subcommand() else {
            return Err(clap::Error::raw(
                ErrorKind::MissingSubcommand,
                "no kernel specified; run 'titan run --help' to list the kernels\n",
            ));
        };
        let Some(kernel) = kernels::find(name) else {
            return Ok(Self::Unknown(name.to_owned()));
        };
        let arg_value = |name: &str| matches.get_one::<String>(name).cloned();
        let options = kernel.options().iter().filter_map(|spec| Some((spec.name.to_owned(), arg_value(spec.name)?)));
        let outputs = kernel.outputs().iter().filter_map(|spec| {
            let value = arg_value(spec.name).or_else(|| spec.default.map(str::to_owned))?;
            let target = match spec.kind {
                OutputKind::File | OutputKind::Video { .. } if value == "-" => OutputTarget::Stdout,
                kind => OutputTarget::for_kind(kind, value.into()),
            };
            Some((spec.name.to_owned(), target))
        });
        Ok(Self::Known(KernelRun {
            kernel: name.to_owned(),
            options: options.collect(),
            outputs: outputs.collect(),
            slots: 0,
        }))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

fn kernel_command(kernel: &'static dyn Kernel) -> Command {
    let options = kernel.options().iter().map(|spec| {
        let arg = build_arg(spec.name, spec.value_name, spec.help, spec.default).allow_hyphen_values(true);
        match spec {
            _ if file_option::accepts_file(spec) => {
                let choices_note = format!(" [names: {}]", spec.choices.join(", "));
                let choices_note = if spec.choices.is_empty() { "" } else { &choices_note };
                let help = format!("{}{choices_note}", arg.get_help().cloned().unwrap_or_default());
                // Resolve relative paths against the current directory, and do not expand `~`.
                let path_base = Anchor { base_dir: Path::new(""), home: None };
                arg.help(help).value_parser(move |value: &str| file_option::resolve_value(spec, value, path_base))
            }
            // An option without a value name is a flag. The kernel receives "yes" if the flag is present.
            OptionSpec { value_name: "", .. } => {
                arg.num_args(0).allow_hyphen_values(false).action(ArgAction::Set).default_missing_value("yes")
            }
            OptionSpec { choices: [], .. } => arg,
            _ => arg.value_parser(PossibleValuesParser::new(spec.choices)),
        }
    });
    let outputs = kernel.outputs().iter().map(|spec| {
        build_arg(spec.name, spec.value_name, spec.help, spec.default).help_heading("Output").short(spec.short)
    });
    let examples: String = kernel.examples().trim_end().lines().map(|line| format!("\n  {line}")).collect();
    Command::new(kernel.name())
        .about(kernel.about())
        .args(options)
        .args(outputs)
        .after_help(format!("Examples:{examples}"))
}

fn build_arg(name: &'static str, value_name: &'static str, help: &str, default: Option<&str>) -> Arg {
    let default = default.map(|default| format!(" [default: {default}]")).unwrap_or_default();
    Arg::new(name).long(name).value_name(value_name).help(format!("{help}{default}"))
}

impl KernelChoice {
    /// Returns the requested run, or a usage error if the kernel is unknown.
    pub(crate) fn kernel_run(&self) -> Result<&KernelRun, CliError> {
        let name = match self {
            Self::Known(run) => return Ok(run),
            Self::Unknown(name) => name,
        };
        let names: Vec<&str> = KERNELS.iter().map(|kernel| kernel.name()).collect();
        let kernel_list = names.join(", ");
        let truncated_name = shorten(name);
        if titan_platform::programs::program_exists(name) {
            let message = format!(
                "titan run only runs built-in kernels ({kernel_list}); to run a command, use: titan map -- {} ::: VALUE…",
                quote_for_message(name.as_bytes())
            );
            return Err(CliError::new(exit::USAGE, message));
        }
        let suggestion =
            closest_match(name, names).map(|suggestion| format!("did you mean '{suggestion}'? ")).unwrap_or_default();
        let message = format!("unknown kernel '{truncated_name}' (available: {kernel_list})");
        Err(CliError::with_hint(
            exit::USAGE,
            message,
            format!("{suggestion}see 'titan run --help' for the list of kernels"),
        ))
    }
}
