//! Diagnoses programs that fail to start because of their shebang interpreter or ELF loader.
//!
//! If the interpreter or loader is missing, `exec` fails with "No such file or directory", which misleadingly suggests
//! that the program itself is missing.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use titan_proto::shell::quote_if_needed;

/// Maximum length of a shebang line. This matches the limit in Linux.
const MAX_SHEBANG_BYTES: u64 = 256;
/// Maximum number of ELF program headers to inspect.
const MAX_PROGRAM_HEADERS: u64 = 128;
/// Maximum length of the loader's path. A longer path is truncated.
const MAX_LOADER_PATH_BYTES: u64 = 1 << 10;
/// Type of the ELF program header that contains the loader's path.
const PT_INTERP: u64 = 3;

/// The interpreter that an executable file requires.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ProgramInterpreter {
    /// A script's shebang line without the `#!`: the interpreter's path and any arguments.
    Shebang(Vec<u8>),
    /// The dynamic loader of an ELF binary.
    ElfLoader(PathBuf),
}

impl ProgramInterpreter {
    /// Reads the interpreter of `program`. Returns `None` if the file is unreadable or specifies no interpreter.
    pub(super) fn read_from(program: &Path) -> Option<Self> {
        let head = read_head(program)?;
        match head.strip_prefix(b"#!") {
            Some(rest) => Some(Self::Shebang(first_line(rest).trim_ascii_start().to_vec())),
            None => read_elf_loader(&File::open(program).ok()?).map(Self::ElfLoader),
        }
    }

    /// Explains why this interpreter prevents the program from starting, or returns `None` if it looks usable. `name`
    /// is the program's name as the user wrote it.
    pub(super) fn diagnose(&self, name: &str) -> Option<ExecDiagnosis> {
        match self {
            Self::Shebang(line) if line.ends_with(b"\r") => {
                let interpreter = String::from_utf8_lossy(line.trim_ascii_end());
                // Suggest perl, because `sed -i` differs between Linux and macOS, and the user may fix the file on
                // either system.
                let hint = format!("perl -pi -e 's/\\r$//' {}", quote_if_needed(name));
                let message = format!(
                    "the shebang line ends in CRLF, so the interpreter is read as '{interpreter}\\r'; fix it \
                     with: {hint}"
                );
                Some(ExecDiagnosis { message, is_program_fault: true })
            }
            Self::Shebang(line) => {
                let path_end = line.iter().position(|byte| b" \t".contains(byte)).unwrap_or(line.len());
                let hint = "install it, or change the shebang line";
                diagnose_missing_file("interpreter", Path::new(OsStr::from_bytes(&line[..path_end])), hint)
            }
            Self::ElfLoader(loader) => {
                let hint =
                    "the program was built for a different system or C library; rebuild it, or link it statically";
                diagnose_missing_file("loader", loader, hint)
            }
        }
    }
}

/// An explanation of why a program cannot be executed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ExecDiagnosis {
    /// The cause, followed by a hint on how to fix it.
    pub(super) message: String,
    /// Whether the program is at fault, rather than the host.
    pub(super) is_program_fault: bool,
}

fn diagnose_missing_file(file_kind: &str, file: &Path, hint: &str) -> Option<ExecDiagnosis> {
    let format_message = || format!("{file_kind} {} does not exist: {hint}", file.display());
    (!file.exists()).then(|| ExecDiagnosis { message: format_message(), is_program_fault: false })
}

/// Returns true if the file's first line looks like text. Shells make the same check before they run a file as a
/// script, to rule out binaries for other architectures.
pub(super) fn may_be_script(program: &Path) -> bool {
    read_head(program).is_some_and(|head| !first_line(&head).contains(&0) && !head.starts_with(b"\x7fELF"))
}

/// Reads the start of a file: enough to hold a shebang line.
fn read_head(program: &Path) -> Option<Vec<u8>> {
    let mut head = Vec::new();
    File::open(program).and_then(|file| file.take(MAX_SHEBANG_BYTES).read_to_end(&mut head)).ok()?;
    Some(head)
}

fn first_line(bytes: &[u8]) -> &[u8] {
    bytes.split(|byte| *byte == b'\n').next().unwrap_or_default()
}

/// Reads the loader's path from a 32-bit or 64-bit ELF file. Assumes little-endian, which all supported hosts are.
fn read_elf_loader(file: &File) -> Option<PathBuf> {
    let read_uint = |offset: u64, size_bytes: usize| {
        let mut buffer = [0; 8];
        file.read_exact_at(&mut buffer[..size_bytes], offset).ok().map(|()| u64::from_le_bytes(buffer))
    };
    let mut magic_and_class = [0; 5];
    file.read_exact_at(&mut magic_and_class, 0).ok()?;
    let is_64_bit = match &magic_and_class {
        b"\x7fELF\x02" => true,
        b"\x7fELF\x01" => false,
        _ => return None,
    };
    // Byte offsets of the fields that `elf(5)` describes: `e_*` within the file header, and `p_*` within a program
    // header. The last value is the size of a field that holds an offset or a length.
    let (e_phoff, e_phentsize, e_phnum, p_offset, p_filesz, word_size_bytes) =
        if is_64_bit { (32, 54, 56, 8, 32, 8) } else { (28, 42, 44, 4, 16, 4) };
    let table_offset = read_uint(e_phoff, word_size_bytes)?;
    let header_size_bytes = read_uint(e_phentsize, 2)?;
    let header_count = read_uint(e_phnum, 2)?;
    let mut header_offsets =
        (0..header_count.min(MAX_PROGRAM_HEADERS)).map(|index| table_offset.saturating_add(index * header_size_bytes));
    // A program header starts with its 4-byte type.
    let interp_header_offset = header_offsets.find(|offset| read_uint(*offset, 4) == Some(PT_INTERP))?;
    let path_offset = read_uint(interp_header_offset.checked_add(p_offset)?, word_size_bytes)?;
    let path_size_bytes = read_uint(interp_header_offset.checked_add(p_filesz)?, word_size_bytes)?;
    let mut path = vec![0; path_size_bytes.min(MAX_LOADER_PATH_BYTES) as usize];
    file.read_exact_at(&mut path, path_offset).ok()?;
    let path = path.split(|byte| *byte == 0).next().unwrap_or_default();
    Some(PathBuf::from(OsStr::from_bytes(path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ELF_64_BIT: bool = true;

    fn diagnose_file(content: &[u8]) -> Option<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), content).unwrap();
        ProgramInterpreter::read_from(file.path())
            .and_then(|interpreter| interpreter.diagnose("./run it.sh"))
            .map(|diagnosis| diagnosis.message)
    }

    #[test]
    fn crlf_shebang_is_reported_with_hint() {
        for (line, interpreter) in
            [("#!/bin/sh\r\n", "/bin/sh"), ("#! /usr/bin/env python3\r\n", "/usr/bin/env python3")]
        {
            let message = diagnose_file(line.as_bytes()).unwrap();
            assert!(message.contains(&format!("'{interpreter}\\r'")), "{message}");
            assert!(message.ends_with("perl -pi -e 's/\\r$//' './run it.sh'"), "{message}");
        }
    }

    #[test]
    fn missing_interpreter_is_reported() {
        let message = diagnose_file(b"#!/opt/none/perl -w\nprint 1;\n").unwrap();
        assert!(message.starts_with("interpreter /opt/none/perl does not exist"), "{message}");
        assert_eq!(diagnose_file(b"#! /bin/sh -e\n"), None);
        assert_eq!(diagnose_file(b"echo no first line of that kind\r\n"), None);
        assert_eq!(diagnose_file(b""), None);
    }

    /// Builds a minimal ELF file whose only program header specifies `loader`.
    fn elf_file(is_64_bit: bool, loader: &[u8]) -> Vec<u8> {
        let (table_offset, word_size_bytes) = if is_64_bit { (64, 8) } else { (52, 4) };
        // The first 256 bytes hold the file header and the program header. The loader's path follows them.
        let mut bytes = vec![0; 256];
        let mut write_uint = |offset: usize, length: usize, value: u64| {
            bytes[offset..offset + length].copy_from_slice(&value.to_le_bytes()[..length]);
        };
        write_uint(0, 5, u64::from_le_bytes([0x7f, b'E', b'L', b'F', if is_64_bit { 2 } else { 1 }, 0, 0, 0]));
        let [e_phoff, e_phentsize, e_phnum, p_offset, p_filesz] =
            if is_64_bit { [32, 54, 56, 8, 32] } else { [28, 42, 44, 4, 16] };
        write_uint(e_phoff, word_size_bytes, table_offset);
        write_uint(e_phentsize, 2, if is_64_bit { 56 } else { 32 });
        write_uint(e_phnum, 2, 1);
        write_uint(table_offset as usize, 4, PT_INTERP);
        write_uint(table_offset as usize + p_offset, word_size_bytes, 256);
        write_uint(table_offset as usize + p_filesz, word_size_bytes, loader.len() as u64 + 1);
        [&bytes[..], loader, b"\0"].concat()
    }

    #[test]
    fn missing_elf_loader_is_reported() {
        for is_64_bit in [true, false] {
            let message = diagnose_file(&elf_file(is_64_bit, b"/lib/ld-musl-none.so.1")).unwrap();
            assert!(message.starts_with("loader /lib/ld-musl-none.so.1 does not exist"), "{message}");
        }
        assert_eq!(diagnose_file(&elf_file(ELF_64_BIT, b"/bin/sh")), None);
        assert_eq!(
            ProgramInterpreter::read_from(Path::new("/proc/self/exe"))
                .and_then(|interpreter| interpreter.diagnose("titan")),
            None
        );
    }

    #[test]
    fn truncated_or_corrupt_elf_does_not_panic() {
        let valid_elf = elf_file(ELF_64_BIT, b"/lib/none");
        for length in 0..valid_elf.len() {
            let _ = diagnose_file(&valid_elf[..length]);
        }
        // Corrupt each byte of the two headers, except for the magic number.
        for offset in 4..120 {
            let mut bytes = valid_elf.clone();
            bytes[offset] = 0xff;
            let _ = diagnose_file(&bytes);
        }
    }
}
