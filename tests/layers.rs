//! Checks the dependencies between crates, that there are no cycles among the top-level modules of each crate, and that
//! the public `titan` crate has no hidden modules.
//!
//! Dependencies between modules are extracted from the `crate::` and `super::` paths in the source code, including unit
//! tests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};

/// Maps each top-level module to the modules that it depends on, and each dependency to the files that cause it.
type ModuleGraph = BTreeMap<String, BTreeMap<String, BTreeSet<String>>>;

/// The crates that every other crate may use. The package `titan-NAME` is listed as `NAME`.
const FOUNDATION: [&str; 4] = ["faults", "kernels", "platform", "proto"];

/// What each of the other crates may use besides [`FOUNDATION`]. A crate follows those that it uses.
///
/// Do not add an edge for a helper function: move the function down to the crate whose subject it belongs to.
const ALLOWED_EDGES: &[(&str, &str)] = &[
    ("fs", ""),
    ("wal", ""),
    ("web", ""),
    ("blobs", "fs"),
    ("config", "fs"),
    ("manager", "wal"),
    ("raft", "wal"),
    ("system", "wal"),
    ("agent", "blobs fs"),
    ("spec", "config fs manager"),
    ("launch", "agent config fs system"),
    ("store", "blobs config fs manager spec system wal"),
    ("bench", "config launch"),
    ("listing", "config store"),
    ("project", "blobs config fs launch manager spec store"),
    ("engine", "agent blobs config fs launch manager project spec store system"),
    ("report", "config fs listing manager spec store system"),
    ("control", "agent blobs config engine fs launch manager project raft spec store system wal"),
    ("lifecycle", "agent config control engine fs launch listing manager project report spec store system"),
    ("live", "config engine lifecycle manager report spec store web"),
    ("titan", "config control engine lifecycle manager project spec store"),
    ("explore", "config engine launch spec titan web"),
    (
        "cli",
        "agent bench config control engine explore fs launch lifecycle listing live manager project report spec store system titan web",
    ),
];

/// Maximum number of crates on a path through the graph. The crates of such a chain cannot compile in parallel.
const MAX_CHAIN_LENGTH: usize = 12;

#[test]
fn crates_use_exactly_their_allowed_edges() {
    let mut allowed_edges: BTreeMap<&str, BTreeSet<&str>> = FOUNDATION.map(|name| (name, BTreeSet::new())).into();
    allowed_edges.extend(ALLOWED_EDGES.iter().map(|(name, used)| (*name, used.split_whitespace().collect())));
    for (name, dependencies) in crate_graph() {
        let is_restricted = |used: &&str| FOUNDATION.contains(&name.as_str()) || !FOUNDATION.contains(used);
        let edges: BTreeSet<&str> = dependencies.iter().map(String::as_str).filter(is_restricted).collect();
        assert_eq!(Some(&edges), allowed_edges.get(name.as_str()), "dependencies of {name}");
    }
}

#[test]
fn longest_chain_of_crates_is_within_limit() {
    let graph = crate_graph();
    let mut chains: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for name in FOUNDATION.into_iter().chain(ALLOWED_EDGES.iter().map(|(name, _)| *name)) {
        let chains_below = graph[name].iter().map(|used| &chains[used.as_str()]);
        let chain = [&[name][..], chains_below.max_by_key(|chain| chain.len()).map_or(&[], |chain| chain)].concat();
        assert!(chain.len() <= MAX_CHAIN_LENGTH, "{}", chain.join(" -> "));
        chains.insert(name, chain);
    }
}

#[test]
fn crate_modules_have_no_dependency_cycles() {
    let cycles: Vec<String> = crate_dirs().iter().flat_map(|crate_dir| describe_cycles(crate_dir)).collect();
    assert!(cycles.is_empty(), "{}", cycles.join("\n"));
}

#[test]
fn public_crate_has_no_hidden_modules() {
    for file in source_files(&workspace_root().join("titan/src")) {
        let tokens = tokenize(&read_source(&file));
        assert!(!has_hidden_module(&tokens), "{} has a `#[doc(hidden)]` module", file.display());
    }
}

#[test]
fn grouped_and_relative_paths_count_as_dependencies() {
    let source = "
        use crate::{a::{x, y}, b};
        use super::super::{c, d::z};
        use super::sibling;
        mod tests { use super::super::sibling; use super::super::super::e; }
        fn f() { super::super::g::h(); }
    ";
    let file_depth = 2;
    let names = referenced_root_items(&tokenize(source), file_depth);
    assert_eq!(names, ["a", "b", "c", "d", "e", "g"]);
}

#[test]
fn comments_and_literals_do_not_count_as_dependencies() {
    let source = r##"
        // crate::a
        /* /* nested */ crate::b */
        fn f<'a>() { ('"', '\'', "\" crate::c", r#"" crate::d \"#, crate::e) }
    "##;
    let file_depth = 1;
    assert_eq!(referenced_root_items(&tokenize(source), file_depth), ["e"]);
}

#[test]
fn hidden_modules_are_distinguished_from_other_hidden_items() {
    let source_has_hidden_module = |source| has_hidden_module(&tokenize(source));
    assert!(source_has_hidden_module("#[doc(hidden)] #[cfg(unix)] pub mod a;"));
    assert!(source_has_hidden_module("#![doc(hidden)] use b;"));
    assert!(!source_has_hidden_module("#[doc(hidden)] pub fn a() {} pub mod b;"));
}

#[test]
fn cycle_lists_modules_in_order() {
    let mut graph = ModuleGraph::new();
    for (from, to) in [("a", "b"), ("b", "c"), ("c", "b"), ("c", "d")] {
        let dependencies = graph.entry(from.to_owned()).or_default();
        dependencies.insert(to.to_owned(), BTreeSet::new());
    }
    assert_eq!(shortest_cycle(&graph, "a"), None);
    assert_eq!(shortest_cycle(&graph, "b"), Some(vec!["b", "c", "b"]));
}

fn crate_dirs() -> Vec<PathBuf> {
    let internal_crates = fs::read_dir(workspace_root().join("crates")).unwrap().map(|entry| entry.unwrap().path());
    let top_level_crates =
        ["titan-cli", "titan-agent", "titan-proto", "kernels", "titan"].map(|name| workspace_root().join(name));
    internal_crates.chain(top_level_crates).collect()
}

/// Maps each crate to the crates of the workspace that it uses outside its tests.
fn crate_graph() -> BTreeMap<String, BTreeSet<String>> {
    let short_name = |package: &str| package.trim_start_matches("titan-").to_owned();
    let mut graph = BTreeMap::new();
    for crate_dir in crate_dirs() {
        let manifest: toml::Table = read_source(&crate_dir.join("Cargo.toml")).parse().unwrap();
        let targets = manifest.get("target").and_then(toml::Value::as_table).into_iter().flat_map(toml::Table::values);
        let tables = targets.map(|target| target.get("dependencies")).chain([manifest.get("dependencies")]).flatten();
        let packages = tables.flat_map(|table| table.as_table().unwrap().keys());
        let own_packages = packages.filter(|package| package.starts_with("titan") || *package == "kernels");
        let name = short_name(manifest["package"]["name"].as_str().unwrap());
        graph.insert(name, own_packages.map(|package| short_name(package)).collect());
    }
    graph
}

/// Returns lines that describe the cycles in a crate.
fn describe_cycles(crate_dir: &Path) -> Vec<String> {
    let graph = module_graph(&crate_dir.join("src"));
    let mut reported_cycles = BTreeSet::new();
    let mut lines = Vec::new();
    for module in graph.keys() {
        let Some(cycle) = shortest_cycle(&graph, module) else {
            continue;
        };
        // Each module in a cycle finds the same cycle, so report it only once.
        if !reported_cycles.insert(cycle.iter().copied().collect::<BTreeSet<_>>()) {
            continue;
        }
        lines.push(format!("{}: {}", crate_dir.display(), cycle.join(" -> ")));
        for (from, to) in cycle.iter().zip(&cycle[1..]) {
            lines.push(format!("  {from} uses {to} in {:?}", graph[*from][*to]));
        }
    }
    lines
}

/// Returns the shortest path from `start` back to itself, including both ends.
fn shortest_cycle<'a>(graph: &'a ModuleGraph, start: &'a str) -> Option<Vec<&'a str>> {
    let mut visited = BTreeSet::new();
    let mut paths = VecDeque::from([vec![start]]);
    while let Some(path) = paths.pop_front() {
        let dependencies = graph.get(*path.last()?);
        for next in dependencies.into_iter().flat_map(BTreeMap::keys) {
            let extended_path = [path.as_slice(), &[next.as_str()]].concat();
            if next == start {
                return Some(extended_path);
            }
            if visited.insert(next) {
                paths.push_back(extended_path);
            }
        }
    }
    None
}

fn module_graph(src_dir: &Path) -> ModuleGraph {
    let mut graph = ModuleGraph::new();
    let files = source_files(src_dir);
    assert!(!files.is_empty(), "{} has no source files", src_dir.display());
    for file in files {
        let relative_path = file.strip_prefix(src_dir).expect("the file is in `src`");
        let relative_path = relative_path.display().to_string();
        let module_path = relative_path.trim_end_matches(".rs").trim_end_matches("/mod");
        if matches!(module_path, "lib" | "main") {
            continue;
        }
        let module = module_path.split_once('/').map_or(module_path, |(first, _)| first);
        let dependencies = graph.entry(module.to_owned()).or_default();
        for name in referenced_root_items(&tokenize(&read_source(&file)), module_path.split('/').count()) {
            if name != module {
                dependencies.entry(name).or_default().insert(relative_path.clone());
            }
        }
    }
    graph
}

/// Returns the names of the items in the crate root that a file refers to. `file_depth` is the number of module levels
/// between the root and the file: 1 for `a.rs`, and 2 for `a/b.rs`.
fn referenced_root_items(tokens: &[String], file_depth: usize) -> Vec<String> {
    let tokens: Vec<&str> = tokens.iter().map(String::as_str).collect();
    let mut names = Vec::new();
    // One entry per open brace, which is `true` if the brace opens an inline module.
    let mut open_braces = Vec::new();
    for (index, &token) in tokens.iter().enumerate() {
        let (preceding_tokens, mut rest) = tokens.split_at(index);
        match token {
            "{" => open_braces.push(matches!(preceding_tokens, [.., "mod", _])),
            "}" => _ = open_braces.pop(),
            "crate" => {
                if let [_, ":", ":", path @ ..] = rest {
                    names.extend(first_segments(path));
                }
            }
            // Handle a chain of `super::` only at its first segment.
            "super" if !matches!(preceding_tokens, [.., "super", ":", ":"]) => {
                let mut super_count = 0;
                while let ["super", ":", ":", path @ ..] = rest {
                    super_count += 1;
                    rest = path;
                }
                // The path reaches the crate root if it climbs out of all inline modules and all file modules.
                if super_count == file_depth + open_braces.iter().filter(|&&is_module| is_module).count() {
                    names.extend(first_segments(rest));
                }
            }
            _ => {}
        }
    }
    names.into_iter().map(str::to_owned).collect()
}

/// Returns the first segment of a path, or of each path in a `{...}` group.
fn first_segments<'a>(path: &[&'a str]) -> Vec<&'a str> {
    if path.first() != Some(&"{") {
        return path.first().copied().into_iter().collect();
    }
    let mut segments = Vec::new();
    let mut depth = 0;
    for (&token, &next) in path.iter().zip(&path[1..]) {
        match token {
            "{" => depth += 1,
            "}" if depth == 1 => break,
            "}" => depth -= 1,
            _ => {}
        }
        if depth == 1 && matches!(token, "{" | ",") && next != "}" {
            segments.push(next);
        }
    }
    segments
}

/// Returns `true` if the tokens mark a module as `#[doc(hidden)]`, with either an inner or an outer attribute.
fn has_hidden_module(tokens: &[String]) -> bool {
    let code = tokens.join(" ");
    code.contains("# ! [ doc ( hidden ) ]")
        || code
            .split("# [ doc ( hidden ) ]")
            .skip(1)
            .any(|item| item.split(' ').take_while(|token| !matches!(*token, ";" | "{")).any(|token| token == "mod"))
}

/// Splits Rust source into words and punctuation marks, dropping comments and literals.
fn tokenize(source: &str) -> Vec<String> {
    let mut tokens = Vec::new();
    let mut rest = source.trim_start();
    while let Some(first) = rest.chars().next() {
        let length = comment_length(rest).or_else(|| literal_length(rest)).unwrap_or_else(|| {
            let word_end = rest.find(|c: char| !c.is_alphanumeric() && c != '_');
            // A punctuation mark is not part of a word, and forms a token of one character.
            let token_length = word_end.unwrap_or(rest.len()).max(first.len_utf8());
            tokens.push(rest[..token_length].to_owned());
            token_length
        });
        rest = rest[length..].trim_start();
    }
    tokens
}

/// Returns the length of the comment at the start of `text`, if there is one.
fn comment_length(text: &str) -> Option<usize> {
    if text.starts_with("//") {
        return Some(text.find('\n').unwrap_or(text.len()));
    }
    if !text.starts_with("/*") {
        return None;
    }
    let mut end = 2;
    let mut depth = 1;
    while depth > 0 {
        match text.as_bytes().get(end..end + 2)? {
            b"/*" => (end, depth) = (end + 2, depth + 1),
            b"*/" => (end, depth) = (end + 2, depth - 1),
            _ => end += 1,
        }
    }
    Some(end)
}

/// Returns the length of the string or character literal at the start of `text`, if there is one.
fn literal_length(text: &str) -> Option<usize> {
    let unprefixed = text.trim_prefix(['b', 'c']);
    if let Some(raw) = unprefixed.strip_prefix('r') {
        let quoted = raw.trim_start_matches('#');
        let closing_delimiter = format!("\"{}", &raw[..raw.len() - quoted.len()]);
        let (_, after) = quoted.strip_prefix('"')?.split_once(&closing_delimiter)?;
        return Some(text.len() - after.len());
    }
    let mut chars = unprefixed.chars();
    let quote = chars.next().filter(|c| matches!(c, '"' | '\''))?;
    // In a character literal, the opening quote is followed by an escape, or by one character and the closing quote.
    // Anything else is a lifetime.
    let mut lookahead = chars.clone();
    let is_lifetime = quote == '\'' && lookahead.next() != Some('\\') && lookahead.next() != Some('\'');
    if is_lifetime {
        return None;
    }
    loop {
        match chars.next()? {
            '\\' => _ = chars.next(),
            c if c == quote => return Some(text.len() - chars.as_str().len()),
            _ => {}
        }
    }
}

fn source_files(directory: &Path) -> Vec<PathBuf> {
    let entries =
        fs::read_dir(directory).unwrap_or_else(|error| panic!("cannot list {}: {error}", directory.display()));
    let mut files = Vec::new();
    for entry in entries {
        let path = entry.expect("the directory is readable").path();
        if path.is_dir() {
            files.extend(source_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files
}

fn read_source(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_else(|error| panic!("cannot read {}: {error}", file.display()))
}

fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}
