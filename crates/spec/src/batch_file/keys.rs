//! The keys of `[[job]]` and `[defaults]`.

use titan_config::toml_file::SectionSchema;

const JOB_KEYS: &[&str] = &[
    // Only a job has these.
    "name",
    "command",
    "shell",
    "persistent",
    "kernel",
    "params",
    "array",
    "link",
    "inputs",
    "outputs",
    "stdin",
    "split",
    "rerun",
    "idempotent",
    "after",
    "temporary",
    "local",
    // A job inherits these from `[defaults]`.
    "env",
    "cpus",
    "memory",
    "resources",
    "where",
    "timeout",
    "retries",
    "retry_wait",
    "priority",
    "workdir",
    "interpreter",
    "setup",
    "sync",
    "exclude",
    "shared_inputs",
    "venv",
    "conda",
    "gpus",
    "checkpoint",
    "checkpoint_interval",
    "plus",
    "accumulate",
    "reuse",
];
const JOB_ONLY_KEY_COUNT: usize = 17;

/// A table suggests only the keys that it accepts.
const SUGGESTIONS: &[(&str, &str)] = &[
    ("script", "shell"),
    ("run", "shell"),
    ("cmd", "command"),
    ("shell", "interpreter"),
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
    ("temp", "temporary"),
];

pub(super) const JOB_SCHEMA: SectionSchema =
    SectionSchema { name: "[[job]]", keys: JOB_KEYS, suggestions: SUGGESTIONS };
pub(super) const DEFAULTS_SCHEMA: SectionSchema =
    SectionSchema { name: "[defaults]", keys: JOB_KEYS.split_at(JOB_ONLY_KEY_COUNT).1, suggestions: SUGGESTIONS };

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_start_after_the_keys_that_only_a_job_has() {
        assert_eq!(DEFAULTS_SCHEMA.keys[0], "env");
    }
}
