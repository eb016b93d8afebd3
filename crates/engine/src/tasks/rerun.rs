//! Decides whether two attempts of a job's task may overlap.

use titan_manager::Rerun;
use titan_spec::batch::{Job, Run, Values};

/// Returns the rerun policy of a job.
pub(super) fn policy(job: &Job) -> Rerun {
    if let Some(service) = &job.service {
        let is_replicated = matches!(&job.values, Values::Array(replicas) if replicas.count() > 1);
        return if is_replicated && !service.is_stateful { Rerun::Unresponsive } else { Rerun::Lost };
    }
    // Declaring outputs promises that a command has no other effects. `--sync` alone promises nothing.
    let is_pure = matches!(job.run, Run::Kernel(_) | Run::Kernels { .. }) || !job.outputs.is_empty();
    let allowed = match job.rerun {
        Some(explicit) => explicit,
        None if is_pure => Rerun::Anytime,
        None if job.is_idempotent => Rerun::Unresponsive,
        None => Rerun::Lost,
    };
    // A speculative attempt would take a GPU from other tasks, or compete for the checkpoint.
    let is_costly = job.request.gpu_thousandths > 0 || job.checkpoint.is_some();
    if allowed == Rerun::Anytime && is_costly { Rerun::Unresponsive } else { allowed }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(json: &str) -> Job {
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn only_an_idempotent_command_is_rerun_before_its_lease_expires_with_or_without_sync() {
        for sync in [None, Some(Default::default())] {
            let policy_of = |json| policy(&Job { sync: sync.clone(), ..stored(json) });
            assert_eq!(policy_of(r#"{ "name": "a" }"#), Rerun::Lost);
            assert_eq!(policy_of(r#"{ "is_idempotent": true }"#), Rerun::Unresponsive);
        }
    }

    #[test]
    fn an_explicit_policy_applies_but_never_speculates_on_a_gpu() {
        assert_eq!(policy(&stored(r#"{ "rerun": "Anytime" }"#)), Rerun::Anytime);
        let on_gpu = stored(r#"{ "rerun": "Anytime", "request": { "gpu_thousandths": 1000 } }"#);
        assert_eq!(policy(&on_gpu), Rerun::Unresponsive);
    }
}
