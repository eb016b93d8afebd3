//! Finds an option in clap's definitions by its name or by an alias.

use clap::Arg;

/// Finds a long option. `name` has no leading dashes.
pub(crate) fn find_long<'a>(options: &[&'a Arg], name: &str) -> Option<&'a Arg> {
    let has_alias = |option: &Arg| option.get_all_aliases().is_some_and(|aliases| aliases.contains(&name));
    options.iter().copied().find(|option| option.get_long() == Some(name) || has_alias(option))
}

pub(crate) fn find_short<'a>(options: &[&'a Arg], letter: char) -> Option<&'a Arg> {
    let has_alias = |option: &Arg| option.get_all_short_aliases().is_some_and(|aliases| aliases.contains(&letter));
    options.iter().copied().find(|option| option.get_short() == Some(letter) || has_alias(option))
}

/// Returns `false` for a flag, and for an option whose value is optional.
pub(crate) fn requires_value(option: &Arg) -> bool {
    option.get_num_args().map_or_else(|| option.get_action().takes_values(), |range| range.min_values() > 0)
}
