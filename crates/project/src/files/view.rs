//! The files that a task gets beside the snapshot: its own inputs, overlaid with the changes of its predecessors.
//!
//! The task's declarations select the paths. Of each path, it gets the newest version that a predecessor has written,
//! whatever other tasks have done to the project since.

use std::fs;
use std::path::{Path, PathBuf};

use titan_collections::{SortedMap, SortedSet};
use titan_config::paths::at;
use titan_manager::journal::{Attributes, PlacedContent, Remark};
use titan_proto::files::{CACHE_MARKERS, Entry, OutputPattern, is_inside, parents};
use titan_proto::id::{JobId, TaskId};
use titan_spec::paths::{Input, bytes_of, path_of};

use super::committed::{Key, Location, Version, Versions};
use super::contents::{Contents, Listing};
use super::implied::{ImpliedDirectories, is_provided};
use super::listing::{self, Local, LocalKind, named_paths, place_of};
use super::{InputError, TaskFiles, companions};

#[derive(Debug, Default)]
pub struct View {
    /// Inputs that are read as they are now.
    inputs: Vec<Input>,
    /// Inputs that need not exist locally, because they cover versions that are not in the project.
    optional_inputs: Vec<Input>,
    /// Paths in caches that independent predecessors have changed.
    contested: Vec<Vec<u8>>,
    /// The versions of predecessors by their paths in the task directory, with the local paths that they were written to.
    inherited: SortedMap<Vec<u8>, (Vec<u8>, Version)>,
    /// The attributes of each version, for the paths that independent predecessors have left with the same content.
    equivalents: SortedMap<Vec<u8>, Vec<Attributes>>,
    output_directories: ImpliedDirectories,
    /// True if the task is to send its changes in caches, for its own successors.
    pub passes_on_caches: bool,
}

impl View {
    pub fn of_inputs(inputs: Vec<Input>) -> Self {
        Self { inputs, ..Self::default() }
    }

    pub fn of(task: TaskId, files: &TaskFiles, versions: &Versions) -> Self {
        let mut view = Self::of_inputs(files.inputs.clone());
        view.output_directories = ImpliedDirectories::above_outputs(&files.outputs);
        view.passes_on_caches =
            files.is_synced && !files.has_declared_outputs() && versions.order.is_inherited(task.job);
        if versions.order.has_predecessors(task.job) {
            view.add_jobs(task, files, versions);
            files.shared.iter().chain(&files.inputs).for_each(|input| view.add_input(task, input, versions));
        }
        view
    }

    pub fn is_empty(&self) -> bool {
        self.inputs.is_empty() && self.inherited.is_empty() && self.output_directories.is_empty()
    }

    /// Returns the inputs to list in the project.
    pub fn local_inputs(&self, root: &Path) -> Vec<Input> {
        let exists = |input| {
            named_paths(root, std::slice::from_ref(input)).is_ok_and(|paths| paths.iter().any(|it| it.exists()))
        };
        self.inputs.iter().filter(|input| !self.optional_inputs.contains(input) || exists(*input)).cloned().collect()
    }

    /// Adds the paths that the jobs in `of_jobs` have written. A synced task gets those of all its predecessors.
    fn add_jobs(&mut self, task: TaskId, files: &TaskFiles, versions: &Versions) {
        let jobs: Vec<JobId> = match files.is_synced {
            true => versions.order.ancestors(task.job).keys().copied().collect(),
            false => files.of_jobs.clone(),
        };
        let written =
            jobs.into_iter().filter_map(|job| versions.order.related(task, job)).flat_map(|it| versions.of_tasks(it));
        let mut added = SortedSet::new();
        let written = written.filter(|(_, version)| files.is_synced || !version.is_cached());
        for (path, &Version { anchor, .. }) in written.filter(|(path, it)| added.insert((*path, it.anchor))) {
            for (rank, version) in self.select(versions, task, path).into_iter().enumerate() {
                let source = version.written_at(path);
                let anchor = anchor as usize;
                // Versions that conflict with the first appear under the names that they have in the project.
                let place = match version.location {
                    _ if rank == 0 => path[anchor..].to_vec(),
                    Location::SavedAs(_) => source[anchor..].to_vec(),
                    _ => continue,
                };
                if version.content.is_symlink() && !files.is_synced && !version.is_cached() {
                    // The task may lack the target, so it gets that instead.
                    self.inputs.push(Input { text: source.to_vec(), is_glob: false, anchor, place: Some(place) });
                } else {
                    self.inherited.insert(place, (source.to_vec(), version));
                }
            }
        }
    }

    /// Adds the paths that a declared input covers.
    fn add_input(&mut self, task: TaskId, input: &Input, versions: &Versions) {
        let is_whole_project = input.text == b".";
        let pattern = OutputPattern { text: input.text.clone(), is_glob: input.is_glob };
        let prefix = if is_whole_project { &[][..] } else { pattern.literal_prefix() };
        for path in versions.paths_from(prefix) {
            let named = parents(path).chain([&path[..]]).find(|above| is_match(&pattern, above));
            let named =
                named.or_else(|| companions::database(path_of(path)).map(bytes_of).filter(|it| is_match(&pattern, it)));
            let place = match named {
                _ if is_whole_project => path.to_vec(),
                Some(named) => match place_of(input, named) {
                    top if top.is_empty() => path.get(named.len() + 1..).unwrap_or_default().to_vec(),
                    top => [&top, &path[named.len()..]].concat(),
                },
                None => continue,
            };
            match self.select(versions, task, path).into_iter().next().filter(|_| is_inside(&place)) {
                // A symlink that is named stands for its target.
                Some(version) if version.content.is_symlink() && named == Some(path) && !version.is_cached() => {
                    self.inherited.remove(&place);
                }
                Some(version) => {
                    self.inherited.insert(place, (version.written_at(path).to_vec(), version.clone()));
                    if !version.is_in_project()
                        && version.content != PlacedContent::Deleted
                        && self.optional_inputs.last() != Some(input)
                    {
                        self.optional_inputs.push(input.clone());
                    }
                }
                None => {}
            }
        }
    }

    /// Returns the newest versions of a path, and notes a conflict in a cache, which no commit has seen.
    fn select(&mut self, versions: &Versions, task: TaskId, path: &Key) -> Vec<Version> {
        let mut newest: Vec<Version> = newest(versions, task, path).into_iter().cloned().collect();
        merge_directories(&mut newest);
        if let [first @ Version { content: PlacedContent::File(_), location: Location::AtPath, .. }, _, ..] =
            &newest[..]
        {
            let equivalents = newest.iter().filter(|it| (it.content, &it.location) == (first.content, &first.location));
            self.equivalents.insert(path.to_vec(), equivalents.filter_map(|it| it.attributes).collect());
        }
        let is_marker = CACHE_MARKERS.iter().any(|marker| path_of(path).ends_with(marker));
        if newest.len() > 1
            && !is_marker
            && newest.iter().any(Version::is_cached)
            && newest.iter().any(|it| it.content.blob().is_some())
        {
            self.contested.push(path.to_vec());
        }
        newest
    }

    /// Of several versions with the same content, chooses the one whose mode the project has.
    fn attributes_in_project(&self, root: &Path, path: &[u8]) -> Option<Attributes> {
        let equivalents = self.equivalents.get(path)?;
        let mode = listing::attributes(&at(root, path_of(path)).metadata().ok()?).mode;
        equivalents.iter().copied().find(|it| it.mode == mode)
    }

    /// Describes the files for an agent. `locals` is the listing of [`Self::local_inputs`]. `remark` is told where they
    /// differ from what the predecessors have written.
    pub fn describe(
        &self,
        mut locals: Vec<Local>,
        root: &Path,
        contents: &Contents,
        is_local: bool,
        remark: &dyn Fn(Remark, &[u8]),
    ) -> Result<Listing, InputError> {
        for path in &self.contested {
            let cache = parents(path).find(|above| self.inherited.contains_key(&Entry::cache_mark(above).place));
            remark(Remark::ContestedCache, cache.or_else(|| parents(path).next()).unwrap_or(path));
        }
        let mut inherited = SortedMap::new();
        let mut implied = self.output_directories.clone();
        for (place, (source, version @ Version { content, .. })) in &self.inherited {
            let attributes = self.attributes_in_project(root, source).or(version.attributes);
            let local = locate(place, root, source, &Version { attributes, ..version.clone() }, contents)?;
            if let (&LocalKind::File { stamp }, PlacedContent::File(blob)) = (&local.kind, content)
                && contents.blob(&local.path, stamp)? != *blob
            {
                remark(Remark::Edited, source);
            }
            // The journals of an older version would corrupt a database. Its own come later in the order.
            if matches!(content, PlacedContent::File(_)) && companions::is_database(&local.path) {
                for journal in companions::journals(path_of(place)).map(|journal| bytes_of(&journal).to_vec()) {
                    inherited.insert(journal.clone(), removal(&journal));
                }
            }
            if *content != PlacedContent::Deleted {
                implied.add_above(place, path_of(source));
            }
            inherited.insert(place.clone(), local);
        }
        locals.retain(|local| !inherited.contains_key(&local.place));
        for local in &locals {
            implied.add_above(&local.place, &local.path);
        }
        locals.extend(inherited.into_values());
        locals.sort_by(|one, other| one.place.cmp(&other.place));
        let listing = contents.describe(locals, is_local, &|place| self.inherited.contains_key(place))?;
        let implied_directories = implied.describe(root, |place| is_provided(place, &listing.entries));
        Ok(Listing { implied_directories, ..listing })
    }
}

/// Like a shell, a pattern matches a hidden name only if it has one.
fn is_match(pattern: &OutputPattern, path: &[u8]) -> bool {
    let hidden = |path: &[u8]| path.split(|byte| *byte == b'/').filter(|name| name.starts_with(b".")).count();
    pattern.matches(path) && hidden(path) <= hidden(&pattern.text)
}

/// Returns the versions of a path that predecessors of a task have written and no other predecessor has replaced. There
/// are several if independent tasks have written the path; the first is then the one that the project has.
fn newest<'v>(versions: &'v Versions, task: TaskId, path: &Key) -> Vec<&'v Version> {
    let jobs: Vec<_> = versions.predecessors_at(task, path).collect();
    let mut newest = Vec::new();
    let mut replaced = SortedSet::new();
    for (position, tasks) in jobs.iter().enumerate() {
        for (author, version) in versions.of_path(path, tasks) {
            let is_replaced = jobs[position + 1..].iter().any(|later| {
                let Some(successors) = versions.order.related(author, later.start().job) else { return false };
                let both = *successors.start().max(later.start())..=*successors.end().min(later.end());
                !both.is_empty() && versions.of_path(path, &both).any(|(_, later)| !later.content.is_unchanged())
            });
            if is_replaced { replaced.extend(version.content.blob()) } else { newest.push(version) }
        }
    }
    titan_collections::sort_by_key(&mut newest, |Version { content, location, .. }| {
        let is_replaced = content.blob().is_some_and(|blob| replaced.contains(&blob));
        (content.is_unchanged(), *content == PlacedContent::Deleted, *location != Location::AtPath, is_replaced)
    });
    newest
}

/// Independent tasks do not conflict on a directory. It gets the latest time, and the permissions that all have left.
fn merge_directories(versions: &mut [Version]) {
    let directories = versions.iter().filter(|it| it.content == PlacedContent::Folder).filter_map(|it| it.attributes);
    let merged = directories
        .reduce(|one, other| Attributes { mode: one.mode & other.mode, mtime_ns: one.mtime_ns.max(other.mtime_ns) });
    if let [first @ Version { content: PlacedContent::Folder, .. }, ..] = versions {
        first.attributes = merged;
    }
}

fn without_file(Entry { place, mode, mtime_ns, .. }: Entry, kind: LocalKind) -> Local {
    Local { place, path: PathBuf::new(), mode, mtime_ns, kind }
}

fn removal(place: &[u8]) -> Local {
    without_file(Entry::directory(place.to_vec()).into_removal(), LocalKind::Folder)
}

/// Finds a version in the store. One that is not there is still where it was written, though the user may have edited it.
fn locate(
    place: &[u8],
    root: &Path,
    written_at: &[u8],
    version: &Version,
    contents: &Contents,
) -> Result<Local, InputError> {
    let read = |path: &Path, metadata: std::io::Result<fs::Metadata>| {
        let local = metadata.and_then(|metadata| Local::new(place.to_vec(), path.to_owned(), &metadata));
        local.map_err(|error| InputError::unreadable(path, error))?.ok_or_else(|| InputError::Changed(path.to_owned()))
    };
    let as_written = |local: Local| match version.attributes {
        Some(Attributes { mode, mtime_ns }) => Local { mode, mtime_ns, ..local },
        None => local,
    };
    let source = &at(root, path_of(written_at));
    let directory = Entry::directory(place.to_vec());
    if contents.store.is_outdated(version.task, written_at) {
        let metadata = if version.content.is_symlink() { source.symlink_metadata() } else { source.metadata() };
        return if metadata.is_ok() { read(source, metadata) } else { Ok(removal(place)) };
    }
    match version.content {
        PlacedContent::Deleted => Ok(removal(place)),
        PlacedContent::Folder | PlacedContent::UnchangedDirectory => match source.is_dir() {
            true => read(source, source.metadata()).map(as_written),
            false => Ok(as_written(without_file(directory, LocalKind::Folder))),
        },
        PlacedContent::Symlink(blob) | PlacedContent::UnchangedSymlink(blob) => {
            let target = fs::read(contents.store.path(blob)).map_err(|error| InputError::unreadable(source, error))?;
            Ok(without_file(directory, LocalKind::Link { target }))
        }
        PlacedContent::Link => read(source, source.symlink_metadata()),
        PlacedContent::File(blob) | PlacedContent::UnchangedInput(blob) => {
            // In this order, because a version is stored before its file is replaced.
            let current = read(source, source.metadata());
            let Some(stored) = Some(contents.store.path(blob)).filter(|copy| copy.exists()) else { return current };
            match current.as_ref().map(|local| &local.kind) {
                // Formats up to 3 have no attributes, and those of the stored copy may be another file's.
                Ok(&LocalKind::File { stamp })
                    if version.attributes.is_none() && contents.blob(source, stamp).ok() == Some(blob) =>
                {
                    current
                }
                _ => read(&stored, stored.metadata()).map(as_written),
            }
        }
    }
}
