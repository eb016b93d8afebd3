//! One `[[job]]` of a batch file: its own keys, and those that `[defaults]` may have too.

use std::ops::Range;

use titan_collections::SortedMap;
use titan_config::pattern::Pattern;
use titan_config::suggest::nearest;
use titan_config::text::shorten;
use titan_config::toml_file::anchor::Anchor;
use titan_config::toml_file::{Problem, Problems, Rules, Section, array_remedy, no_nul};
use titan_manager::{Dependency, Request, Rerun};
use titan_proto::id::JobId;
use toml::Spanned;
use toml::de::DeValue;

use super::axis::{self, Axis, Sets};
use super::service::port_names;
use super::settings::Settings;
use super::template::{self, AxisNames};
use super::{Entry, Places, run, split};
use crate::batch::job::Variable;
use crate::batch::{Array, InputSpec, Job, Run, Stdin, Values, Workdir};

const JOB: Rules = Rules {
    name: "[[job]]",
    keys: &[
        "name",
        "command",
        "shell",
        "kernel",
        "params",
        "array",
        "link",
        "inputs",
        "outputs",
        "stdin",
        "split",
        "env",
        "workdir",
        "setup",
        "sync",
        "exclude",
        "shared_inputs",
        "venv",
        "gpus",
        "checkpoint",
        "checkpoint_interval",
        "cpus",
        "memory",
        "resources",
        "where",
        "timeout",
        "retries",
        "retry_wait",
        "priority",
        "rerun",
        "idempotent",
        "after",
    ],
    aliases: &[],
    instead_of: &[
        ("script", "shell"),
        ("run", "shell"),
        ("cmd", "command"),
        ("depends", "after"),
        ("depends_on", "after"),
        ("needs", "after"),
        ("matrix", "array"),
        ("axes", "array"),
        ("input", "inputs"),
        ("output", "outputs"),
        ("cores", "cpus"),
        ("gpu", "gpus"),
        ("base", "shared_inputs"),
        ("resource", "resources"),
        ("dir", "workdir"),
        ("options", "params"),
    ],
};

const INPUT: Rules =
    Rules { name: "an input", keys: &["from", "to", "job"], aliases: &[], instead_of: &[("path", "from")] };
const AFTER: Rules = Rules {
    name: "an 'after' entry",
    keys: &["job", "each", "when"],
    aliases: &[],
    instead_of: &[("name", "job"), ("on", "when")],
};

/// Words for `when`, and whether they accept any end of the other job. `ended` is the old name of `finished`.
const WHEN: [(&str, bool); 3] = [("completed", false), ("finished", true), ("ended", true)];

/// The jobs and services of a file, as far as others have to know them.
#[derive(Debug, Default)]
pub(super) struct Others {
    /// Positions in the file, by name.
    names: SortedMap<String, usize>,
    /// Names of the ports of each service.
    pub(super) services: SortedMap<String, Vec<String>>,
}

impl Others {
    /// False if the file has services alone.
    pub(super) fn has_jobs(&self) -> bool {
        self.names.len() > self.services.len()
    }

    /// Collects the names of all services and jobs, and reports what is wrong with them.
    pub(super) fn of(
        services: &[&Spanned<DeValue<'_>>],
        jobs: &[&Spanned<DeValue<'_>>],
        problems: &mut Problems,
    ) -> Self {
        let name = |service: &DeValue<'_>| Some(service.as_table()?.get("name")?.get_ref().as_str()?.to_owned());
        let ports =
            services.iter().filter_map(|service| Some((name(service.get_ref())?, port_names(service.get_ref()))));
        let all: Vec<&Spanned<DeValue<'_>>> = services.iter().chain(jobs).copied().collect();
        Self { services: ports.collect(), names: names(&all, services.len(), problems) }
    }
}

/// Returns the positions of jobs by their names. The first `services` of them are services.
fn names(jobs: &[&Spanned<DeValue<'_>>], services: usize, problems: &mut Problems) -> SortedMap<String, usize> {
    let mut names: SortedMap<String, (usize, Range<usize>)> = SortedMap::new();
    // Services by the names of their variables.
    let mut variables: SortedMap<String, (String, Range<usize>)> = SortedMap::new();
    for (number, job) in jobs.iter().enumerate() {
        let name = job.get_ref().as_table().and_then(|table| table.get("name"));
        let Some((name, span)) = name.and_then(|name| Some((name.get_ref().as_str()?.to_owned(), name.span()))) else {
            continue;
        };
        let is_name = name.starts_with(|c: char| c.is_ascii_alphabetic())
            && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_' || b == b'-');
        if !is_name {
            let message = format!("'{}' is not a valid job name", shorten(&name));
            problems.add(span.clone(), message, "use letters, digits, '_' and '-', starting with a letter");
        }
        let variable = name.to_ascii_uppercase().replace('-', "_");
        if number < services
            && let (other, first) = variables.entry(variable).or_insert_with(|| (name.clone(), span.clone()))
            && *other != name
        {
            let message = format!(
                "services '{}' and '{}' would use the same environment variable names",
                shorten(other),
                shorten(&name)
            );
            let related = Some((first.clone(), "the other service is defined"));
            problems.add_related(Problem {
                span: span.clone(),
                message,
                label: "choose another name".to_owned(),
                related,
            });
        }
        match names.entry(name) {
            titan_collections::Entry::Vacant(free) => drop(free.insert((number, span))),
            titan_collections::Entry::Occupied(taken) => {
                let message = format!("duplicate job name '{}'", shorten(taken.key()));
                let related = Some((taken.get().1.clone(), "first defined"));
                problems.add_related(Problem { span, message, label: String::new(), related });
            }
        }
    }
    names.into_iter().map(|(name, (number, _))| (name, number)).collect()
}

pub(super) struct Reader<'t, 'p, 'n> {
    pub(super) section: Section<'t, 'p>,
    pub(super) others: &'n Others,
    pub(super) anchor: Anchor<'n>,
    pub(super) axes: Vec<Axis>,
    /// Names of its ports, if this is a service.
    pub(super) own: Option<Vec<String>>,
}

/// Reads the name of a job or a service. The message is for one that has none.
pub(super) fn name(section: &mut Section<'_, '_>, missing: &str) -> String {
    if !section.has("name") {
        let span = section.span();
        section.problems().add(span, missing, "add name = \"…\"");
    }
    section.string("name").unwrap_or_default()
}

/// Reads a job. Problems are reported and make the job unsound, but what could be read of it is returned.
pub(super) fn read<'t>(
    value: &'t Spanned<DeValue<'t>>,
    others: &Others,
    defaults: &Settings,
    anchor: Anchor<'_>,
    sets: &mut Sets,
    problems: &mut Problems,
) -> Option<Entry> {
    let before = problems.count();
    let mut section = Section::open_value(&JOB, value, problems)?;
    let name = name(&mut section, "job has no name");
    let before_axes = section.problems().count();
    let mut axes = axes(&mut section, anchor, sets);
    let split = split::read(&mut section, &mut axes);
    let has_axes = section.problems().count() == before_axes;
    let link = section.boolean("link").unwrap_or(false);
    let shared = Settings::of(&mut section, defaults);
    let (rerun, is_idempotent) = rerun_rule(&mut section);
    let mut reader = Reader { section, others, anchor, axes, own: None };
    if link && has_axes {
        reader.check_lengths();
    }
    let mut places = reader.places(&JOB);
    let run = reader.run().unwrap_or_default();
    let (inputs, outputs) = (reader.inputs(), reader.outputs());
    let stdin = reader.section.string("stdin");
    let stdin = stdin.and_then(|text| reader.parse_path(&text, reader.section.value_span("stdin")));
    let env = reader.variables(&shared);
    let after;
    (after, places.after) = reader.after(&run, &env);
    let (workdir, setup) = (reader.workdir(&shared), reader.setup(&shared));
    let checkpoint = shared.project.checkpoint.as_ref();
    let checkpoint = checkpoint.and_then(|text| reader.parse(text, reader.section.value_span("checkpoint")));
    let request = Request {
        cpus: shared.cpus.unwrap_or(0),
        memory_bytes: shared.memory.unwrap_or(0),
        resources: shared.resources.unwrap_or_default(),
        wanted: shared.wanted.unwrap_or_default(),
        ..Request::default()
    };
    let mut job = Job { run, request, ..Job::default() };
    shared.project.apply(checkpoint, &mut job, &mut reader.section);
    let axes = reader.axes.into_iter().map(|axis| axis.set).collect();
    let mut array = Array { axes, is_linked: link, only: None };
    if problems.count() == before
        && let Err(problem) = run::read_named_files(&mut job.run, &mut array, anchor)
    {
        problems.add(places.of("params"), problem, "");
    }
    let job = Job {
        name,
        values: Values::Array(array),
        inputs,
        outputs,
        stdin: match (stdin, split) {
            (Some(file), Some((count, rules))) => Stdin::Part { file, count, rules },
            (stdin, _) => stdin.map_or(Stdin::Nothing, Stdin::File),
        },
        env,
        workdir,
        setup,
        timeout: shared.timeout,
        retries: shared.retries,
        retry_wait: shared.retry_wait,
        priority: shared.priority.unwrap_or(0),
        rerun,
        is_idempotent,
        after,
        ..job
    };
    Some(Entry { job, places, is_sound: problems.count() == before })
}

/// Reads `rerun` and `idempotent`. `idempotent = false` also overrides the default of a job with outputs.
fn rerun_rule(section: &mut Section<'_, '_>) -> (Option<Rerun>, bool) {
    let rerun = section.parsed("rerun", |text| match text {
        "anytime" => Ok(Rerun::Anytime),
        "lost" => Ok(Rerun::Lost),
        _ => Err("unknown mode: expected \"anytime\" or \"lost\"".to_owned()),
    });
    let Some(is_idempotent) = section.boolean("idempotent") else { return (rerun, false) };
    if rerun.is_some() {
        let span = section.key_span("idempotent");
        section.problems().add(span, "a job cannot have both 'rerun' and 'idempotent'", "remove one key");
    }
    ((!is_idempotent).then_some(Rerun::Lost), is_idempotent)
}

fn axes(section: &mut Section<'_, '_>, anchor: Anchor<'_>, sets: &mut Sets) -> Vec<Axis> {
    let Some(value) = section.value("array") else { return Vec::new() };
    match value.get_ref().as_table() {
        Some(table) => axis::read_axes(table, anchor, sets, section.problems()),
        None => {
            section.refuse("array", "array must be a table", "for example array = { n = { range = [1, 9] } }");
            Vec::new()
        }
    }
}

impl Reader<'_, '_, '_> {
    pub(super) fn places(&self, rules: &Rules) -> Places {
        let items = |key: &str| {
            let array = self.section.value(key).and_then(|value| value.get_ref().as_array());
            array.map(|items| items.iter().map(Spanned::span).collect()).unwrap_or_default()
        };
        let given = rules.keys.iter().filter(|key| self.section.has(key));
        Places {
            job: self.section.span(),
            keys: given.map(|key| (*key, self.section.value_span(key))).collect(),
            inputs: items("inputs"),
            outputs: items("outputs"),
            after: Vec::new(),
        }
    }

    fn check_lengths(&mut self) {
        let counts: Vec<String> =
            self.axes.iter().map(|axis| format!("{} has {}", axis.name, axis.set.count())).collect();
        if self.axes.windows(2).any(|pair| pair[0].set.count() != pair[1].set.count()) {
            let message = format!("linked axes must have the same length: {}", counts.join(", "));
            self.section.refuse("array", message, "to run every combination of values, remove the 'link' key");
        }
    }

    /// Parses a text with axes. Problems are reported at `place`.
    pub(super) fn parse(&mut self, text: &str, place: Range<usize>) -> Option<Pattern> {
        let parsed = no_nul(text).and_then(|()| template::parse(text, &self.axis_names()));
        parsed.map_err(|problem| self.note(place, &problem)).ok()
    }

    /// Parses a path on this machine, in which `~/` stands for the home.
    fn parse_path(&mut self, text: &str, place: Range<usize>) -> Option<Pattern> {
        match (text.strip_prefix("~/"), self.anchor.home) {
            (Some(below), Some(home)) => {
                let home = home.to_string_lossy().replace('{', "{{").replace('}', "}}");
                self.parse(&format!("{home}/{below}"), place)
            }
            _ => self.parse(text, place),
        }
    }

    pub(super) fn axis_names(&mut self) -> AxisNames<'_> {
        let forgives = self.section.problems().was_accepted();
        AxisNames {
            names: self.axes.iter().map(|axis| axis.name.as_str()).collect(),
            forgives,
            services: Some(&self.others.services),
            ports: self.own.as_deref(),
        }
    }

    /// Returns the environment variables of its tasks.
    pub(super) fn variables(&mut self, shared: &Settings) -> Vec<Variable> {
        let place = self.section.key_span("env");
        let variable = |(name, text): (&String, &String)| {
            Some(Variable { name: name.clone().into_bytes(), value: self.parse(text, place.clone())? })
        };
        shared.env.iter().filter_map(variable).collect()
    }

    pub(super) fn workdir(&mut self, shared: &Settings) -> Workdir {
        let Some(text) = &shared.workdir else { return Workdir::Here };
        if text == Workdir::FRESH {
            return Workdir::Fresh;
        }
        let place = self.section.key_span("workdir");
        self.parse(text, place).map_or(Workdir::Here, Workdir::Named)
    }

    /// Returns the setup. It runs before anything is known of services and their ports.
    pub(super) fn setup(&mut self, shared: &Settings) -> Option<Vec<u8>> {
        let setup = shared.setup.clone()?;
        let texts = ["{service.", "{port.", "{address}"];
        let has_services = !self.others.services.is_empty();
        if let Some(text) = texts.into_iter().find(|text| has_services && setup.contains(text)) {
            let place = if self.section.has("setup") { self.section.key_span("setup") } else { self.section.span() };
            self.note(
                place,
                &format!(
                    "'{text}' is not available in setup: use this placeholder in the command or in the 'env' table"
                ),
            );
        }
        Some(setup.into_bytes())
    }

    /// Reports a problem, whose text is "what is wrong" or "what is wrong: what to do".
    pub(super) fn note(&mut self, place: Range<usize>, problem: &str) {
        let (wrong, remedy) = problem.split_once(": ").unwrap_or((problem, ""));
        self.section.problems().add(place, wrong, remedy);
    }

    pub(super) fn outputs(&mut self) -> Vec<Pattern> {
        let Some(texts) = self.section.strings("outputs") else { return Vec::new() };
        texts.iter().filter_map(|text| self.parse_path(text.get_ref(), text.span())).collect()
    }

    fn job_index(&mut self, name: &str, place: Range<usize>) -> Option<usize> {
        let found = self.others.names.get(name).copied();
        if found.is_none() {
            // The search for a similar name takes time, so it is skipped if nobody will see the result.
            let is_told = !self.section.problems().are_enough();
            let near = is_told.then(|| nearest(name, self.others.names.keys().map(String::as_str))).flatten();
            let remedy = near.map(|near| format!(": did you mean '{near}'?")).unwrap_or_default();
            self.note(place, &format!("unknown job '{}'{remedy}", shorten(name)));
        }
        found
    }

    pub(super) fn inputs(&mut self) -> Vec<InputSpec> {
        let Some(value) = self.section.value("inputs") else { return Vec::new() };
        let Some(items) = value.get_ref().as_array() else {
            let remedy = array_remedy(value.get_ref(), &[',']).unwrap_or_else(|| "use [\"FILE\", …]".to_owned());
            self.section.refuse("inputs", "inputs must be an array", remedy);
            return Vec::new();
        };
        items.iter().filter_map(|item| self.input(item)).collect()
    }

    fn input(&mut self, item: &Spanned<DeValue<'_>>) -> Option<InputSpec> {
        match item.get_ref() {
            DeValue::String(text) => self.parse_path(text, item.span()).map(InputSpec::Path),
            DeValue::Table(_) => {
                let mut entry = Section::open_value(&INPUT, item, self.section.problems())?;
                let (from, to, job) = (entry.string("from"), entry.string("to"), entry.string("job"));
                match (from, to, job) {
                    (None, None, Some(job)) if self.others.services.contains_key(&job) => {
                        let problem = format!(
                            "service '{job}' cannot be an input: its outputs are downloaded when it stops, and it \
                             stops only after this job finishes"
                        );
                        self.note(item.span(), &problem);
                        None
                    }
                    (None, None, Some(job)) => {
                        self.job_index(&job, item.span()).map(|job| InputSpec::OfJob(JobId(job as u32)))
                    }
                    (Some(from), Some(to), None) => {
                        let from = self.parse_path(&from, item.span());
                        let to = self.parse(&to, item.span());
                        Some(InputSpec::Mapped { from: from?, to: to? })
                    }
                    _ => {
                        self.note(item.span(), "an input must be a path, { from = …, to = … } or { job = … }");
                        None
                    }
                }
            }
            _ => {
                self.note(item.span(), "an input must be a path, { from = …, to = … } or { job = … }");
                None
            }
        }
    }

    /// Returns the jobs that this one waits for and the services that it needs, and where each is named.
    pub(super) fn after(&mut self, run: &Run, env: &[Variable]) -> (Vec<Dependency>, Vec<Range<usize>>) {
        let (mut after, mut places) = self.named_after();
        // Whoever asks where a service is needs it.
        for name in run.services().chain(env.iter().flat_map(|variable| variable.value.services())) {
            let Some(job) = self.others.names.get(name).map(|job| JobId(*job as u32)) else { continue };
            if !after.iter().any(|after| after.job == job) {
                after.push(Dependency { job, each: false, any_end: false });
                places.push(self.section.span());
            }
        }
        (after, places)
    }

    fn named_after(&mut self) -> (Vec<Dependency>, Vec<Range<usize>>) {
        let Some(value) = self.section.value("after") else { return Default::default() };
        let Some(items) = value.get_ref().as_array() else {
            let remedy = array_remedy(value.get_ref(), &[',', ' ']).unwrap_or_else(|| "use [\"JOB\"]".to_owned());
            self.section.refuse("after", "after must be an array", remedy);
            return Default::default();
        };
        items.iter().filter_map(|item| Some((self.dependency(item)?, item.span()))).unzip()
    }

    fn dependency(&mut self, item: &Spanned<DeValue<'_>>) -> Option<Dependency> {
        let place = item.span();
        let (job, each, any_end) = match item.get_ref() {
            DeValue::String(name) => (name.to_string(), false, false),
            _ => {
                let mut entry = Section::open_value(&AFTER, item, self.section.problems())?;
                let when = entry.parsed("when", |text| {
                    let known = WHEN.iter().find(|(word, _)| *word == text).map(|(_, any_end)| *any_end);
                    known.ok_or_else(|| "unknown condition: expected \"completed\" or \"finished\"".to_owned())
                });
                let Some(job) = entry.string("job") else {
                    self.note(place, "a dependency must name a job: use { job = \"…\" }");
                    return None;
                };
                (job, entry.boolean("each").unwrap_or(false), when.unwrap_or(false))
            }
        };
        if (each || any_end) && self.others.services.contains_key(&job) {
            self.note(
                place,
                &format!("'{job}' is a service, so 'each' and 'when' do not apply: replace this entry with \"{job}\""),
            );
            return None;
        }
        let job = self.job_index(&job, place)?;
        Some(Dependency { job: JobId(job as u32), each, any_end })
    }
}
