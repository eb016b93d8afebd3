//! Builds a worker pod's manifest, and reads its status.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, Value, json};
use titan_config::cluster::kubernetes::{Pod, millicpus};
use titan_proto::command::GPU_RESOURCE;
use tokio::time::Instant;

use super::super::AllocationTerms;
use super::super::durable::JobState;
use super::pull;
use crate::{LaunchError, LaunchErrorKind};

const GPU: &str = "nvidia.com/gpu";
/// A scheduled pod is reported as pending only if it takes longer than this to start.
const USUAL_START: Duration = Duration::from_secs(10);
/// Time in which a pod starts if its node has the image. Timestamps are in whole seconds.
const FAST_START: Duration = Duration::from_secs(3);
/// Reasons for a waiting container that do not go away by waiting.
const STUCK: [&str; 3] = ["CreateContainerConfigError", "CreateContainerError", "RunContainerError"];
/// The user and group `nobody`.
const UNPRIVILEGED_ID: u32 = 65_534;

/// What identifies a pod as Titan's.
pub(super) struct Metadata {
    pub(super) name_prefix: String,
    pub(super) labels: Vec<(&'static str, String)>,
    pub(super) annotations: Vec<(&'static str, String)>,
}

/// Applies a pool's settings to its template. The error describes what is wrong with the template.
pub(super) fn build(
    template: Option<Value>,
    pod: &Pod,
    metadata: Metadata,
    script: &str,
) -> Result<Value, &'static str> {
    let mut manifest = template.unwrap_or_else(|| {
        // Tasks get no credentials for the cluster unless a template asks for them.
        let spec = json!({ "automountServiceAccountToken": false, "containers": [{ "name": "worker" }] });
        json!({ "apiVersion": "v1", "kind": "Pod", "spec": spec })
    });
    if manifest["kind"] != "Pod" || !manifest["spec"]["containers"][0].is_object() {
        return Err("expected one manifest with 'kind: Pod' and at least one container");
    }
    object(&mut manifest).remove("status");
    // A template may be the manifest of an existing pod.
    let own = object(&mut manifest["metadata"]);
    own.retain(|key, _| ["annotations", "labels", "namespace"].contains(&key.as_str()));
    own.insert("generateName".to_owned(), metadata.name_prefix.into());
    for (key, entries) in [("labels", metadata.labels), ("annotations", metadata.annotations)] {
        let entries = entries.into_iter().map(|(name, value)| (name.to_owned(), value.into()));
        object(&mut manifest["metadata"][key]).extend(entries);
    }
    manifest["spec"]["restartPolicy"] = "Never".into();

    let container = &mut manifest["spec"]["containers"][0];
    // Kubernetes replaces `$$` with `$`.
    container["command"] = json!(["sh", "-c", script.replace('$', "$$")]);
    object(container).remove("args");
    if let Some(image) = &pod.image {
        container["image"] = image.as_str().into();
    }
    let resources = &mut container["resources"];
    object(resources);
    let has_cpus = ["requests", "limits"].iter().any(|kind| resources[kind].get("cpu").is_some());
    let wanted = [
        ("cpu", pod.millicpus.or((!has_cpus).then_some(1_000)).map(|millicpus| format!("{millicpus}m"))),
        ("memory", pod.memory_bytes.filter(|bytes| *bytes > 0).map(|bytes| bytes.to_string())),
        (GPU, pod.gpus.map(|gpus| gpus.to_string())),
    ];
    for (name, quantity) in wanted.into_iter().filter_map(|(name, quantity)| Some((name, quantity?))) {
        for kind in ["requests", "limits"] {
            object(&mut resources[kind]).insert(name.to_owned(), quantity.as_str().into());
        }
    }
    Ok(manifest)
}

/// Returns a container's `securityContext` for the "restricted" Pod Security level. It names a user, because most images
/// would run as root.
pub(super) fn restricted_context() -> Value {
    json!({
        "allowPrivilegeEscalation": false,
        "capabilities": { "drop": ["ALL"] },
        "runAsGroup": UNPRIVILEGED_ID,
        "runAsNonRoot": true,
        "runAsUser": UNPRIVILEGED_ID,
        "seccompProfile": { "type": "RuntimeDefault" },
    })
}

/// Returns a value as an object, replacing it if it is none.
fn object(value: &mut Value) -> &mut Map<String, Value> {
    if !value.is_object() {
        *value = Map::new().into();
    }
    value.as_object_mut().expect("it was made one")
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Joins the `reason` and the `message` of a status.
fn describe(status: &Value) -> Option<String> {
    let parts = [text(&status["reason"]), text(&status["message"]).trim()];
    let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    (!parts.is_empty()).then(|| parts.join(": "))
}

pub(super) fn state(pod: &Value) -> JobState {
    let name = text(&pod["metadata"]["name"]);
    let status = &pod["status"];
    let container = &pod["spec"]["containers"][0];
    let condition = |kind: &str| items(&status["conditions"]).find(|condition| condition["type"] == kind);
    let worker = items(&status["containerStatuses"]).find(|it| it["name"] == container["name"]);
    let worker = worker.map_or(&Value::Null, |worker| &worker["state"]);
    let disruption = condition("DisruptionTarget").filter(|it| it["status"] == "True").and_then(describe);
    let is_deleted = pod["metadata"].get("deletionTimestamp").is_some();
    let why = || {
        let reasons = [disruption.clone(), describe(status), is_deleted.then(|| "deleted".to_owned())];
        let reason = reasons.into_iter().flatten().next().or_else(|| describe(&worker["terminated"]));
        format!("pod {name} has stopped ({})", reason.as_deref().unwrap_or("no reason given"))
    };
    if worker["terminated"]["reason"] == "StartError" {
        return stuck(&describe(&worker["terminated"]).unwrap_or_default(), "the image must contain sh");
    }
    if worker.get("terminated").is_some() || ["Succeeded", "Failed"].contains(&text(&status["phase"])) {
        return JobState::Ended(why());
    }
    if is_deleted {
        return JobState::Ending(why());
    }
    if worker.get("running").is_some() {
        return JobState::Running(terms(pod));
    }
    let containers = items(&status["initContainerStatuses"]).chain(items(&status["containerStatuses"]));
    if let Some(failure) = containers.filter_map(start_failure).max_by_key(|it| matches!(it, JobState::Stuck(_))) {
        return failure;
    }
    let unscheduled = condition("PodScheduled").filter(|it| it["status"] == "False").and_then(describe);
    let is_slow = age(&pod["metadata"]["creationTimestamp"]) > USUAL_START;
    let slow_start =
        describe(&worker["waiting"]).filter(|_| is_slow).map(|why| format!("{why}; see 'kubectl describe pod {name}'"));
    JobState::Pending(unscheduled.or(slow_start).map(|why| format!("the pod is pending ({why})")))
}

/// Reads from a container's status why it cannot start.
fn start_failure(container: &Value) -> Option<JobState> {
    let waiting = &container["state"]["waiting"];
    if STUCK.contains(&text(&waiting["reason"])) {
        return Some(stuck(&describe(waiting)?, "check the pod template"));
    }
    pull::state(text(&container["image"]), text(&waiting["reason"]), text(&waiting["message"]).trim())
}

pub(super) fn stuck(reason: &str, hint: &str) -> JobState {
    let reason = format!("the pod cannot start: {reason}");
    JobState::Stuck(LaunchError::new(reason, Some(hint.to_owned()), LaunchErrorKind::Rejected))
}

/// Returns true for a pod that has a node, and was created a moment ago.
pub(super) fn is_starting(pod: &Value) -> bool {
    pod["spec"]["nodeName"].is_string() && age(&pod["metadata"]["creationTimestamp"]) < FAST_START
}

/// Returns the time since a timestamp, or zero if there is none.
fn age(timestamp: &Value) -> Duration {
    let at =
        humantime::parse_rfc3339(text(timestamp)).ok().and_then(|at| at.duration_since(std::time::UNIX_EPOCH).ok());
    at.map(|at| Duration::from_millis(titan_store::now_ms()).saturating_sub(at)).unwrap_or_default()
}

/// Reads what the pod has been granted, which admission may have changed.
pub(super) fn terms(pod: &Value) -> AllocationTerms {
    let resources = &pod["spec"]["containers"][0]["resources"];
    let quantity = |kinds: [&str; 2], name: &str| kinds.iter().find_map(|kind| resources[kind][name].as_str());
    let limits = resources["limits"].as_object().into_iter().flatten();
    let gpus: u32 =
        limits.filter(|(name, _)| name.ends_with("/gpu")).filter_map(|(_, it)| text(it).parse::<u32>().ok()).sum();
    let deadline = pod["spec"]["activeDeadlineSeconds"].as_u64().map(Duration::from_secs);
    let age = age(&pod["status"]["startTime"]);
    AllocationTerms {
        end: deadline.and_then(|deadline| Instant::now().checked_add(deadline.saturating_sub(age))),
        time_limit: "activeDeadlineSeconds".to_owned(),
        cores: quantity(["requests", "limits"], "cpu").and_then(millicpus).map(|millicpus| (millicpus / 1_000).max(1)),
        memory_bytes: quantity(["limits", "requests"], "memory").and_then(bytes),
        resources: BTreeMap::from_iter((gpus > 0).then(|| (GPU_RESOURCE.to_owned(), gpus))),
        is_only: true,
    }
}

/// Parses a quantity such as `512Mi`, `2G` or `1e9`.
fn bytes(quantity: &str) -> Option<u64> {
    let scaled = ["k", "M", "G", "T", "P"].into_iter().zip(1..).find_map(|(prefix, power)| {
        let binary = quantity.strip_suffix(&format!("{}i", prefix.to_uppercase())).map(|it| (it, 1024_f64.powi(power)));
        binary.or_else(|| quantity.strip_suffix(prefix).map(|number| (number, 1000_f64.powi(power))))
    });
    let (number, unit) = scaled.unwrap_or((quantity, 1.0));
    Some((number.parse::<f64>().ok()? * unit) as u64).filter(|bytes| *bytes > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn built(template: Option<Value>, settings: &str) -> Result<Value, &'static str> {
        let labels = vec![("own", "1".to_owned())];
        let metadata = Metadata { name_prefix: "titan-".to_owned(), labels, annotations: Vec::new() };
        build(template, &Pod::parse(settings).unwrap(), metadata, "echo $(id) $$")
    }

    #[test]
    fn settings_override_the_template_and_the_rest_of_it_stays() {
        let resources = json!({ "requests": { "cpu": "3" }, "limits": { "memory": "1Gi", "amd.com/gpu": "2" } });
        let container = json!({ "name": "main", "image": "old", "args": ["x"], "resources": resources });
        let metadata = json!({ "name": "fixed", "labels": { "team": "a" } });
        let template =
            json!({ "kind": "Pod", "metadata": metadata, "spec": { "containers": [container], "hostPID": true } });
        let pod = built(Some(template), "new,memory=2G").unwrap();
        let metadata = json!({ "generateName": "titan-", "labels": { "team": "a", "own": "1" }, "annotations": {} });
        let container = &pod["spec"]["containers"][0];
        assert_eq!((&pod["metadata"], &pod["spec"]["hostPID"]), (&metadata, &json!(true)));
        assert_eq!((text(&container["image"]), container.get("args")), ("new", None));
        assert_eq!(container["command"][2], "echo $$(id) $$$$");
        let terms = terms(&pod);
        assert_eq!((terms.cores, terms.memory_bytes, terms.resources["gpu"]), (Some(3), Some(2 << 30), 2));
    }

    #[test]
    fn a_pod_without_settings_requests_one_cpu_and_other_manifests_are_refused() {
        let resources = json!({ "requests": { "cpu": "1000m" }, "limits": { "cpu": "1000m" } });
        assert_eq!(built(None, "box").unwrap()["spec"]["containers"][0]["resources"], resources);
        for template in [json!({ "kind": "Deployment" }), json!({ "kind": "Pod", "spec": 1 }), json!([])] {
            assert!(built(Some(template), "box").is_err());
        }
    }

    #[test]
    fn a_deleted_pod_has_not_ended_until_its_container_has() {
        let pod = |worker: Value| {
            let eviction = json!({ "type": "DisruptionTarget", "status": "True", "reason": "EvictionByEvictionAPI" });
            let status = json!({ "conditions": [eviction], "containerStatuses": [{ "name": "w", "state": worker }] });
            let metadata = json!({ "name": "p", "deletionTimestamp": "2026-01-01T00:00:00Z" });
            state(&json!({ "metadata": metadata, "spec": { "containers": [{ "name": "w" }] }, "status": status }))
        };
        assert!(matches!(pod(json!({ "running": {} })), JobState::Ending(_)));
        let ended = pod(json!({ "terminated": { "reason": "Error" } }));
        assert!(matches!(ended, JobState::Ended(reason) if reason == "pod p has stopped (EvictionByEvictionAPI)"));
    }

    #[test]
    fn quantities_have_decimal_and_binary_units() {
        let parsed = ["512Mi", "2G", "1e3", "1500k", "4Ki", "", "0"].map(bytes);
        assert_eq!(
            parsed,
            [Some(512 << 20), Some(2_000_000_000), Some(1_000), Some(1_500_000), Some(4_096), None, None]
        );
    }
}
