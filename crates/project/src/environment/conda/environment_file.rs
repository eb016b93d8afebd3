//! Parses `environment.yml`.

use saphyr_parser::{Event, Parser};
use titan_config::Error;
use titan_config::text::printable;

use super::request::CondaRequest;

/// A collection that has started but not ended.
enum OpenCollection {
    Sequence,
    /// Holds the key whose value comes next, if any.
    Mapping(Option<String>),
}

pub(super) fn parse(text: &str) -> Result<CondaRequest, Error> {
    /// No supported value is nested more deeply.
    const MAX_DEPTH: usize = 8;
    let mut request = CondaRequest::default();
    let mut open: Vec<OpenCollection> = Vec::new();
    for event in Parser::new_from_str(text) {
        let (event, span) =
            event.map_err(|error| Error::usage(format!("line {}: {}", error.marker().line(), error.info())))?;
        let at_line = |error: Error| error.map_message(|message| format!("line {}: {message}", span.start.line()));
        let has_value_ended = match (event, open.last_mut()) {
            (Event::Alias(_), _) => return Err(at_line(Error::usage("YAML aliases are not supported"))),
            (Event::Scalar(text, ..), Some(OpenCollection::Mapping(key @ None))) => {
                *key = Some(text.into_owned());
                false
            }
            (Event::Scalar(text, ..), _) => {
                add_value(&mut request, &open, &text).map_err(at_line)?;
                true
            }
            (Event::SequenceStart(..), _) => {
                open.push(OpenCollection::Sequence);
                false
            }
            (Event::MappingStart(..), _) => {
                open.push(OpenCollection::Mapping(None));
                false
            }
            (Event::SequenceEnd | Event::MappingEnd, _) => open.pop().is_some(),
            _ => false,
        };
        if open.len() > MAX_DEPTH {
            return Err(at_line(Error::usage("the values are nested too deeply")));
        }
        if has_value_ended && let Some(OpenCollection::Mapping(key)) = open.last_mut() {
            *key = None;
        }
    }
    Ok(request)
}

fn add_value(request: &mut CondaRequest, open: &[OpenCollection], value: &str) -> Result<(), Error> {
    let keys = open.iter().filter_map(|collection| match collection {
        OpenCollection::Mapping(key) => key.as_deref(),
        OpenCollection::Sequence => None,
    });
    let is_null = value.is_empty() || value == "~";
    match keys.collect::<Vec<_>>()[..] {
        ["variables", name] if is_variable_name(name) => {
            request.variables.insert(name.to_owned(), value.to_owned());
        }
        ["variables", name, ..] => return Err(Error::usage(format!("invalid variable '{}'", printable(name)))),
        _ if is_null => {}
        // Titan adds no channels that this one could rule out.
        ["channels"] if value == "nodefaults" => {}
        ["channels"] => request.channels.push(value.to_owned()),
        ["dependencies"] => request.add_spec(value)?,
        ["dependencies", "pip"] => {
            let hint = "move its packages to requirements.txt, and add --venv (in a batch file, venv = true)";
            return Err(Error::usage("a 'pip:' section is not supported").with_hint(hint));
        }
        ["dependencies" | "channels", key, ..] => {
            return Err(Error::usage(format!("'{}:' is not supported here", printable(key))));
        }
        _ => {}
    }
    Ok(())
}

fn is_variable_name(name: &str) -> bool {
    name.starts_with(|c: char| !c.is_ascii_digit()) && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_and_flow_styles_give_same_request() {
        let block = "name: a # b\nchannels:\n- bio\n- nodefaults\ndependencies:\n  - 'python=3.10'\n  - jq # c\n  - pip:\n\
                     variables:\n  LEVEL: 1.10\nprefix: /x";
        let flow = "{variables: {LEVEL: '1.10'}, dependencies: [jq, python=3.10], channels: [bio]}";
        let request = parse(block).unwrap();
        assert_eq!(request.channels, ["bio"]);
        assert_eq!(Vec::from_iter(&request.specs), ["jq", "python=3.10"]);
        assert_eq!(request.variables["LEVEL"], "1.10");
        assert_eq!(parse(flow).unwrap(), request);
    }

    #[test]
    fn what_cannot_be_installed_is_refused_with_its_line() {
        for (text, problem) in [
            ("dependencies:\n- jq\n- pip:\n  - six", "line 4: a 'pip:' section is not supported"),
            ("dependencies:\n- sel(linux): jq", "line 2: 'sel(linux):' is not supported here"),
            ("a: &a [jq]\ndependencies: *a", "line 2: YAML aliases are not supported"),
            ("dependencies: [--help]", "line 1: '--help' is not a conda package"),
            ("variables: {'a;b': c}", "line 1: invalid variable 'a;b'"),
            (&"- ".repeat(500_000), "line 1: the values are nested too deeply"),
        ] {
            assert_eq!(parse(text).unwrap_err().problem, problem);
        }
        assert!(parse("dependencies:\n- 'jq").unwrap_err().problem.starts_with("line 2: "));
    }
}
