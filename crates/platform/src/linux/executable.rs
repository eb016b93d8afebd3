//! Locates the current executable and its shared libraries.
//!
//! A host with an incompatible C library receives a *bundle*: a directory `PROGRAM.lib` that contains the dynamic
//! loader and the libraries of the machine that uploaded the program. On that host, the program runs as
//! `PROGRAM.lib/ld.so --library-path PROGRAM.lib PROGRAM`, which needs no environment variables. In that case,
//! `/proc/self/exe` points to the loader.
//!
//! Static linking would make bundles unnecessary, but cannot be configured for `cargo install --git` or for programs
//! that embed Titan.

use std::ffi::{CStr, OsStr, OsString, c_int, c_void};
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use crate::bundle::{EXTENSION, LOADER};

/// A link to the running executable. Unlike the program's path, it stays valid after the file is replaced.
const PROC_SELF_EXE: &str = "/proc/self/exe";

/// The bundle from which this process was started.
struct LibraryBundle {
    directory: PathBuf,
    program: PathBuf,
    /// A shared lock that keeps the program from being evicted from the host's cache of uploaded programs. The file
    /// must stay, because a bundled program is re-executed by path.
    _lock: Option<File>,
}

/// The bundle of this process, or `None` if the program was started directly.
static BUNDLE: LazyLock<Option<LibraryBundle>> = LazyLock::new(|| {
    let exe_path = read_exe_link().ok()?;
    let is_loader = exe_path.file_name()? == LOADER;
    let directory = exe_path.parent().filter(|parent| is_loader && parent.extension() == Some(EXTENSION.as_ref()))?;
    let program = directory.with_extension("");
    let lock = File::open(&program).ok().filter(|file| file.try_lock_shared().is_ok());
    Some(LibraryBundle { directory: directory.to_owned(), program, _lock: lock })
});

/// Returns the target of [`PROC_SELF_EXE`], without the `(deleted)` suffix that Linux appends once the file is
/// replaced.
fn read_exe_link() -> io::Result<PathBuf> {
    let path = fs::read_link(PROC_SELF_EXE)?;
    let stripped_path = path.as_os_str().as_bytes().strip_suffix(b" (deleted)");
    Ok(stripped_path.map_or_else(|| path.clone(), |bytes| OsStr::from_bytes(bytes).into()))
}

/// Returns the path of this program.
pub fn path() -> io::Result<PathBuf> {
    BUNDLE.as_ref().map_or_else(read_exe_link, |bundle| Ok(bundle.program.clone()))
}

/// Returns a path from which the running executable can be read, to upload it as the agent for Linux hosts.
///
/// The `Option` exists for the portable (non-Linux) implementation, which returns `None`.
pub fn linux_agent_binary() -> Option<PathBuf> {
    Some(BUNDLE.as_ref().map_or_else(|| PROC_SELF_EXE.into(), |bundle| bundle.program.clone()))
}

/// Returns the command line that another process can use to start this program.
pub fn command_line() -> io::Result<Vec<OsString>> {
    let loader_args = BUNDLE.iter().flat_map(|LibraryBundle { directory, .. }| {
        [directory.join(LOADER).into(), "--library-path".into(), directory.clone().into()]
    });
    Ok(loader_args.chain([path()?.into()]).collect())
}

/// Returns a command that re-executes this program. `name` becomes `argv[0]`, unless the program runs from a bundle.
pub fn command(name: Option<&OsStr>) -> io::Result<Command> {
    let mut command = Command::new(PROC_SELF_EXE);
    match (&*BUNDLE, name) {
        (Some(_), _) => {
            let args = command_line()?;
            command.arg0(&args[0]).args(&args[1..])
        }
        (None, Some(name)) => command.arg0(name),
        (None, None) => &mut command,
    };
    Ok(command)
}

/// Returns the file name and source path of each file that a bundle of this program needs, with the loader last.
///
/// The list is empty if the program is statically linked.
pub fn libraries() -> Vec<(OsString, PathBuf)> {
    let mut objects = LoadedObjects::default();
    #[expect(unsafe_code, reason = "neither std nor rustix lists loaded objects")]
    // SAFETY: `add_object` expects a pointer to `LoadedObjects`, and `objects` outlives the call.
    unsafe {
        libc::dl_iterate_phdr(Some(add_object), (&raw mut objects).cast());
    }
    let Some(interpreter) = objects.interpreter else { return Vec::new() };
    let loader = BUNDLE.as_ref().map_or(interpreter, |bundle| bundle.directory.join(LOADER));
    let libraries = objects.library_paths.into_iter().filter(|path| path.file_name() != loader.file_name());
    let named_libraries = libraries.filter_map(|path| Some((path.file_name()?.to_owned(), baseline_library(&path))));
    named_libraries.chain([(LOADER.into(), loader.clone())]).collect()
}

/// Maps a CPU-specific library (`DIRECTORY/glibc-hwcaps/LEVEL/NAME`) to its baseline build (`DIRECTORY/NAME`), which
/// runs on any CPU. Returns `path` unchanged if there is no such build.
fn baseline_library(path: &Path) -> PathBuf {
    let hwcaps_dir = path.ancestors().nth(2).filter(|directory| directory.ends_with("glibc-hwcaps"));
    let baseline = hwcaps_dir.zip(path.file_name()).map(|(directory, name)| directory.with_file_name(name));
    baseline.filter(|baseline| baseline.is_file()).unwrap_or_else(|| path.to_owned())
}

/// The objects that the dynamic loader has mapped into this process, as collected by `add_object`.
#[derive(Default)]
struct LoadedObjects {
    has_seen_program: bool,
    /// The path of the dynamic loader, from the program's `PT_INTERP` header.
    interpreter: Option<PathBuf>,
    library_paths: Vec<PathBuf>,
}

/// The `dl_iterate_phdr` callback, which records one loaded object in `objects`. Returning 0 continues the iteration.
#[expect(unsafe_code, reason = "the C library calls it with raw pointers")]
unsafe extern "C" fn add_object(info: *mut libc::dl_phdr_info, _size: usize, objects: *mut c_void) -> c_int {
    // SAFETY: `objects` is the pointer that `libraries` passed. The C library keeps `info`, its headers and the
    // segments that they describe valid during the call. Both the name and the content of `PT_INTERP` end with NUL.
    unsafe {
        let info = &*info;
        let objects = &mut *objects.cast::<LoadedObjects>();
        let path_from_ptr = |pointer| PathBuf::from(OsStr::from_bytes(CStr::from_ptr(pointer).to_bytes()));
        // The first object is the program.
        if !std::mem::replace(&mut objects.has_seen_program, true) {
            let headers = std::slice::from_raw_parts(info.dlpi_phdr, info.dlpi_phnum.into());
            let interpreter = headers.iter().find(|header| header.p_type == libc::PT_INTERP);
            objects.interpreter =
                interpreter.map(|header| path_from_ptr((info.dlpi_addr + header.p_vaddr) as *const _));
        } else if !info.dlpi_name.is_null() {
            // Skip the vDSO, which is not a file. Its name has no directory component.
            objects
                .library_paths
                .extend(Some(path_from_ptr(info.dlpi_name)).filter(|path| path.components().count() > 1));
        }
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(not(target_feature = "crt-static"))]
    fn bundle_includes_libc_and_ends_with_loader() {
        let libraries = libraries();
        let names: Vec<&str> = libraries.iter().map(|(name, _)| name.to_str().unwrap()).collect();
        assert!(names.contains(&"libc.so.6"), "{names:?}");
        assert_eq!(names.iter().position(|name| name.starts_with("ld")), Some(names.len() - 1), "{names:?}");
        assert!(libraries.iter().all(|(_, path)| path.is_file()), "{libraries:?}");
    }

    #[test]
    fn path_is_unchanged_after_executable_is_replaced() {
        const LINK_VARIABLE: &str = "TITAN_TEST_OWN_LINK";
        if let Some(link) = std::env::var_os(LINK_VARIABLE) {
            fs::remove_file(&link).unwrap();
            fs::write(&link, "").unwrap();
            return assert_eq!(path().unwrap(), link);
        }
        // Re-run this test from a hard link, which the child replaces in the branch above.
        let current_exe = path().unwrap();
        let directory = tempfile::tempdir_in(current_exe.parent().unwrap()).unwrap();
        let link = directory.path().join("program");
        fs::hard_link(&current_exe, &link).unwrap();
        let output = Command::new(&link)
            .arg("path_is_unchanged_after_executable_is_replaced")
            .env(LINK_VARIABLE, &link)
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(stdout.contains("ok. 1 passed"), "{stdout}");
    }

    #[test]
    fn hwcaps_library_is_replaced_with_baseline() {
        let directory = tempfile::tempdir().unwrap();
        let optimized = directory.path().join("glibc-hwcaps/x86-64-v3/libz.so.1");
        let baseline = directory.path().join("libz.so.1");
        assert_eq!(baseline_library(&optimized), optimized);
        fs::write(&baseline, "").unwrap();
        assert_eq!(baseline_library(&optimized), baseline);
    }
}
