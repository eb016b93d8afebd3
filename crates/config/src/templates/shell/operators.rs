//! Finds the shell operators among the arguments of a command that no shell runs.

use crate::templates::Template;
use crate::text::shorten;

/// The operators that are data unless they follow a placeholder.
const PIPES_AND_REDIRECTIONS: [&str; 12] = ["|", "|&", "&", "<", ">", ">>", "1>", "2>", "2>>", "&>", "2>&1", ">&2"];
/// Programs that take such operators as arguments.
const EXPRESSION_PROGRAMS: [&str; 3] = ["expr", "test", "["];
/// Programs that take `;` as an argument.
const SEMICOLON_PROGRAMS: [&str; 4] = ["find", "fd", "fdfind", "tmux"];

/// Returns the first argument that is meant for a shell. Values are never operators.
pub fn find_misplaced(args: &[Template]) -> Option<String> {
    let literal =
        |arg: &Template| String::from_utf8_lossy(&arg.expand_with(&[], 1, |_, _| b"{}".to_vec()).text).into_owned();
    let words: Vec<String> = args.iter().map(literal).collect();
    let runs_any =
        |programs: &[&str]| words.iter().any(|word| programs.contains(&word.rsplit('/').next().unwrap_or(word)));
    let (takes_operators, takes_semicolons) = (runs_any(&EXPRESSION_PROGRAMS), runs_any(&SEMICOLON_PROGRAMS));
    let first_placeholder = args.iter().position(Template::has_placeholders).unwrap_or(args.len());
    let is_misplaced = |index: usize| {
        let word = words[index].as_str();
        if matches!(word, "&&" | "||") {
            return true;
        }
        let is_option_value = index > 0 && words[index - 1].starts_with('-') && words[index - 1].len() > 1;
        if index <= first_placeholder || is_option_value {
            return false;
        }
        let separates_commands = word == ";" && index + 1 < words.len() && !takes_semicolons;
        separates_commands || (PIPES_AND_REDIRECTIONS.contains(&word) && !takes_operators)
    };
    (0..words.len()).find(|index| is_misplaced(*index)).map(|index| shorten(&words[index]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::templates::value_scope::ValueScope;

    fn find_in(line: &str) -> Option<String> {
        let args: Vec<_> = line.split(' ').map(|word| ValueScope::STANDARD.parse(word.as_bytes()).unwrap()).collect();
        find_misplaced(&args)
    }

    #[test]
    fn operators_that_join_commands_are_found() {
        for (line, operator) in [
            ("rm -f {.}.tmp && cat {}", "&&"),
            ("true || echo", "||"),
            ("test -e {} && echo {}", "&&"),
            ("cat {} | wc", "|"),
            ("sort {} extra > {}.out", ">"),
            ("run {} 2>&1", "2>&1"),
            ("rm {}.tmp ; cat {}", ";"),
        ] {
            assert_eq!(find_in(line).as_deref(), Some(operator), "{line}");
        }
    }

    #[test]
    fn operators_that_are_data_are_accepted() {
        for line in [
            "cut -d | -f1 {}",
            "cut {} -d | -f1",
            "grep -c > {}",
            "tr | , {}",
            "expr {} > 3",
            "env A=1 /usr/bin/test {} < b",
            "find {} -exec rm x ; -print",
            "echo {} ;",
            "echo a&&b {}",
        ] {
            assert_eq!(find_in(line), None, "{line}");
        }
    }
}
