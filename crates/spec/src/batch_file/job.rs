//! One `[[job]]` of a batch file: its own keys, and those that `[defaults]` may have too.

use std::ops::Range;

use titan_config::ValueError;
use titan_config::pattern::Pattern;
use titan_config::suggest::nearest;
use titan_config::text::shorten;
use titan_config::toml_file::anchor::Anchor;
use titan_config::toml_file::{Problems, Rules, Section, array_remedy};
use titan_manager::{Dependency, Rerun};
use titan_proto::id::JobId;
use toml::Spanned;
use toml::de::DeValue;

use super::axis::{self, Axis, Sets};
use super::names::Others;
use super::settings::Settings;
use super::template::{self, AxisNames};
use super::{Entry, Places, run, split};
use crate::batch::builder::{JobError, JobOption, JobProblem};
use crate::batch::job::Variable;
use crate::batch::{Array, FrontEnd, InputSpec, JobBuilder, Run, Stdin, Values, Workdir};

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
    let shared = defaults.clone().read(&mut section);
    let mut reader = Reader { section, others, anchor, axes, own: None };
    if link && has_axes {
        reader.check_lengths();
    }
    let mut places = reader.places(&JOB);
    let mut builder = shared.builder.clone();
    let job = &mut builder.job;
    job.name = name;
    job.rerun = reader.section.parsed("rerun", parse_rerun);
    job.run = reader.run().unwrap_or_default();
    job.inputs = reader.inputs();
    job.outputs = reader.outputs();
    let stdin = reader.section.string("stdin");
    job.stdin = match (stdin.and_then(|text| reader.parse_path(&text, places.of("stdin"))), split) {
        (Some(file), Some((count, rules))) => Stdin::Part { file, count, rules },
        (stdin, _) => stdin.map_or(Stdin::Nothing, Stdin::File),
    };
    job.env = reader.variables(&shared);
    (job.after, places.after) = reader.after(&job.run, &job.env);
    builder.idempotent = reader.section.boolean("idempotent");
    builder.workdir = reader.workdir(&shared);
    reader.check_setup(&shared);
    if let Some(text) = &shared.checkpoint {
        builder.checkpoint = reader.parse(text, places.of("checkpoint"));
        // An invalid path is no reason to report the interval too.
        builder.checkpoint_interval.take_if(|_| builder.checkpoint.is_none());
    }
    let axes = reader.axes.drain(..).map(|axis| axis.set).collect();
    builder.job.values = Values::Array(Array { axes, is_linked: link, only: None });
    let mut entry = reader.build(builder, places, before);
    if entry.is_sound
        && let Err(error) = run::read_named_files(&mut entry.job, anchor)
    {
        problems.add(entry.places.of("params"), error.to_string(), "");
        entry.is_sound = false;
    }
    Some(entry)
}

fn parse_rerun(text: &str) -> Result<Rerun, ValueError> {
    match text {
        "anytime" => Ok(Rerun::Anytime),
        "lost" => Ok(Rerun::Lost),
        _ => Err(ValueError::new("unknown mode", "expected \"anytime\" or \"lost\"")),
    }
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
    /// Builds the job, and reports each error at its key. `before` is the number of problems before the job was read.
    pub(super) fn build(mut self, builder: JobBuilder, places: Places, before: usize) -> Entry {
        let (job, errors) = builder.build_partial(FrontEnd::BatchFile);
        let mut is_sound = self.section.problems().count() == before;
        for JobError { option, problem } in errors {
            let key = option.key();
            let span = self.section.value_span(key);
            match problem {
                // A default applies only to the jobs that can use it.
                JobProblem::Requires(_) | JobProblem::NotForKernels if !self.section.has(key) => continue,
                JobProblem::Requires(needed) => {
                    let value = if needed == JobOption::Sync { " = true" } else { "" };
                    self.note(span, format!("{key} has no effect without {}{value}", needed.key()), "");
                }
                JobProblem::NotForKernels => {
                    self.note(span, format!("a kernel job cannot have '{key}'"), "remove the key");
                }
                JobProblem::RerunIsSet => self.note(self.section.key_span(key), problem.to_string(), "remove one key"),
                JobProblem::HasFiles => {
                    let message = format!("'{}' cannot have both declared files and a workdir: {problem}", job.name);
                    let hint = "remove workdir; alternatively, if all hosts share a file system, remove both inputs and outputs";
                    self.note(span, message, hint);
                    // The files of the job can still be checked.
                    continue;
                }
                _ => self.note(span, problem.to_string(), ""),
            }
            is_sound = false;
        }
        Entry { job, places, is_sound }
    }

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
        let parsed = template::parse(text, &self.axis_names());
        parsed.map_err(|error| self.note(place, error.problem.to_string(), error.hint)).ok()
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

    pub(super) fn workdir(&mut self, shared: &Settings) -> Option<Workdir> {
        match shared.workdir.as_deref()? {
            Workdir::FRESH => Some(Workdir::Fresh),
            text => self.parse(text, self.section.key_span("workdir")).map(Workdir::Named),
        }
    }

    /// Reports placeholders for services in the setup. It runs before anything is known of them and their ports.
    pub(super) fn check_setup(&mut self, shared: &Settings) {
        let setup = shared.builder.job.setup.as_deref().filter(|_| !self.others.services.is_empty());
        let setup = String::from_utf8_lossy(setup.unwrap_or_default());
        if let Some(text) = ["{service.", "{port.", "{address}"].into_iter().find(|text| setup.contains(text)) {
            let hint = "use this placeholder in the command or in the 'env' table";
            self.note(self.section.key_span("setup"), format!("'{text}' is not available in setup"), hint);
        }
    }

    pub(super) fn note(&mut self, place: Range<usize>, message: impl Into<String>, hint: impl Into<String>) {
        self.section.problems().add(place, message, hint);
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
            let remedy = near.map(|near| format!("did you mean '{near}'?")).unwrap_or_default();
            self.note(place, format!("unknown job '{}'", shorten(name)), remedy);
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
                let from = entry.string("from");
                let to = entry.string("to");
                let job = entry.string("job");
                match (from, to, job) {
                    (None, None, Some(job)) if self.others.services.contains_key(&job) => {
                        let hint =
                            "its outputs are downloaded when it stops, and it stops only after this job finishes";
                        self.note(item.span(), format!("service '{job}' cannot be an input"), hint);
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
                        self.note(item.span(), "an input must be a path, { from = …, to = … } or { job = … }", "");
                        None
                    }
                }
            }
            _ => {
                self.note(item.span(), "an input must be a path, { from = …, to = … } or { job = … }", "");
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
                    known.ok_or(ValueError::new("unknown condition", "expected \"completed\" or \"finished\""))
                });
                let Some(job) = entry.string("job") else {
                    self.note(place, "a dependency must name a job", "use { job = \"…\" }");
                    return None;
                };
                (job, entry.boolean("each").unwrap_or(false), when.unwrap_or(false))
            }
        };
        if (each || any_end) && self.others.services.contains_key(&job) {
            let message = format!("'{job}' is a service, so 'each' and 'when' do not apply");
            self.note(place, message, format!("replace this entry with \"{job}\""));
            return None;
        }
        let job = self.job_index(&job, place)?;
        Some(Dependency { job: JobId(job as u32), each, any_end })
    }
}
