//! Decides whether two attempts of a job's task may overlap.

use titan_manager::{RerunPolicy, ServiceState};
use titan_spec::batch::{Job, JobValues, Rerun};

/// Returns the rerun policy of a job, which determines when a new attempt may start while an earlier one may still be
/// running: if the earlier one is merely slow (`Anytime`), if its host is unresponsive (`Unresponsive`), or never
/// (`Lost`).
pub(super) fn policy(job: &Job) -> RerunPolicy {
    if let Some(service) = &job.service {
        let is_replicated = matches!(&job.values, JobValues::Array(replicas) if replicas.count() > 1);
        let is_replaceable = is_replicated && service.state == ServiceState::Stateless;
        return if is_replaceable { RerunPolicy::Unresponsive } else { RerunPolicy::Lost };
    }
    let allowed_policy = match job.rerun {
        Rerun::Policy(explicit_policy) => explicit_policy,
        // A kernel has no side effects. A command may have any, whatever files it declares.
        _ if !job.is_command() => RerunPolicy::Anytime,
        Rerun::Idempotent => RerunPolicy::Unresponsive,
        Rerun::Unspecified => RerunPolicy::Lost,
    };
    // A speculative attempt (a duplicate of a slow one) would take a GPU from other tasks, or write the same
    // checkpoint.
    let is_speculation_costly = job.limits.request.gpu_thousandths > 0 || job.checkpoint.is_some();
    if allowed_policy == RerunPolicy::Anytime && is_speculation_costly {
        RerunPolicy::Unresponsive
    } else {
        allowed_policy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_job(json: &str) -> Job {
        serde_json::from_str(json).unwrap()
    }

    #[test]
    fn overlapping_attempts_require_idempotent_command_regardless_of_files() {
        for (sync, outputs) in [(None, vec![]), (Some(Default::default()), vec![]), (None, vec![Default::default()])] {
            let policy_of = |json| policy(&Job { sync: sync.clone(), outputs: outputs.clone(), ..parse_job(json) });
            assert_eq!(policy_of(r#"{ "name": "a" }"#), RerunPolicy::Lost);
            assert_eq!(policy_of(r#"{ "is_idempotent": true }"#), RerunPolicy::Unresponsive);
        }
    }

    #[test]
    fn explicit_anytime_policy_is_downgraded_only_for_gpu_job() {
        assert_eq!(policy(&parse_job(r#"{ "rerun": "Anytime" }"#)), RerunPolicy::Anytime);
        let gpu_job = parse_job(r#"{ "rerun": "Anytime", "request": { "gpu_thousandths": 1000 } }"#);
        assert_eq!(policy(&gpu_job), RerunPolicy::Unresponsive);
    }
}
