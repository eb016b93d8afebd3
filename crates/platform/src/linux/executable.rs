//! This process's own executable and its shared libraries.
//!
//! A host whose C library does not fit gets a *bundle*: a directory `PROGRAM.lib` with the loader and the libraries of the machine that
//! sent the program. There, the program runs as `PROGRAM.lib/ld.so --library-path PROGRAM.lib PROGRAM`, which leaves the environment
//! unchanged. `/proc/self/exe` then is the loader.
//!
//! Static linking would avoid this, but cannot be arranged for `cargo install --git` or for programs that embed Titan.

use std::ffi::{CStr, OsStr, OsString, c_int, c_void};
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use crate::bundle::{EXTENSION, LOADER};

/// Unlike the program's path, this still refers to the running program after the file was replaced.
const SELF: &str = "/proc/self/exe";

/// The bundle from which this process was started.
struct Bundle {
    directory: PathBuf,
    program: PathBuf,
    /// A shared lock on the program. It is started again by its path, so it must stay in the cache.
    _lock: Option<File>,
}

static BUNDLE: LazyLock<Option<Bundle>> = LazyLock::new(|| {
    let loader = self_path().ok()?;
    let is_loader = loader.file_name()? == LOADER;
    let directory = loader.parent().filter(|parent| is_loader && parent.extension() == Some(EXTENSION.as_ref()))?;
    let program = directory.with_extension("");
    let lock = File::open(&program).ok().filter(|file| file.try_lock_shared().is_ok());
    Some(Bundle { directory: directory.to_owned(), program, _lock: lock })
});

/// Returns the target of [`SELF`], without the suffix that Linux appends once the file has been replaced.
fn self_path() -> io::Result<PathBuf> {
    let path = fs::read_link(SELF)?;
    let original = path.as_os_str().as_bytes().strip_suffix(b" (deleted)");
    Ok(original.map_or_else(|| path.clone(), |bytes| OsStr::from_bytes(bytes).into()))
}

/// Returns the path of this program.
pub fn path() -> io::Result<PathBuf> {
    BUNDLE.as_ref().map_or_else(self_path, |bundle| Ok(bundle.program.clone()))
}

/// Returns a path from which the running program can be read, or `None` if it cannot serve as the agent of Linux hosts.
pub fn linux_image() -> Option<PathBuf> {
    Some(BUNDLE.as_ref().map_or_else(|| SELF.into(), |bundle| bundle.program.clone()))
}

/// Returns the arguments with which another program can start this one.
pub fn invocation() -> io::Result<Vec<OsString>> {
    let loader = BUNDLE.iter().flat_map(|Bundle { directory, .. }| {
        [directory.join(LOADER).into(), "--library-path".into(), directory.clone().into()]
    });
    Ok(loader.chain([path()?.into()]).collect())
}

/// Returns a command that starts this program again. Process lists show it as `name`, where that is possible.
pub fn command(name: Option<&OsStr>) -> io::Result<Command> {
    let mut command = Command::new(SELF);
    match (&*BUNDLE, name) {
        (Some(_), _) => {
            let arguments = invocation()?;
            command.arg0(&arguments[0]).args(&arguments[1..])
        }
        (None, Some(name)) => command.arg0(name),
        (None, None) => &mut command,
    };
    Ok(command)
}

/// Returns the files of a bundle for this program: the loader last, each with its name in the bundle. A static program has none.
pub fn libraries() -> Vec<(OsString, PathBuf)> {
    let mut objects = Objects::default();
    #[expect(unsafe_code, reason = "neither std nor rustix lists loaded objects")]
    // SAFETY: the callback expects this type of data, which outlives the call.
    unsafe {
        libc::dl_iterate_phdr(Some(add_object), (&raw mut objects).cast());
    }
    let Some(interpreter) = objects.interpreter else { return Vec::new() };
    let loader = BUNDLE.as_ref().map_or(interpreter, |bundle| bundle.directory.join(LOADER));
    let libraries = objects.paths.into_iter().filter(|path| path.file_name() != loader.file_name());
    let named = libraries.filter_map(|path| Some((path.file_name()?.to_owned(), baseline(&path))));
    named.chain([(LOADER.into(), loader.clone())]).collect()
}

/// Replaces a library that is optimized for this CPU, `DIRECTORY/glibc-hwcaps/LEVEL/NAME`, with the one that runs on any.
fn baseline(path: &Path) -> PathBuf {
    let variants = path.ancestors().nth(2).filter(|directory| directory.ends_with("glibc-hwcaps"));
    let baseline = variants.zip(path.file_name()).map(|(directory, name)| directory.with_file_name(name));
    baseline.filter(|baseline| baseline.is_file()).unwrap_or_else(|| path.to_owned())
}

#[derive(Default)]
struct Objects {
    has_seen_program: bool,
    interpreter: Option<PathBuf>,
    paths: Vec<PathBuf>,
}

#[expect(unsafe_code, reason = "the C library calls it with raw pointers")]
unsafe extern "C" fn add_object(info: *mut libc::dl_phdr_info, _size: usize, objects: *mut c_void) -> c_int {
    // SAFETY: `objects` is the value that `libraries` passed. The C library keeps `info`, its headers and the segments that they
    // describe valid during the call. Both the name and the content of PT_INTERP end with NUL.
    unsafe {
        let info = &*info;
        let objects = &mut *objects.cast::<Objects>();
        let path_at = |text| PathBuf::from(OsStr::from_bytes(CStr::from_ptr(text).to_bytes()));
        // The first object is the program.
        if !std::mem::replace(&mut objects.has_seen_program, true) {
            let headers = std::slice::from_raw_parts(info.dlpi_phdr, info.dlpi_phnum.into());
            let interpreter = headers.iter().find(|header| header.p_type == libc::PT_INTERP);
            objects.interpreter = interpreter.map(|header| path_at((info.dlpi_addr + header.p_vaddr) as *const _));
        } else if !info.dlpi_name.is_null() {
            // The vDSO has a name without a directory.
            objects.paths.extend(Some(path_at(info.dlpi_name)).filter(|path| path.components().count() > 1));
        }
    }
    0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[cfg(not(target_feature = "crt-static"))]
    fn the_bundle_has_the_c_library_and_ends_with_the_only_loader() {
        let libraries = libraries();
        let names: Vec<&str> = libraries.iter().map(|(name, _)| name.to_str().unwrap()).collect();
        assert!(names.contains(&"libc.so.6"), "{names:?}");
        assert_eq!(names.iter().position(|name| name.starts_with("ld")), Some(names.len() - 1), "{names:?}");
        assert!(libraries.iter().all(|(_, path)| path.is_file()), "{libraries:?}");
    }

    #[test]
    fn a_program_knows_its_path_after_its_file_was_replaced() {
        const LINK: &str = "TITAN_TEST_OWN_LINK";
        if let Some(link) = std::env::var_os(LINK) {
            fs::remove_file(&link).unwrap();
            fs::write(&link, "").unwrap();
            return assert_eq!(path().unwrap(), link);
        }
        let own = path().unwrap();
        let directory = tempfile::tempdir_in(own.parent().unwrap()).unwrap();
        let link = directory.path().join("program");
        fs::hard_link(&own, &link).unwrap();
        let output = Command::new(&link).arg("a_program_knows_its_path").env(LINK, &link).output().unwrap();
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(stdout.contains("ok. 1 passed"), "{stdout}");
    }

    #[test]
    fn a_library_for_this_cpu_is_replaced_with_its_baseline() {
        let directory = tempfile::tempdir().unwrap();
        let optimized = directory.path().join("glibc-hwcaps/x86-64-v3/libz.so.1");
        let plain = directory.path().join("libz.so.1");
        assert_eq!(baseline(&optimized), optimized);
        fs::write(&plain, "").unwrap();
        assert_eq!(baseline(&optimized), plain);
    }
}
