//! Decides whether a failed image pull is worth waiting for. Kubernetes reports the cause only as the runtime's text.

use super::super::durable::JobState;
use super::manifest::stuck;

/// Parts of the messages of containerd, CRI-O and Docker. Each has a space, so that no image name can match.
const WRONG_NAME: [&str; 7] = [
    "manifest unknown",
    "name unknown",
    "404 not found",
    "no such host",
    "no match for platform",
    "no matching manifest",
    "no image found",
];
const ACCESS_DENIED: [&str; 9] = [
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

/// Returns the state of a pod whose container waits with this reason and message, if that is about its image.
pub(super) fn state(image: &str, reason: &str, message: &str) -> Option<JobState> {
    // Without its value, the option takes the command for the image.
    let is_bare_word = !image.contains([':', '/', '@']);
    let hint = |usual| match is_bare_word {
        true => "the image comes before the command, as in: --kubernetes python:3.13 COMMAND",
        false => usual,
    };
    let fail = |cause: &str| stuck(cause, hint("check the image's name and the template's imagePullSecrets"));
    let cause = match reason {
        "InvalidImageName" | "ErrImageNeverPull" => return Some(fail(&format!("{reason}: {message}"))),
        "ErrImagePull" | "RegistryUnavailable" => Some(format!("{reason}: {message}")),
        // Only recent kubelets append the cause.
        "ImagePullBackOff" => message.split_once("\": ").map(|(_, cause)| cause.to_owned()),
        _ => return None,
    };
    Some(match cause {
        Some(cause) if is_permanent(&cause) => fail(&cause),
        cause => JobState::Retrying {
            problem: format!("the pod cannot pull the image {image}"),
            cause,
            hint: hint("check the registry, or increase start_timeout in [ssh] to wait longer"),
        },
    })
}

fn is_permanent(cause: &str) -> bool {
    let cause = cause.to_lowercase();
    // containerd also says "not found" of a layer that it has lost.
    let is_unresolved = cause.contains("failed to resolve") && cause.contains(": not found");
    is_unresolved || WRONG_NAME.iter().chain(&ACCESS_DENIED).any(|text| cause.contains(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_wrong_name_or_denied_access_fails_at_once() {
        for (message, fails) in [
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
                    matches!(state("lab/a:1", reason, message).unwrap(), JobState::Stuck(_)),
                    fails,
                    "{message}"
                );
            }
        }
    }

    #[test]
    fn a_back_off_without_a_cause_is_waited_for() {
        let state = state("lab/a:1", "ImagePullBackOff", "Back-off pulling image \"lab/a:1\"");
        assert!(matches!(state, Some(JobState::Retrying { cause: None, .. })));
    }

    #[test]
    fn an_image_that_looks_like_a_command_gets_a_hint_about_the_option() {
        let hint = |image| match state(image, "ErrImagePull", "pull access denied") {
            Some(JobState::Stuck(error)) => error.hint.unwrap(),
            state => panic!("{state:?}"),
        };
        assert!(hint("echo").contains("before the command") && hint("lab/tools:1").contains("imagePullSecrets"));
    }
}
