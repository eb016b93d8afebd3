//! Classifies failed image pulls as permanent or temporary. Kubernetes reports the cause only as free-form text from
//! the container runtime.

use super::super::durable::SchedulerJobState;
use super::manifest::stuck_state;

/// Substrings of error messages from containerd, CRI-O and Docker. Each contains a space, so that it cannot match an
/// image name.
const NOT_FOUND_PATTERNS: [&str; 7] = [
    "manifest unknown",
    "name unknown",
    "404 not found",
    "no such host",
    "no match for platform",
    "no matching manifest",
    "no image found",
];
const ACCESS_DENIED_PATTERNS: [&str; 9] = [
    "401 unauthorized",
    "403 forbidden",
    ": unauthorized: ",
    ": denied: ",
    "access denied",
    "resource is denied",
    "authentication required",
    "authorization failed",
    "no basic auth credentials",
];

/// Returns the job state for a container that is waiting with the given `reason` and `message`, or `None` if the reason
/// is unrelated to its image.
pub(super) fn failure_state(image: &str, reason: &str, message: &str) -> Option<SchedulerJobState> {
    // If the user omits the image after `--kubernetes`, the command is parsed as the image.
    let looks_like_command = !image.contains([':', '/', '@']);
    let hint = |default_hint| match looks_like_command {
        true => "the image comes before the command, as in: --kubernetes python:3.13 COMMAND",
        false => default_hint,
    };
    let fail = |cause: &str| stuck_state(cause, hint("check the image's name and the template's imagePullSecrets"));
    let cause = match reason {
        "InvalidImageName" | "ErrImageNeverPull" => return Some(fail(&format!("{reason}: {message}"))),
        "ErrImagePull" | "RegistryUnavailable" => Some(format!("{reason}: {message}")),
        // Only recent kubelets append the cause.
        "ImagePullBackOff" => message.split_once("\": ").map(|(_, cause)| cause.to_owned()),
        _ => return None,
    };
    Some(match cause {
        Some(cause) if is_permanent(&cause) => fail(&cause),
        cause => SchedulerJobState::Retrying {
            message: format!("the pod cannot pull the image {image}"),
            cause,
            hint: hint("check the registry, or increase start_timeout in [ssh] to wait longer"),
        },
    })
}

fn is_permanent(cause: &str) -> bool {
    let cause = cause.to_lowercase();
    // containerd also reports "not found" for a layer that it has lost, which is a temporary error.
    let is_unresolved = cause.contains("failed to resolve") && cause.contains(": not found");
    is_unresolved || NOT_FOUND_PATTERNS.iter().chain(&ACCESS_DENIED_PATTERNS).any(|pattern| cause.contains(pattern))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_missing_image_or_denied_access_fails_immediately() {
        for (message, is_stuck) in [
            ("failed to resolve reference \"lab/a:1\": lab/a:1: not found", true),
            ("reading manifest 1 in lab/a: manifest unknown", true),
            ("dial tcp: lookup lab.invalid: no such host", true),
            ("failed to authorize: unexpected status: 401 Unauthorized", true),
            ("failed to authorize: unexpected status: 503 Service Unavailable", false),
            ("pull QPS exceeded", false),
            ("failed to resolve reference \"denied/unauthorized:404\": 429 Too Many Requests", false),
            ("failed to extract layer: content digest sha256:1: not found", false),
        ] {
            let back_off = format!("Back-off pulling image \"lab/a:1\": ErrImagePull: {message}");
            for (reason, message) in [("ErrImagePull", message), ("ImagePullBackOff", &back_off)] {
                assert_eq!(
                    matches!(failure_state("lab/a:1", reason, message).unwrap(), SchedulerJobState::Stuck(_)),
                    is_stuck,
                    "{message}"
                );
            }
        }
    }

    #[test]
    fn back_off_without_cause_is_retried() {
        let state = failure_state("lab/a:1", "ImagePullBackOff", "Back-off pulling image \"lab/a:1\"");
        assert!(matches!(state, Some(SchedulerJobState::Retrying { cause: None, .. })));
    }

    #[test]
    fn image_resembling_command_gets_argument_order_hint() {
        let hint = |image| match failure_state(image, "ErrImagePull", "pull access denied") {
            Some(SchedulerJobState::Stuck(error)) => error.hint.unwrap(),
            state => panic!("{state:?}"),
        };
        assert!(hint("echo").contains("before the command") && hint("lab/tools:1").contains("imagePullSecrets"));
    }
}
