//! Finds what a program needs before it can begin: a script needs the interpreter that its first line names, a binary its
//! loader. Where that is missing, the system says "No such file" of the program itself.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Most bytes of a file's first line that are looked at, as the kernel does.
const FIRST_LINE_BYTES: u64 = 256;
/// Most parts (program headers) of a binary that are looked at.
const MAX_PARTS: u64 = 128;
/// Most bytes that are read of a loader's path.
const MAX_LOADER_BYTES: u64 = 1 << 10;
/// Type of the part that names the loader: `PT_INTERP`.
const LOADER: u64 = 3;

/// Program that a file names to be run by.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RunBy {
    /// The interpreter of a script, with everything that stands behind it in the first line.
    Interpreter(Vec<u8>),
    Loader(PathBuf),
}

impl RunBy {
    /// Reads what a file names to be run by, if it names anything.
    pub(super) fn of(program: &Path) -> Option<Self> {
        let first = first_bytes(program)?;
        match first.strip_prefix(b"#!") {
            Some(rest) => Some(Self::Interpreter(first_line(rest).trim_ascii_start().to_vec())),
            None => loader(&File::open(program).ok()?).map(Self::Loader),
        }
    }

    /// Returns why an existing program can't begin, if it can't. `name` is the program as it was called.
    pub(super) fn problem(&self, name: &str) -> Option<Problem> {
        match self {
            Self::Interpreter(line) if line.ends_with(b"\r") => {
                let interpreter = String::from_utf8_lossy(line.trim_ascii_end());
                // Not sed: its option -i differs between Linux and macOS, and the user may fix the file on either.
                let remedy = format!("perl -pi -e 's/\\r$//' {}", for_paste(name));
                let why = format!(
                    "the shebang line ends in CRLF, so the interpreter is read as '{interpreter}\\r'; fix it \
                     with: {remedy}"
                );
                Some(Problem { why, is_its_own: true })
            }
            Self::Interpreter(line) => {
                let end = line.iter().position(|byte| b" \t".contains(byte)).unwrap_or(line.len());
                let remedy = "install it, or change the shebang line";
                missing("interpreter", Path::new(OsStr::from_bytes(&line[..end])), remedy)
            }
            Self::Loader(loader) => {
                let remedy =
                    "the program was built for a different system or C library; rebuild it, or link it statically";
                missing("loader", loader, remedy)
            }
        }
    }
}

/// Reason why a program can't begin.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Problem {
    /// The reason, with the remedy.
    pub(super) why: String,
    /// True if it is the program's fault, and not the host's.
    pub(super) is_its_own: bool,
}

fn missing(what: &str, file: &Path, remedy: &str) -> Option<Problem> {
    let why = || format!("{what} {} does not exist: {remedy}", file.display());
    (!file.exists()).then(|| Problem { why: why(), is_its_own: false })
}

/// Quotes a name for a shell.
fn for_paste(name: &str) -> String {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_./-+,:@%".contains(&byte));
    if is_plain { name.to_owned() } else { format!("'{}'", name.replace('\'', "'\\''")) }
}

/// Returns true if a file is text as far as its first line. Shells ask the same before they take a file for a script: a
/// program for another kind of machine isn't one.
pub(super) fn may_be_script(program: &Path) -> bool {
    first_bytes(program).is_some_and(|first| !first_line(&first).contains(&0) && !first.starts_with(b"\x7fELF"))
}

fn first_bytes(program: &Path) -> Option<Vec<u8>> {
    let mut first = Vec::new();
    File::open(program).and_then(|file| file.take(FIRST_LINE_BYTES).read_to_end(&mut first)).ok()?;
    Some(first)
}

fn first_line(bytes: &[u8]) -> &[u8] {
    bytes.split(|byte| *byte == b'\n').next().unwrap_or_default()
}

/// Finds the loader that an ELF file (elf(5)) names, for either word size. Hosts are little-endian.
fn loader(file: &File) -> Option<PathBuf> {
    let number = |at: u64, bytes: usize| {
        let mut number = [0; 8];
        file.read_exact_at(&mut number[..bytes], at).ok().map(|()| u64::from_le_bytes(number))
    };
    let mut magic = [0; 5];
    file.read_exact_at(&mut magic, 0).ok()?;
    let is_wide = match &magic {
        b"\x7fELF\x02" => true,
        b"\x7fELF\x01" => false,
        _ => return None,
    };
    // The first three are places in the file's header: of the table of parts, of an entry's length, of the number of entries. The next two
    // are places in an entry: of the part's offset and of its length. The last is the size of a word.
    let (table, entry_bytes, entries, place, length, word) =
        if is_wide { (32, 54, 56, 8, 32, 8) } else { (28, 42, 44, 4, 16, 4) };
    let table = number(table, word)?;
    let entry_bytes = number(entry_bytes, 2)?;
    let entries = number(entries, 2)?;
    let mut parts = (0..entries.min(MAX_PARTS)).map(|part| table.saturating_add(part * entry_bytes));
    let part = parts.find(|part| number(*part, 4) == Some(LOADER))?;
    let place = number(part.checked_add(place)?, word)?;
    let length = number(part.checked_add(length)?, word)?;
    let mut path = vec![0; length.min(MAX_LOADER_BYTES) as usize];
    file.read_exact_at(&mut path, place).ok()?;
    let path = path.split(|byte| *byte == 0).next().unwrap_or_default();
    Some(PathBuf::from(OsStr::from_bytes(path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(content: &[u8]) -> Option<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), content).unwrap();
        RunBy::of(file.path()).and_then(|by| by.problem("./run it.sh")).map(|problem| problem.why)
    }

    #[test]
    fn a_first_line_that_ends_in_cr_lf_is_named_with_the_remedy() {
        for (line, interpreter) in
            [("#!/bin/sh\r\n", "/bin/sh"), ("#! /usr/bin/env python3\r\n", "/usr/bin/env python3")]
        {
            let problem = problem(line.as_bytes()).unwrap();
            assert!(problem.contains(&format!("'{interpreter}\\r'")), "{problem}");
            assert!(problem.ends_with("perl -pi -e 's/\\r$//' './run it.sh'"), "{problem}");
        }
    }

    #[test]
    fn an_interpreter_that_is_not_there_is_named() {
        let said = problem(b"#!/opt/none/perl -w\nprint 1;\n").unwrap();
        assert!(said.starts_with("interpreter /opt/none/perl does not exist"), "{said}");
        assert_eq!(problem(b"#! /bin/sh -e\n"), None);
        assert_eq!(problem(b"echo no first line of that kind\r\n"), None);
        assert_eq!(problem(b""), None);
    }

    /// Makes the head of a program with one part, which names that loader.
    fn program(is_wide: bool, loader: &[u8]) -> Vec<u8> {
        let (table, word) = if is_wide { (64, 8) } else { (52, 4) };
        let mut bytes = vec![0; 256];
        let mut put = |at: usize, length: usize, number: u64| {
            bytes[at..at + length].copy_from_slice(&number.to_le_bytes()[..length]);
        };
        put(0, 5, u64::from_le_bytes([0x7f, b'E', b'L', b'F', if is_wide { 2 } else { 1 }, 0, 0, 0]));
        let [at_table, entry_bytes, entries, place, length] =
            if is_wide { [32, 54, 56, 8, 32] } else { [28, 42, 44, 4, 16] };
        put(at_table, word, table);
        put(entry_bytes, 2, if is_wide { 56 } else { 32 });
        put(entries, 2, 1);
        put(table as usize, 4, LOADER);
        put(table as usize + place, word, 256);
        put(table as usize + length, word, loader.len() as u64 + 1);
        [&bytes[..], loader, b"\0"].concat()
    }

    #[test]
    fn a_loader_that_is_not_there_is_named() {
        for is_wide in [true, false] {
            let said = problem(&program(is_wide, b"/lib/ld-musl-none.so.1")).unwrap();
            assert!(said.starts_with("loader /lib/ld-musl-none.so.1 does not exist"), "{said}");
        }
        assert_eq!(problem(&program(true, b"/bin/sh")), None);
        assert_eq!(RunBy::of(Path::new("/proc/self/exe")).and_then(|by| by.problem("titan")), None);
    }

    #[test]
    fn a_damaged_head_names_nothing() {
        let whole = program(true, b"/lib/none");
        for length in 0..whole.len() {
            let _ = problem(&whole[..length]);
        }
        for at in 4..120 {
            let mut bytes = whole.clone();
            bytes[at] = 0xff;
            let _ = problem(&bytes);
        }
    }
}
