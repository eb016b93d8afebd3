//! Hashes the definition of a service, for the signatures of the tasks that use it.
//!
//! Stored records hold these hashes, so the encoding must not change. Add a new field with [`encode_unless_default`].

use serde::Serialize;
use titan_config::as_text::AsText;
use titan_manager::{JobDependency, ServiceState};
use titan_proto::codec;
use titan_proto::files::BlobId;
use titan_spec::batch::Job;
use titan_spec::project_dir::ProjectDir;

/// Omits the dependencies, whose IDs change if other jobs are added or left out, and the project's location.
pub(super) fn hash(service: &Job) -> BlobId {
    BlobId::of(encode_service(service, &[], &ProjectDir::default()))
}

/// Returns the single hash that batch format 5 has for all the services of a task.
pub(super) fn hash_for_format_5(services: &[&Job]) -> BlobId {
    let encoded = services.iter().flat_map(|job| encode_service(job, &job.dependencies, &job.derived.project_dir));
    BlobId::of(encode(&services.len()).into_iter().chain(encoded).collect::<Vec<u8>>())
}

/// Encodes the fields that a service can have, and those that were always stored.
fn encode_service(job: &Job, dependencies: &[JobDependency], project_dir: &ProjectDir) -> Vec<u8> {
    let mut settings = job.service.clone();
    // Adding `stateful = false` changes nothing that a task sees.
    if let Some(settings) = settings.as_mut().filter(|settings| settings.state == ServiceState::Undeclared) {
        settings.state = ServiceState::Stateless;
    }
    let no_rerun_policy: Option<()> = None;
    [
        encode(&(&job.name, &job.run)),
        encode_unless_default(&job.interpreter),
        encode(&job.values),
        encode_unless_default(&job.derived.column_names),
        encode(&(&job.inputs, &job.outputs, &job.shared_inputs, &job.stdin, &job.env, &job.workdir)),
        encode(&(job.setup.to_text(), job.limits.timeout, job.nice, job.discards_output, &job.limits.request)),
        encode(&(job.retries, job.retry_wait, job.priority, no_rerun_policy, dependencies, settings)),
        encode_unless_default(&job.reuse),
        encode_unless_default(project_dir),
        encode_unless_default(&job.derived.translated_paths),
        encode_unless_default(&job.derived.earlier_outputs),
    ]
    .concat()
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    codec::encode_large(value).expect("a batch file is much smaller than the limit")
}

fn encode_unless_default<T: Serialize + Default + PartialEq>(value: &T) -> Vec<u8> {
    if *value == T::default() { Vec::new() } else { encode(value) }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use titan_spec::batch_file::{self, BatchFileContext};

    use super::*;

    const BATCH_FILE: &str = r#"
        [[service]]
        name = "plain"
        command = ["sleep", "9"]

        [[service]]
        name = "web"
        shell = "serve {replica}"
        interpreter = "bash"
        setup = "true"
        env = { MODE = "test" }
        replicas = 2
        cpus = 2
        memory = "1GiB"
        stateful = false
        after = ["plain"]
    "#;

    #[test]
    fn hashes_match_stored_records() {
        let file = batch_file::parse(Path::new("b.toml"), "b.toml", BATCH_FILE, &BatchFileContext::default()).unwrap();
        let (plain, web) = (&file.entries[0].job, &file.entries[1].job);
        let hashes = [hash(plain), hash(web), hash_for_format_5(&[plain, web])].map(|hash| hash.to_string());
        let expected = [
            "46ea371465a345299ec010e77fcc313c3d48af689bfe306301fb46abc9950a1c",
            "59fe1e9564a569f447ea6aa15b9eec7052897889b78232e7d8c37fb04ab307cd",
            "784af2ae19bc071661d1775df7e83f732383598062e73381993175fac0554053",
        ];
        assert_eq!(hashes, expected);
    }
}
