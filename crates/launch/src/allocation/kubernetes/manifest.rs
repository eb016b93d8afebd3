//! Builds the manifest of a worker pod, and interprets the pod's status.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, Value, json};
use titan_config::cluster::kubernetes::{Pod, millicpus};
use titan_proto::command::GPU_RESOURCE;
use tokio::time::Instant;

use super::super::AllocationTerms;
use super::super::durable::SchedulerJobState;
use super::image_pull;
use crate::{LaunchError, LaunchErrorKind};

const NVIDIA_GPU_RESOURCE: &str = "nvidia.com/gpu";
/// If a pod has been assigned to a node, the reason why it is still pending is reported only after this time.
const SLOW_START_THRESHOLD: Duration = Duration::from_secs(10);
/// The time within which a pod starts if its node has cached the image, allowing for timestamps with one-second
/// resolution.
const FAST_START_WINDOW: Duration = Duration::from_secs(3);
/// The `waiting` reasons that indicate that a container will never start.
const STUCK_REASONS: [&str; 3] = ["CreateContainerConfigError", "CreateContainerError", "RunContainerError"];
/// The user and group `nobody`.
const UNPRIVILEGED_ID: u32 = 65_534;

/// The name, labels and annotations that identify a pod as Titan's.
pub(super) struct PodMetadata {
    pub(super) name_prefix: String,
    pub(super) labels: Vec<(&'static str, String)>,
    pub(super) annotations: Vec<(&'static str, String)>,
}

/// Builds the manifest of a pod that runs `script`, by applying `pod_config` to the user's template or to a default
/// manifest. Returns an error message if the template is invalid.
pub(super) fn build(
    template: Option<Value>,
    pod_config: &Pod,
    metadata: PodMetadata,
    script: &str,
) -> Result<Value, &'static str> {
    let mut manifest = template.unwrap_or_else(|| {
        // Tasks get no cluster credentials unless a template enables them.
        let spec = json!({ "automountServiceAccountToken": false, "containers": [{ "name": "worker" }] });
        json!({ "apiVersion": "v1", "kind": "Pod", "spec": spec })
    });
    if manifest["kind"] != "Pod" || !manifest["spec"]["containers"][0].is_object() {
        return Err("expected one manifest with 'kind: Pod' and at least one container");
    }
    ensure_object(&mut manifest).remove("status");
    // The template may have been exported from an existing pod, so discard its name and server-generated fields.
    let manifest_metadata = ensure_object(&mut manifest["metadata"]);
    manifest_metadata.retain(|key, _| ["annotations", "labels", "namespace"].contains(&key.as_str()));
    manifest_metadata.insert("generateName".to_owned(), metadata.name_prefix.into());
    for (key, entries) in [("labels", metadata.labels), ("annotations", metadata.annotations)] {
        let entries = entries.into_iter().map(|(name, value)| (name.to_owned(), value.into()));
        ensure_object(&mut manifest["metadata"][key]).extend(entries);
    }
    manifest["spec"]["restartPolicy"] = "Never".into();

    let container = &mut manifest["spec"]["containers"][0];
    // Escape `$`, because Kubernetes expands `$(VAR)` and `$$` in commands.
    container["command"] = json!(["sh", "-c", script.replace('$', "$$")]);
    ensure_object(container).remove("args");
    if let Some(image) = &pod_config.image {
        container["image"] = image.as_str().into();
    }
    let resources = &mut container["resources"];
    ensure_object(resources);
    let has_cpu_setting = ["requests", "limits"].iter().any(|section| resources[section].get("cpu").is_some());
    let quantities = [
        // Default to one CPU (1000 millicpus) if the template does not set the CPUs either.
        ("cpu", pod_config.millicpus.or((!has_cpu_setting).then_some(1_000)).map(|millicpus| format!("{millicpus}m"))),
        ("memory", pod_config.memory_bytes.filter(|bytes| *bytes > 0).map(|bytes| bytes.to_string())),
        (NVIDIA_GPU_RESOURCE, pod_config.gpus.map(|gpus| gpus.to_string())),
    ];
    for (name, quantity) in quantities.into_iter().filter_map(|(name, quantity)| Some((name, quantity?))) {
        for section in ["requests", "limits"] {
            ensure_object(&mut resources[section]).insert(name.to_owned(), quantity.as_str().into());
        }
    }
    Ok(manifest)
}

/// Returns a container `securityContext` that satisfies the "restricted" Pod Security level. It sets a user, because
/// most images default to root.
pub(super) fn restricted_security_context() -> Value {
    json!({
        "allowPrivilegeEscalation": false,
        "capabilities": { "drop": ["ALL"] },
        "runAsGroup": UNPRIVILEGED_ID,
        "runAsNonRoot": true,
        "runAsUser": UNPRIVILEGED_ID,
        "seccompProfile": { "type": "RuntimeDefault" },
    })
}

/// Returns `value` as an object, first replacing any other type with an empty object.
fn ensure_object(value: &mut Value) -> &mut Map<String, Value> {
    if !value.is_object() {
        *value = Map::new().into();
    }
    value.as_object_mut().expect("the value is an object")
}

pub(super) fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn array_items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Joins the `reason` and the `message` of a status.
fn describe_status(status: &Value) -> Option<String> {
    let parts = [str_or_empty(&status["reason"]), str_or_empty(&status["message"]).trim()];
    let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    (!parts.is_empty()).then(|| parts.join(": "))
}

/// Interprets the status of a pod. Its first container is the worker, which runs the tasks. `kubectl` is the
/// start of the commands that hints suggest.
pub(super) fn job_state(pod: &Value, kubectl: &str) -> SchedulerJobState {
    let name = str_or_empty(&pod["metadata"]["name"]);
    let status = &pod["status"];
    let container = &pod["spec"]["containers"][0];
    let find_condition =
        |condition_type: &str| array_items(&status["conditions"]).find(|condition| condition["type"] == condition_type);
    let worker_status = array_items(&status["containerStatuses"]).find(|entry| entry["name"] == container["name"]);
    let worker_state = worker_status.map_or(&Value::Null, |worker_status| &worker_status["state"]);
    let disruption =
        find_condition("DisruptionTarget").filter(|condition| condition["status"] == "True").and_then(describe_status);
    let is_deleted = pod["metadata"].get("deletionTimestamp").is_some();
    let stop_reason = || {
        let reasons = [disruption.clone(), describe_status(status), is_deleted.then(|| "deleted".to_owned())];
        let reason = reasons.into_iter().flatten().next().or_else(|| describe_status(&worker_state["terminated"]));
        format!("pod {name} has stopped ({})", reason.as_deref().unwrap_or("no reason given"))
    };
    if worker_state["terminated"]["reason"] == "StartError" {
        return stuck_state(
            &describe_status(&worker_state["terminated"]).unwrap_or_default(),
            "the image must contain sh",
        );
    }
    if worker_state.get("terminated").is_some() || ["Succeeded", "Failed"].contains(&str_or_empty(&status["phase"])) {
        return SchedulerJobState::Ended(stop_reason());
    }
    if is_deleted {
        return SchedulerJobState::Stopping(stop_reason());
    }
    if worker_state.get("running").is_some() {
        return SchedulerJobState::Running(allocation_terms(pod));
    }
    let container_statuses =
        array_items(&status["initContainerStatuses"]).chain(array_items(&status["containerStatuses"]));
    // Prefer a permanent failure to one that Kubernetes is retrying.
    if let Some(failure) =
        container_statuses.filter_map(start_failure).max_by_key(|state| matches!(state, SchedulerJobState::Stuck(_)))
    {
        return failure;
    }
    let unscheduled_reason =
        find_condition("PodScheduled").filter(|condition| condition["status"] == "False").and_then(describe_status);
    let is_slow = age(&pod["metadata"]["creationTimestamp"]) > SLOW_START_THRESHOLD;
    let slow_start_reason = if is_slow {
        describe_status(&worker_state["waiting"]).map(|reason| format!("{reason}; see: {kubectl} describe pod {name}"))
    } else {
        None
    };
    SchedulerJobState::Pending(
        unscheduled_reason.or(slow_start_reason).map(|reason| format!("the pod is pending ({reason})")),
    )
}

/// Returns the job state for a container that has failed to start, or `None` if its status shows no failure.
fn start_failure(container_status: &Value) -> Option<SchedulerJobState> {
    let waiting = &container_status["state"]["waiting"];
    if STUCK_REASONS.contains(&str_or_empty(&waiting["reason"])) {
        return Some(stuck_state(&describe_status(waiting)?, "check the pod template"));
    }
    image_pull::failure_state(
        str_or_empty(&container_status["image"]),
        str_or_empty(&waiting["reason"]),
        str_or_empty(&waiting["message"]).trim(),
    )
}

/// Returns the state of a pod that will never start.
pub(super) fn stuck_state(reason: &str, hint: &str) -> SchedulerJobState {
    let reason = format!("the pod cannot start: {reason}");
    SchedulerJobState::Stuck(LaunchError::new(reason, Some(hint.to_owned()), LaunchErrorKind::Rejected))
}

/// Returns `true` if the pod has been assigned to a node and is younger than [`FAST_START_WINDOW`].
pub(super) fn is_new_and_scheduled(pod: &Value) -> bool {
    pod["spec"]["nodeName"].is_string() && age(&pod["metadata"]["creationTimestamp"]) < FAST_START_WINDOW
}

/// Returns the time since `timestamp`, or zero if it is missing or invalid.
fn age(timestamp: &Value) -> Duration {
    let since_epoch = humantime::parse_rfc3339(str_or_empty(timestamp))
        .ok()
        .and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
    since_epoch
        .map(|since_epoch| Duration::from_millis(titan_system::now_ms()).saturating_sub(since_epoch))
        .unwrap_or_default()
}

/// Reads the pod's actual resources and time limit. Admission controllers may have changed the requested values.
pub(super) fn allocation_terms(pod: &Value) -> AllocationTerms {
    let resources = &pod["spec"]["containers"][0]["resources"];
    let find_quantity =
        |sections: [&str; 2], name: &str| sections.iter().find_map(|section| resources[section][name].as_str());
    let limits = resources["limits"].as_object().into_iter().flatten();
    let gpus: u32 = limits
        .filter(|(name, _)| name.ends_with("/gpu"))
        .filter_map(|(_, count)| str_or_empty(count).parse::<u32>().ok())
        .sum();
    let time_limit = pod["spec"]["activeDeadlineSeconds"].as_u64().map(Duration::from_secs);
    let running_time = age(&pod["status"]["startTime"]);
    AllocationTerms {
        expires_at: time_limit
            .and_then(|time_limit| Instant::now().checked_add(time_limit.saturating_sub(running_time))),
        time_limit_label: "activeDeadlineSeconds".to_owned(),
        cores: find_quantity(["requests", "limits"], "cpu")
            .and_then(millicpus)
            .map(|millicpus| (millicpus / 1_000).max(1)),
        memory_bytes: find_quantity(["limits", "requests"], "memory").and_then(parse_bytes),
        resources: BTreeMap::from_iter((gpus > 0).then(|| (GPU_RESOURCE.to_owned(), gpus))),
        is_sole_allocation: true,
    }
}

/// Parses a quantity such as `512Mi`, `2G` or `1e9`.
fn parse_bytes(quantity: &str) -> Option<u64> {
    let number_and_multiplier = ["k", "M", "G", "T", "P"].into_iter().zip(1..).find_map(|(prefix, power)| {
        let with_binary_suffix =
            quantity.strip_suffix(&format!("{}i", prefix.to_uppercase())).map(|number| (number, 1024_f64.powi(power)));
        with_binary_suffix.or_else(|| quantity.strip_suffix(prefix).map(|number| (number, 1000_f64.powi(power))))
    });
    let (number, multiplier) = number_and_multiplier.unwrap_or((quantity, 1.0));
    Some((number.parse::<f64>().ok()? * multiplier) as u64).filter(|bytes| *bytes > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_manifest(template: Option<Value>, settings: &str) -> Result<Value, &'static str> {
        let labels = vec![("own", "1".to_owned())];
        let metadata = PodMetadata { name_prefix: "titan-".to_owned(), labels, annotations: Vec::new() };
        build(template, &Pod::parse(settings).unwrap(), metadata, "echo $(id) $$")
    }

    #[test]
    fn settings_override_template_and_preserve_other_fields() {
        let resources = json!({ "requests": { "cpu": "3" }, "limits": { "memory": "1Gi", "amd.com/gpu": "2" } });
        let container = json!({ "name": "main", "image": "old", "args": ["x"], "resources": resources });
        let metadata = json!({ "name": "fixed", "labels": { "team": "a" } });
        let template =
            json!({ "kind": "Pod", "metadata": metadata, "spec": { "containers": [container], "hostPID": true } });
        let pod = build_manifest(Some(template), "new,memory=2G").unwrap();
        let expected_metadata =
            json!({ "generateName": "titan-", "labels": { "team": "a", "own": "1" }, "annotations": {} });
        let container = &pod["spec"]["containers"][0];
        assert_eq!((&pod["metadata"], &pod["spec"]["hostPID"]), (&expected_metadata, &json!(true)));
        assert_eq!((str_or_empty(&container["image"]), container.get("args")), ("new", None));
        assert_eq!(container["command"][2], "echo $$(id) $$$$");
        let terms = allocation_terms(&pod);
        assert_eq!((terms.cores, terms.memory_bytes, terms.resources["gpu"]), (Some(3), Some(2 << 30), 2));
    }

    #[test]
    fn defaults_to_one_cpu_and_rejects_non_pod_templates() {
        let expected_resources = json!({ "requests": { "cpu": "1000m" }, "limits": { "cpu": "1000m" } });
        assert_eq!(build_manifest(None, "box").unwrap()["spec"]["containers"][0]["resources"], expected_resources);
        for template in [json!({ "kind": "Deployment" }), json!({ "kind": "Pod", "spec": 1 }), json!([])] {
            assert!(build_manifest(Some(template), "box").is_err());
        }
    }

    #[test]
    fn deleted_pod_is_stopping_until_container_terminates() {
        let state_of_deleted_pod = |worker_state: Value| {
            let eviction = json!({ "type": "DisruptionTarget", "status": "True", "reason": "EvictionByEvictionAPI" });
            let status =
                json!({ "conditions": [eviction], "containerStatuses": [{ "name": "w", "state": worker_state }] });
            let metadata = json!({ "name": "p", "deletionTimestamp": "2026-01-01T00:00:00Z" });
            job_state(
                &json!({ "metadata": metadata, "spec": { "containers": [{ "name": "w" }] }, "status": status }),
                "kubectl",
            )
        };
        assert!(matches!(state_of_deleted_pod(json!({ "running": {} })), SchedulerJobState::Stopping(_)));
        let ended = state_of_deleted_pod(json!({ "terminated": { "reason": "Error" } }));
        assert!(
            matches!(ended, SchedulerJobState::Ended(reason) if reason == "pod p has stopped (EvictionByEvictionAPI)")
        );
    }

    #[test]
    fn parses_decimal_and_binary_quantities() {
        let parsed = ["512Mi", "2G", "1e3", "1500k", "4Ki", "", "0"].map(parse_bytes);
        assert_eq!(
            parsed,
            [Some(512 << 20), Some(2_000_000_000), Some(1_000), Some(1_500_000), Some(4_096), None, None]
        );
    }
}
