//! Checks that concern several jobs or their tasks: cycles, numbers of tasks, outputs that are made twice, and inputs that nobody makes.

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::{HashMap, hash_map};
use std::ffi::OsStr;
use std::ops::Range;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use titan_collections::SortedSet;
use titan_config::pattern::Pattern;
use titan_config::text::printable;
use titan_config::toml_file::anchor::Anchor;
use titan_config::toml_file::{Problem, Problems};
use titan_manager::Dependency;
use titan_proto::files::OutputPattern;
use titan_proto::id::JobId;

use super::waits::Waits;
use super::{Entry, MAX_UNASKED_TASKS, Surroundings, requests};
use crate::batch::{InputSpec, Run, Workdir};
use crate::glob::expand;
use crate::paths::{Input, Output, has_anchor};

/// Most tasks of a job whose files are checked. A longer array is checked in part.
const MAX_LOOKED_AT: u64 = 100_000;
/// Most tasks of a job whose output patterns are checked, since each pattern is compared with each input.
const MAX_PATTERNS: u64 = 1_000;
/// Most comparisons of patterns with paths for a whole file: about a second. Problems beyond that are noticed when the batch runs.
const MAX_COMPARISONS: u64 = 2_000_000;
const MAX_TASKS: u64 = u32::MAX as u64 - 1;

/// Checks all jobs together, and sorts them so that each comes after those that it waits for.
pub(super) fn check(
    mut entries: Vec<Entry>,
    anchor: Anchor<'_>,
    surroundings: &Surroundings,
    problems: &mut Problems,
) -> Vec<Entry> {
    let base = anchor.folder;
    entries.iter_mut().for_each(imply);
    let is_elsewhere = surroundings.hosts.iter().any(|host| !host.is_here);
    // Files aren't checked when a batch is resumed: its inputs may be gone, because the tasks that needed them have run.
    let is_new = surroundings.recorded.is_none();
    for (number, entry) in entries.iter().enumerate() {
        requests::check(entry, &surroundings.hosts, problems);
        // The other checks would only guess if the job itself has problems.
        if entry.is_sound {
            check_counts(&entries, number, surroundings.yes, problems);
            if is_new && (is_elsewhere || has_files(entry)) {
                check_program(entry, base, problems);
            }
            if is_new && !is_elsewhere {
                check_folder(entry, anchor, problems);
            }
        }
    }
    let order = order(&entries, problems);
    let made = Made::of(&entries, order.as_deref(), problems);
    for number in (0..entries.len()).filter(|number| is_new && entries[*number].is_sound) {
        made.check_inputs(&entries, number, base, problems);
    }
    match order {
        Some(order) => sorted(entries, &order),
        None => entries,
    }
}

/// Checks whether the tasks of a job have folders of their own wherever they run, since they declare files.
fn has_files(Entry { job, .. }: &Entry) -> bool {
    job.is_command() && job.has_files()
}

/// Reports a workdir that has to exist on this machine and doesn't. A job with a setup, or one that waits for others, isn't checked: what
/// runs before it might make the folder.
fn check_folder(entry: &Entry, anchor: Anchor<'_>, problems: &mut Problems) {
    let Workdir::Named(workdir) = &entry.job.workdir else { return };
    if !entry.job.after.is_empty() || entry.job.setup.is_some() || entry.array().count() == 0 {
        return;
    }
    let (values, number) = entry.task(0);
    let folder = anchor.path(Path::new(OsStr::from_bytes(&workdir.text(&values, number))));
    if !folder.is_dir() {
        let message = format!("working directory {} does not exist", printable(&folder.to_string_lossy()));
        problems.add(entry.places.of("workdir"), message, "create the directory first");
    }
}

/// Reports a program that is a file here and isn't among the inputs of its tasks.
fn check_program(entry: &Entry, base: &Path, problems: &mut Problems) {
    let Run::Command(words) = &entry.job.run else { return };
    if matches!(entry.job.workdir, Workdir::Named(_)) || entry.array().count() == 0 {
        return;
    }
    let (values, number) = entry.task(0);
    let Some(program) = words.first().map(|word| word.text(&values, number)) else { return };
    let place = program.strip_prefix(b"./").unwrap_or(&program);
    let is_file = program.contains(&b'/') && program[0] != b'/' && base.join(OsStr::from_bytes(&program)).is_file();
    let is_given = |input: &InputSpec| match input {
        InputSpec::OfJob(_) => true,
        InputSpec::Mapped { to, .. } => to.text(&values, number) == place,
        // An input covers the same paths as an output with the same text.
        InputSpec::Path(path) => {
            Output::new(&path.path(&values, number), path.has_glob()).is_ok_and(|output| output.pattern.covers(place))
        }
    };
    if is_file && !entry.job.has_shared_inputs() && !entry.job.inputs.iter().any(is_given) {
        let shown = printable(&String::from_utf8_lossy(&program));
        let name = &entry.job.name;
        let message = format!("'{shown}' is a local file, but tasks of '{name}' run in scratch directories");
        problems.add(entry.places.of("command"), message, format!("add it to inputs: \"{shown}\", or set sync = true"));
    }
}

/// Makes a job wait for the jobs whose outputs it is given by `{ job = … }`.
fn imply(Entry { job, places, .. }: &mut Entry) {
    let mut awaited: SortedSet<JobId> = job.after.iter().filter(|after| !after.each).map(|after| after.job).collect();
    for (place, input) in job.inputs.iter().enumerate() {
        if let InputSpec::OfJob(of) = *input
            && awaited.insert(of)
        {
            job.after.push(Dependency { job: of, each: false, any_end: false });
            places.after.push(places.inputs.get(place).cloned().unwrap_or_default());
        }
    }
}

fn check_counts(entries: &[Entry], number: usize, yes: bool, problems: &mut Problems) {
    let entry = &entries[number];
    let count = entry.array().count();
    let name = &entry.job.name;
    let places = &entry.places;
    if count > MAX_TASKS {
        let count = if count == u64::MAX { "too many".to_owned() } else { count.to_string() };
        problems.add(places.of("name"), format!("'{name}' has {count} tasks"), format!("the maximum is {MAX_TASKS}"));
    } else if count > MAX_UNASKED_TASKS && !yes {
        problems.add(places.of("name"), format!("'{name}' has {count} tasks"), "pass --yes to confirm");
    }
    for (after, place) in entry.job.after.iter().zip(&places.after).filter(|(after, _)| after.each) {
        let other = &entries[after.job.0 as usize];
        if other.is_sound && other.array().count() != count {
            let message = format!("'{}' has {} tasks and '{name}' has {count}", other.job.name, other.array().count());
            problems.add(place.clone(), message, "each = true requires both jobs to have the same number of tasks");
        }
    }
    if let Run::Kernels { kernel, .. } = &entry.job.run {
        let place = places.of("kernel");
        if kernels::find(kernel).is_some_and(|kernel| kernel.outputs().is_empty()) {
            let message = format!("cannot use the {kernel} kernel in a batch file: the kernel has no output file");
            problems.add(place, message, format!("run the kernel directly: titan run {kernel}"));
        } else if entry.job.outputs.len() != 1 {
            let message =
                format!("a {kernel} job must have exactly one output, but this job has {}", entry.job.outputs.len());
            problems.add(place, message, "use outputs = [\"FILE\"]");
        }
    }
}

/// Returns the order in which each job comes after those that it waits for. If there is none, reports all cycles and returns `None`.
fn order(entries: &[Entry], problems: &mut Problems) -> Option<Vec<usize>> {
    let mut awaited: Vec<usize> = entries.iter().map(|entry| entry.job.after.len()).collect();
    let dependents = dependents(entries);
    let mut ready: SortedSet<usize> = (0..entries.len()).filter(|number| awaited[*number] == 0).collect();
    let mut order = Vec::with_capacity(entries.len());
    let mut done = vec![false; entries.len()];
    let mut first_open = 0;
    let mut has_cycle = false;
    loop {
        let next = match ready.pop_first() {
            Some(next) => vec![next],
            None => {
                first_open += done[first_open..].iter().take_while(|is_done| **is_done).count();
                if first_open == entries.len() {
                    return (!has_cycle).then_some(order);
                }
                has_cycle = true;
                // The jobs of a cycle count as done, so that other cycles are found too.
                note_cycle(entries, first_open, &done, problems)
            }
        };
        next.iter().for_each(|number| done[*number] = true);
        for dependent in next.iter().flat_map(|number| &dependents[*number]).copied() {
            awaited[dependent] -= 1;
            if awaited[dependent] == 0 && !done[dependent] {
                ready.insert(dependent);
            }
        }
        order.extend(next);
    }
}

/// Returns for each job those that wait for it.
fn dependents(entries: &[Entry]) -> Vec<Vec<usize>> {
    let mut dependents = vec![Vec::new(); entries.len()];
    for (number, entry) in entries.iter().enumerate() {
        entry.job.after.iter().for_each(|after| dependents[after.job.0 as usize].push(number));
    }
    dependents
}

/// Reports a cycle that can be reached from a job through jobs that aren't done, and returns it.
fn note_cycle(entries: &[Entry], first: usize, done: &[bool], problems: &mut Problems) -> Vec<usize> {
    let mut path = vec![first];
    let mut places = HashMap::from([(first, 0)]);
    // Each job that isn't done waits for another one that isn't, so the path must come to some job twice.
    let begin = loop {
        let last = path[path.len() - 1];
        let mut waits_for = entries[last].job.after.iter().map(|after| after.job.0 as usize);
        let next = waits_for.find(|job| !done[*job]).expect("whoever isn't ready waits for somebody");
        match places.entry(next) {
            hash_map::Entry::Occupied(place) => break *place.get(),
            hash_map::Entry::Vacant(place) => drop(place.insert(path.len())),
        }
        path.push(next);
    };
    let cycle = &path[begin..];
    let names: Vec<&str> = cycle.iter().chain(&cycle[..1]).map(|job| entries[*job].job.name.as_str()).collect();
    let first = &entries[cycle[0]];
    let mut places = first.job.after.iter().zip(&first.places.after);
    let place = places.find(|(after, _)| !done[after.job.0 as usize]).map(|(_, place)| place.clone());
    let message = format!("dependency cycle: {}", names.join(" after "));
    problems.add(place.unwrap_or_default(), message, "remove one of these dependencies");
    cycle.to_vec()
}

fn sorted(entries: Vec<Entry>, order: &[usize]) -> Vec<Entry> {
    let mut places = vec![JobId(0); entries.len()];
    for (place, number) in (0..).zip(order) {
        places[*number] = JobId(place);
    }
    let mut entries: Vec<Option<Entry>> = entries.into_iter().map(Some).collect();
    let mut sorted: Vec<Entry> = order.iter().filter_map(|number| entries[*number].take()).collect();
    for Entry { job, .. } in &mut sorted {
        job.after.iter_mut().for_each(|after| after.job = places[after.job.0 as usize]);
        for input in &mut job.inputs {
            if let InputSpec::OfJob(of) = input {
                *of = places[of.0 as usize];
            }
        }
    }
    sorted
}

/// Outputs of all jobs, with the jobs that make them.
struct Made {
    waits: Waits,
    /// Output paths below the base folder, with the job and the task that make each.
    paths: HashMap<Vec<u8>, (usize, u32)>,
    /// Those of which a later job writes a newer version, with the last such job and its task.
    rewritten: HashMap<Vec<u8>, (usize, u32)>,
    /// Folders that these paths are in, with the jobs that make something in each.
    folders: HashMap<Vec<u8>, SortedSet<usize>>,
    /// Output patterns, with the job that makes what they match.
    patterns: Vec<(OutputPattern, usize)>,
    /// Jobs that download whatever their tasks write.
    synced: Vec<usize>,
    /// True if all outputs are known: no job has problems, and no array is too long to be looked at as a whole.
    is_all: bool,
    /// Comparisons of patterns with paths that may still be made.
    budget: Cell<u64>,
}

/// A problem, and what to do about it.
type Wrong = (String, String);

impl Made {
    fn of(entries: &[Entry], order: Option<&[usize]>, problems: &mut Problems) -> Self {
        let is_all = entries.iter().all(|entry| entry.is_sound);
        let budget = Cell::new(MAX_COMPARISONS);
        let (paths, rewritten, folders, patterns) = Default::default();
        let synced = (0..entries.len()).filter(|number| entries[*number].job.sync.is_some()).collect();
        let mut made =
            Self { waits: Waits::of(entries, order), paths, rewritten, folders, patterns, synced, is_all, budget };
        let numbers = order.map_or_else(|| (0..entries.len()).collect(), <[usize]>::to_vec);
        for (number, entry) in numbers.into_iter().map(|it| (it, &entries[it])).filter(|(_, entry)| entry.is_sound) {
            for (place, output) in entry.job.outputs.iter().enumerate() {
                let span = entry.places.outputs.get(place).cloned().unwrap_or_default();
                if let Some(problem) = made.note(entries, number, output, &span) {
                    problems.add_related(problem);
                }
            }
        }
        made
    }

    /// Notes an output of a job, for all of its tasks that are looked at. Returns a problem with it, if there is one.
    fn note(&mut self, entries: &[Entry], number: usize, output: &Pattern, span: &Range<usize>) -> Option<Problem> {
        let entry = &entries[number];
        let is_glob = output.has_glob();
        let simple = |message, label: &str| Problem { span: span.clone(), message, label: label.into(), related: None };
        if is_glob && !entry.job.is_command() {
            return Some(simple(
                "a kernel output cannot be a glob pattern".into(),
                "specify a single file or directory",
            ));
        }
        let most = if is_glob { MAX_PATTERNS } else { MAX_LOOKED_AT };
        let count = entry.array().count();
        self.is_all &= count <= most;
        for index in 0..count.min(most) as u32 {
            let (values, sequence) = entry.task(index);
            let output = match Output::new(&output.path(&values, sequence), is_glob) {
                Ok(output) => output,
                Err(error) => return Some(simple(error.to_string(), "")),
            };
            if is_glob {
                self.patterns.extend(output.folder.as_os_str().is_empty().then_some((output.pattern, number)));
                continue;
            }
            let path = output.target(&output.pattern.text).into_os_string().into_vec();
            for end in path.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(at, _)| at) {
                self.folders.entry(path[..end].to_vec()).or_default().insert(number);
            }
            match self.paths.entry(path) {
                hash_map::Entry::Vacant(free) => drop(free.insert((number, index))),
                hash_map::Entry::Occupied(taken) => {
                    let (other, task) =
                        self.rewritten.insert(taken.key().clone(), (number, index)).unwrap_or(*taken.get());
                    if other != number && entries[other].job.service.is_none() && self.waits.has(number, other) {
                        continue;
                    }
                    let path = printable(&String::from_utf8_lossy(taken.key()));
                    let message = format!(
                        "task {} of '{}' and task {} of '{}' have the same output {path}",
                        u64::from(task) + 1,
                        entries[other].job.name,
                        u64::from(index) + 1,
                        entry.job.name
                    );
                    let related = entries[other]
                        .places
                        .outputs
                        .first()
                        .cloned()
                        .map(|place| (place, "the other job declares its outputs"));
                    let related = related.filter(|_| other != number);
                    let label = match (other == number, task == index) {
                        (true, true) => "remove the duplicate output",
                        (true, false) => "add a placeholder for an axis whose values differ between tasks",
                        (false, _) => "give each output a unique path",
                    };
                    return Some(Problem { related, ..simple(message, label) });
                }
            }
        }
        None
    }

    fn check_inputs(&self, entries: &[Entry], number: usize, base: &Path, problems: &mut Problems) {
        let entry = &entries[number];
        let spans = entry.places.inputs.iter().cloned().chain(std::iter::repeat(0..0));
        let stdin = entry.job.stdin.file();
        let stdin = stdin.map(|stdin| (Given::Stdin(stdin), entry.places.of("stdin")));
        let inputs = entry.job.inputs.iter().zip(spans).filter_map(|(input, span)| match input {
            InputSpec::OfJob(_) => None,
            InputSpec::Path(path) => Some((Given::Path(path), span)),
            InputSpec::Mapped { from, to } => Some((Given::Mapped { from, to }, span)),
        });
        for (given, span) in inputs.chain(stdin) {
            for index in 0..entry.array().count().min(MAX_LOOKED_AT) as u32 {
                let (values, sequence) = entry.task(index);
                let wrong = given.input(&values, sequence).and_then(|input| match input {
                    Some(input) => self.check_input(entries, &input, number, base),
                    None => Ok(()),
                });
                if let Err((problem, remedy)) = wrong {
                    problems.add(span.clone(), problem, remedy);
                    break;
                }
            }
        }
    }

    fn check_input(&self, entries: &[Entry], input: &Input, number: usize, base: &Path) -> Result<(), Wrong> {
        let shown = printable(&String::from_utf8_lossy(&input.text));
        let is_here = || match input.is_glob {
            true => !expand(base, &input.text).is_empty(),
            false => base.join(OsStr::from_bytes(&input.text)).exists(),
        };
        let (whole, part) = self.makers(input);
        if whole.iter().chain(&*part).any(|maker| self.waits.has(number, *maker)) {
            return Ok(());
        }
        // A job can't wait for what it makes itself, or for a job that waits for it.
        let may_wait = |maker: &&usize| **maker != number && !self.waits.has(**maker, number);
        // If the input exists already, it may be meant as it is. So a job that makes only a part of it needn't be waited for.
        let unawaited = whole.iter().find(may_wait).or_else(|| part.iter().find(may_wait).filter(|_| !is_here()));
        match unawaited {
            Some(maker) if entries[*maker].job.service.is_some() => Err((
                format!(
                    "'{shown}' is an output of service '{}', so Titan does not download it until the service stops",
                    entries[*maker].job.name
                ),
                "create the file on the host where it is needed, or request the data from the service".to_owned(),
            )),
            Some(maker) => {
                let name = &entries[*maker].job.name;
                Err((
                    format!("'{shown}' is produced by '{name}', which is not a dependency of this job"),
                    format!("add after = [\"{name}\"]"),
                ))
            }
            // A pattern is looked at when its task is ready.
            None if !self.is_all || input.is_glob || is_here() => Ok(()),
            // The outputs of a synced job are not declared.
            None if self
                .synced
                .iter()
                .take(self.afford(self.synced.len()))
                .any(|maker| self.waits.has(number, *maker)) =>
            {
                Ok(())
            }
            None => Err((format!("'{shown}' does not exist, and no job produces it"), String::new())),
        }
    }

    /// Returns the jobs that make an input or a folder that it is in, and the jobs that make a part of it.
    fn makers(&self, input: &Input) -> (SortedSet<usize>, Cow<'_, SortedSet<usize>>) {
        let path = &input.text;
        if input.is_glob {
            let pattern = OutputPattern { text: path.clone(), is_glob: true };
            let looked_at = self.paths.iter().take(self.afford(self.paths.len()));
            let matching = looked_at.filter(|(made, _)| pattern.matches(made)).map(|(_, (job, _))| *job);
            return (SortedSet::new(), Cow::Owned(matching.collect()));
        }
        let ends = path.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(at, _)| at);
        let by_path = ends.chain([path.len()]).filter_map(|end| self.paths.get(&path[..end])).map(|(job, _)| *job);
        let looked_at = self.patterns.iter().take(self.afford(self.patterns.len()));
        let by_pattern = looked_at.filter(|(pattern, _)| pattern.covers(path)).map(|(_, job)| *job);
        let part = self.folders.get(path).map_or_else(Cow::default, Cow::Borrowed);
        (by_path.chain(by_pattern).collect(), part)
    }

    /// Takes that many comparisons from the budget and returns their number, or 0 if there aren't enough left.
    fn afford(&self, comparisons: usize) -> usize {
        let left = self.budget.get().checked_sub(comparisons as u64);
        self.budget.set(left.unwrap_or(0));
        if left.is_some() { comparisons } else { 0 }
    }
}

/// A file that a task is given.
enum Given<'j> {
    Path(&'j Pattern),
    Mapped { from: &'j Pattern, to: &'j Pattern },
    Stdin(&'j Pattern),
}

impl Given<'_> {
    /// Returns the input for a task's values, or `None` for `/dev/null`, which exists everywhere.
    fn input(&self, values: &[Vec<u8>], sequence: u64) -> Result<Option<Input>, Wrong> {
        match self {
            Self::Path(path) => Input::new(&path.path(values, sequence), path.has_glob()),
            Self::Mapped { from, .. } if from.has_glob() => {
                return Err((
                    "a glob pattern cannot be renamed with 'to'".into(),
                    "specify a single file or directory".into(),
                ));
            }
            Self::Mapped { from, to } => {
                let to = to.text(values, sequence);
                let shown = printable(&String::from_utf8_lossy(&to));
                if Input::new(&to, false).is_err() || has_anchor(&to) {
                    return Err((
                        format!("'{shown}' is not a path inside the task directory"),
                        "use a relative path such as NAME or DIR/NAME".into(),
                    ));
                }
                Input::from_anywhere(&from.text(values, sequence))
            }
            Self::Stdin(file) => match &file.text(values, sequence)[..] {
                b"/dev/null" => return Ok(None),
                file => Input::from_anywhere(file),
            },
        }
        .map(Some)
        .map_err(|error| (error.to_string(), String::new()))
    }
}
