//! Classifies failed image pulls as permanent or temporary. Kubernetes reports the cause only as free-form text from
//! the container runtime.

use super::super::durable::SchedulerJobState;
use super::manifest::stuck_state;

/// Substrings of the errors with which containerd, CRI-O and Docker report a nonexistent image or registry. Each
/// contains a space, so that it cannot match an image name.
const NOT_FOUND_PATTERNS: [&str; 7] = [
    "manifest unknown",
    "name unknown",
    "404 not found",
    "no such host",
    "no match for platform",
    "no matching manifest",
    "no image found",
];
/// Like [`NOT_FOUND_PATTERNS`], but for missing or rejected credentials.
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

/// Returns the state of a pod whose container is waiting with the given `reason` and `message`, or `None` if the reason
/// is unrelated to the container's image.
pub(super) fn failure_state(image: &str, reason: &str, message: &str) -> Option<SchedulerJobState> {
    // If the user omits the image after `--kubernetes`, their command is mistaken for the image. A name without a tag,
    // registry or digest suggests this mistake.
    let looks_like_command = !image.contains([':', '/', '@']);
    let choose_hint = |default_hint| {
        if looks_like_command {
            "the image comes before the command, as in: --kubernetes python:3.13 COMMAND"
        } else {
            default_hint
        }
    };
    let permanent_failure =
        |cause: &str| stuck_state(cause, choose_hint("check the image's name and the template's imagePullSecrets"));
    let cause = match reason {
        "InvalidImageName" | "ErrImageNeverPull" => return Some(permanent_failure(&format!("{reason}: {message}"))),
        "ErrImagePull" | "RegistryUnavailable" => Some(format!("{reason}: {message}")),
        // Only recent kubelets append the cause to the message, after the quoted image name.
        "ImagePullBackOff" => message.split_once("\": ").map(|(_, cause)| cause.to_owned()),
        _ => return None,
    };
    Some(match cause {
        Some(cause) if is_permanent(&cause) => permanent_failure(&cause),
        cause => SchedulerJobState::Retrying {
            message: format!("the pod cannot pull the image {image}"),
            cause,
            hint: choose_hint("check the registry, or increase start_timeout in [ssh] to wait longer"),
        },
    })
}

fn is_permanent(cause: &str) -> bool {
    let cause = cause.to_lowercase();
    // "not found" alone is not enough: containerd also reports it for an image layer that it has lost, which is a
    // temporary error.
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
            let back_off_message = format!("Back-off pulling image \"lab/a:1\": ErrImagePull: {message}");
            for (reason, message) in [("ErrImagePull", message), ("ImagePullBackOff", &back_off_message)] {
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
        let hint_for = |image| match failure_state(image, "ErrImagePull", "pull access denied") {
            Some(SchedulerJobState::Stuck(error)) => error.hint.unwrap(),
            state => panic!("{state:?}"),
        };
        assert!(
            hint_for("echo").contains("before the command") && hint_for("lab/tools:1").contains("imagePullSecrets")
        );
    }
}
