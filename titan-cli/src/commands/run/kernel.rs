//! The kernel that is named after `titan run`. Its own list of options becomes command-line arguments.

use std::path::Path;

use clap::builder::PossibleValuesParser;
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Command, FromArgMatches, Subcommand};
use kernels::{KERNELS, Kernel, OptionSpec, OutputKind};
use titan_config::suggest::nearest;
use titan_config::text::shorten;
use titan_config::toml_file::anchor::Anchor;
use titan_spec::batch::job::{KernelRun, Target};
use titan_spec::named_file;

use crate::exit::{self, Failure};

/// The word after `titan run`.
#[derive(Debug, Clone)]
pub(crate) enum KernelChoice {
    /// A kernel with the options that were typed for it. The number of slots isn't known yet.
    Known(KernelRun),
    /// A word that names no kernel.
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
        let typed = |name: &str| matches.get_one::<String>(name).cloned();
        let options = kernel.options().iter().filter_map(|spec| Some((spec.name.to_owned(), typed(spec.name)?)));
        let outputs = kernel.outputs().iter().filter_map(|spec| {
            let value = typed(spec.name).or_else(|| spec.default.map(str::to_owned))?;
            let target = match spec.kind {
                OutputKind::File | OutputKind::Film { .. } if value == "-" => Target::Stdout,
                kind => Target::of(kind, value.into()),
            };
            Some((spec.name.to_owned(), target))
        });
        let kernel = name.to_owned();
        let options = options.collect();
        let outputs = outputs.collect();
        Ok(Self::Known(KernelRun { kernel, options, outputs, slots: 0 }))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

fn kernel_command(kernel: &'static dyn Kernel) -> Command {
    let options = kernel.options().iter().map(|spec| {
        let arg = arg(spec.name, spec.value, spec.help, spec.default).allow_hyphen_values(true);
        match spec {
            _ if named_file::is_taken_by(spec) => {
                let names = format!(" [names: {}]", spec.choices.join(", "));
                let names = if spec.choices.is_empty() { "" } else { &names };
                let help = format!("{}{names}", arg.get_help().cloned().unwrap_or_default());
                let here = Anchor { folder: Path::new(""), home: None };
                arg.help(help).value_parser(move |word: &str| named_file::text_or_name(spec, word, here))
            }
            OptionSpec { value: "", .. } => {
                arg.num_args(0).allow_hyphen_values(false).action(ArgAction::Set).default_missing_value("yes")
            }
            OptionSpec { choices: [], .. } => arg,
            _ => arg.value_parser(PossibleValuesParser::new(spec.choices)),
        }
    });
    let outputs = kernel
        .outputs()
        .iter()
        .map(|spec| arg(spec.name, spec.value, spec.help, spec.default).help_heading("Output").short(spec.short));
    let examples: String = kernel.examples().trim_end().lines().map(|line| format!("\n  {line}")).collect();
    Command::new(kernel.name())
        .about(kernel.about())
        .args(options)
        .args(outputs)
        .after_help(format!("Examples:{examples}"))
}

fn arg(name: &'static str, value: &'static str, help: &str, default: Option<&str>) -> Arg {
    let default = default.map(|default| format!(" [default: {default}]")).unwrap_or_default();
    Arg::new(name).long(name).value_name(value).help(format!("{help}{default}"))
}

impl KernelChoice {
    /// Returns the kernel, or an error that says what `titan run` is for.
    pub(crate) fn known(&self) -> Result<&KernelRun, Failure> {
        let name = match self {
            Self::Known(run) => return Ok(run),
            Self::Unknown(name) => name,
        };
        let names: Vec<&str> = KERNELS.iter().map(|kernel| kernel.name()).collect();
        let kernels = names.join(", ");
        let shown = shorten(name);
        if titan_launch::child::is_program(name) {
            let problem = format!(
                "titan run only runs built-in kernels ({kernels}); to run a command, use: titan map -- {shown}"
            );
            return Err(Failure::plain(exit::USAGE, problem));
        }
        let near = nearest(name, names).map(|near| format!("did you mean '{near}'? ")).unwrap_or_default();
        let problem = format!("unknown kernel '{shown}' (available: {kernels})");
        Err(Failure::hinted(exit::USAGE, problem, format!("{near}see 'titan run --help' for the list of kernels")))
    }
}
