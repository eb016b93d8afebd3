//! Obtains packages on this machine, and keeps them in its blob cache for the hosts that cannot download them.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};

use fs_err::{self as fs, File};
use titan_blobs::store::{self, BlobStore, blob_path, hash_file, parse_blob_id};
use titan_config::Error;
use titan_config::text::printable;
use titan_fs::cache;
use titan_proto::files::BlobId;
use titan_proto::helper::NamedBlob;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use super::lock::{LOCKS_DIR, MASK, Package, Solution};
use super::micromamba::{Micromamba, PackageRecord};
use super::request::{CondaRequest, DEFAULT_CHANNEL, is_conda_environment_file};
use super::target::CondaTarget;
use crate::environment::InstallReporter;
use crate::environment::upload::LocalBlob;

/// The version that hosts get. It is pinned because some releases cannot install from local files.
const HOST_MICROMAMBA_VERSION: &str = "2.9.0";
/// The subdirectory of the cache with the executables for the hosts.
const MICROMAMBA_DIR: &str = "micromamba";

/// The downloaded archives, by their file names.
type Archives = BTreeMap<OsString, PathBuf>;

pub(in crate::environment) struct PackageCache<'a> {
    project_root: &'a Path,
    /// Locked while micromamba runs, so that a package that several hosts need is downloaded once.
    scratch_dir: Mutex<PathBuf>,
    pub(super) reporter: InstallReporter<'a>,
}

impl<'a> PackageCache<'a> {
    pub(in crate::environment) fn new(project_root: &'a Path, batch_dir: &Path, reporter: InstallReporter<'a>) -> Self {
        Self { project_root, scratch_dir: Mutex::new(batch_dir.join(LOCKS_DIR).join("scratch")), reporter }
    }

    pub(super) async fn solve(&self, request: &CondaRequest, target: &CondaTarget) -> Result<Solution, Error> {
        let scratch_dir = self.scratch_dir.lock().await;
        let micromamba = Micromamba::new(self.project_root, &scratch_dir, target)?;
        let mut records = micromamba.solve(request).await.map_err(|error| suggest_file(error, request))?;
        if let Some(record) = records.iter().find(|record| ![&target.platform, "noarch", ""].contains(&&*record.subdir))
        {
            return Err(Error::usage(printable(&format!("{} is for {}", record.file_name, record.subdir))));
        }
        // The packages themselves have what an `@EXPLICIT` file or an old index does not say.
        if records.iter().any(|record| record.size == 0 || record.sha256.is_empty()) {
            (self.reporter.progress)("downloading the conda packages");
            let archives = list_archives(&micromamba.download(&narrow(request, &records)).await?);
            records = spawn_blocking(move || complete_records(records, &archives)).await.map_err(Error::local)??;
        }
        let requirements = records.iter().flat_map(|record| record.depends.iter().chain(&record.constrains));
        let min_glibc_minor = requirements.filter_map(|spec| min_glibc_minor(spec)).max().unwrap_or(0);
        let packages = records.into_iter().map(to_package).collect::<Result<_, _>>()?;
        Ok(Solution { target: target.clone(), min_glibc_minor, packages })
    }

    /// Returns the archives of those packages whose hashes are `wanted`, after downloading any that the cache lacks.
    pub(super) async fn fetch(
        &self,
        request: &CondaRequest,
        solution: &Solution,
        wanted: &[BlobId],
    ) -> Result<Vec<LocalBlob>, Error> {
        let scratch_dir = self.scratch_dir.lock().await;
        let mut store = open_store()?;
        let packages: Vec<&Package> =
            solution.packages.iter().filter(|package| wanted.contains(&package.blob)).collect();
        let files = packages.iter().map(|package| LocalBlob {
            path: blob_path(&store.dir, package.blob),
            description: NamedBlob { blob: package.blob, size_bytes: package.size_bytes, name: Vec::new() },
        });
        let files = files.collect();
        let is_missing = |package: &&Package| !store.find_missing(&[(package.blob, package.size_bytes)]).is_empty();
        let missing: Vec<&Package> = packages.into_iter().filter(is_missing).collect();
        if missing.is_empty() {
            return Ok(files);
        }
        (self.reporter.progress)(&format!(
            "downloading {}",
            super::describe(missing.iter().map(|package| package.size_bytes))
        ));
        let micromamba = Micromamba::new(self.project_root, &scratch_dir, &solution.target)?;
        let records: Vec<PackageRecord> = missing.into_iter().map(to_record).collect();
        let store_all = async {
            let archives = list_archives(&micromamba.download(&narrow(request, &records)).await?);
            spawn_blocking(move || complete_records(records, &archives)).await.map_err(Error::local)?
        };
        store_all.await.map_err(|error| {
            error
                .map_message(|message| format!("cannot download the conda packages: {message}"))
                .with_hint("if the channel has moved or no longer has them, start a new batch with --update-conda")
        })?;
        Ok(files)
    }

    /// Returns the executable of micromamba for hosts of the target's platform.
    pub(super) async fn micromamba_for(&self, target: &CondaTarget) -> Result<LocalBlob, Error> {
        let scratch_dir = self.scratch_dir.lock().await;
        let name = format!("{HOST_MICROMAMBA_VERSION}-{}", target.platform);
        let path = cache::create_subdirectory(MICROMAMBA_DIR)?.join(name);
        if !path.exists() {
            (self.reporter.progress)(&format!(
                "downloading micromamba {HOST_MICROMAMBA_VERSION} for {}",
                target.platform
            ));
            let micromamba = Micromamba::new(self.project_root, &scratch_dir, target)?;
            let executable = download_micromamba(&micromamba).await.map_err(|error| {
                error.map_message(|message| {
                    format!("cannot get micromamba for the hosts from {DEFAULT_CHANNEL}: {message}")
                })
            })?;
            titan_fs::replace_and_sync(&path, &executable)?;
        }
        let file = File::open(&path)?;
        let description =
            NamedBlob { blob: hash_file(file.file())?, size_bytes: file.metadata()?.len(), name: Vec::new() };
        Ok(LocalBlob { path, description })
    }
}

async fn download_micromamba(micromamba: &Micromamba<'_>) -> Result<Vec<u8>, Error> {
    let request = CondaRequest {
        channels: vec![DEFAULT_CHANNEL.to_owned()],
        specs: BTreeSet::from([format!("micromamba=={HOST_MICROMAMBA_VERSION}")]),
        ..CondaRequest::default()
    };
    let records = micromamba.solve(&request).await?;
    let archives = list_archives(&micromamba.download(&narrow(&request, &records)).await?);
    let record = records.last().ok_or_else(|| Error::local("the solution is empty"))?;
    Ok(fs::read(content_dir(find_archive(&archives, record)?).join("bin/micromamba"))?)
}

/// Returns a request for exactly these packages of a solution of `request`.
fn narrow(request: &CondaRequest, records: &[PackageRecord]) -> CondaRequest {
    let mut narrowed = CondaRequest { specs: BTreeSet::new(), ..request.clone() };
    if !request.explicit_urls.is_empty() {
        return narrowed;
    }
    if records.iter().any(|record| record.url.contains(MASK)) {
        // micromamba applies the credentials in its settings only to the packages that it looks up by name.
        let exact_spec = |record: &PackageRecord| {
            let mut parts: Vec<&str> = stem(&record.file_name).rsplitn(3, '-').collect();
            parts.reverse();
            parts.join("=")
        };
        narrowed.specs = request.specs.iter().cloned().chain(records.iter().map(exact_spec)).collect();
    } else {
        narrowed.explicit_urls = records.iter().map(|record| record.url.clone()).collect();
    }
    narrowed
}

fn suggest_file(error: Error, request: &CondaRequest) -> Error {
    match request
        .specs
        .iter()
        .find(|spec| is_conda_environment_file(spec) || Path::new(spec).extension() == Some("txt".as_ref()))
    {
        Some(spec) if error.remedy.is_none() => {
            error.with_hint(format!("there is no file '{}', so it counts as a package", printable(spec)))
        }
        _ => error,
    }
}

fn stem(file_name: &str) -> &str {
    file_name.trim_end_matches(".conda").trim_end_matches(".tar.bz2")
}

fn content_dir(archive: &Path) -> PathBuf {
    PathBuf::from(stem(&archive.to_string_lossy()))
}

/// Finds the archives below `dir`. Their depth depends on the version of micromamba.
fn list_archives(dir: &Path) -> Archives {
    let mut archives = Archives::new();
    for path in cache::dir_entries(dir) {
        if path.is_file() {
            archives.insert(path.file_name().unwrap_or_default().to_owned(), path);
        } else if !path.join("info/index.json").exists() {
            archives.append(&mut list_archives(&path));
        }
    }
    archives
}

fn find_archive<'m>(archives: &'m Archives, record: &PackageRecord) -> Result<&'m PathBuf, Error> {
    let archive = archives.get(std::ffi::OsStr::new(&record.file_name));
    archive.ok_or_else(|| Error::local(format!("micromamba did not download {}", printable(&record.file_name))))
}

fn open_store() -> io::Result<BlobStore> {
    BlobStore::open(cache::create_subdirectory("blobs")?, store::DEFAULT_MAX_BYTES)
}

/// Moves the archives of the packages into the cache, and takes the packages' hashes, sizes and requirements from them.
fn complete_records(records: Vec<PackageRecord>, archives: &Archives) -> Result<Vec<PackageRecord>, Error> {
    let mut store = open_store()?;
    let mut stored_blobs = BTreeSet::new();
    let mut completed = Vec::new();
    for record in records {
        let path = find_archive(archives, &record)?;
        let blob = hash_file(File::open(path)?.file())?;
        if parse_blob_id(record.sha256.as_bytes()).is_some_and(|expected| expected != blob) {
            return Err(Error::usage(format!("{} does not match its SHA-256", printable(&record.file_name))));
        }
        let mut partial = store.create_partial(blob)?;
        let mut reader = BufReader::with_capacity(1 << 20, File::open(path)?);
        while let chunk @ [_, ..] = reader.fill_buf()? {
            let length = chunk.len();
            partial.write(chunk)?;
            reader.consume(length);
        }
        stored_blobs.insert(blob);
        store.commit(partial, |blob| stored_blobs.contains(&blob))?;
        let PackageRecord { depends, constrains, .. } =
            titan_store::read_json(&content_dir(path).join("info/index.json")).unwrap_or_default();
        completed.push(PackageRecord {
            sha256: blob.to_string(),
            size: fs::metadata(path)?.len(),
            depends,
            constrains,
            ..record
        });
    }
    Ok(completed)
}

fn to_package(PackageRecord { file_name, url, sha256, size, .. }: PackageRecord) -> Result<Package, Error> {
    // The name becomes a path on the hosts.
    match parse_blob_id(sha256.as_bytes()) {
        Some(blob) if !file_name.contains(['/', '\n']) => Ok(Package { file_name, url, blob, size_bytes: size }),
        _ => Err(Error::usage(format!("the channel has an invalid record of {}", printable(&file_name)))),
    }
}

fn to_record(package: &Package) -> PackageRecord {
    let Package { file_name, url, blob, .. } = package;
    PackageRecord {
        file_name: file_name.clone(),
        url: url.clone(),
        sha256: blob.to_string(),
        ..PackageRecord::default()
    }
}

/// Returns the lower bound of a requirement such as `__glibc >=2.28,<3.0.a0`.
fn min_glibc_minor(spec: &str) -> Option<u32> {
    let (_, bound) = spec.strip_prefix("__glibc")?.split_once(">=2.")?;
    bound.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}
