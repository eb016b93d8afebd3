//! Allocates hosts on Kubernetes through the user's `kubectl`. Each allocation is one pod, identified by its labels.
//! No controller manages the pod. Its main process is a [placeholder script](super::placeholder) that keeps it alive.
//!
//! - [`manifest`]: builds a pod's manifest and interprets its status.
//! - [`image_pull`]: classifies failed image pulls.

mod image_pull;
mod manifest;

use std::path::Path;

use serde_json::Value;
use titan_config::cluster::Host;
use titan_config::cluster::kubernetes::Pod;
use titan_config::templates::shell::quote_for_message;
use titan_platform::programs::program_exists;
use titan_proto::hash::sha256_hex;
use tokio::sync::OnceCell;

use super::durable::{ExternalScheduler, SchedulerJob, SchedulerJobState, SubmitOutcome};
use super::placeholder::{connector_script, placeholder_script};
use super::submit_host::{SubmitHost, shell_join};
use crate::{LaunchContext, LaunchError, LaunchErrorKind};
use manifest::{PodMetadata, str_or_empty};

/// The name and value of the label that all of Titan's pods have.
const MANAGED_BY_LABEL: (&str, &str) = ("app.kubernetes.io/managed-by", "titan");
const BATCH_LABEL: &str = "titan/batch";
/// Identifies one host of one batch. The value is unique across all users of a namespace.
const WORKER_LABEL: &str = "titan/worker";
/// Identifies the user and the machine that created the pod.
const OWNER_LABEL: &str = "titan/owner";
const BATCH_DIR_ANNOTATION: &str = "titan/batch-directory";
/// Identifies the allocation in the placeholder script. A constant suffices, because each container runs only one
/// placeholder.
const PLACEHOLDER_KEY: &str = "pod";
const REQUEST_TIMEOUT_ARG: &str = "--request-timeout=60s";
/// A substring of the error for a pod that violates its namespace's "restricted" Pod Security level.
const POD_SECURITY_VIOLATION_PATTERN: &str = "violates PodSecurity \"restricted";
/// Substrings of the errors that indicate an unreachable or overloaded API server.
const UNAVAILABLE_PATTERNS: [&str; 8] = [
    "connection refused",
    "was refused",
    "Unable to connect to the server",
    "dial tcp",
    "(InternalError)",
    "(ServiceUnavailable)",
    "(Timeout)",
    "(TooManyRequests)",
];

pub(super) struct KubernetesScheduler {
    host_name: String,
    pod_config: Pod,
    /// The user's pod template as JSON, loaded on first use. The value is `None` if no template is configured.
    template: OnceCell<Option<Value>>,
}

impl KubernetesScheduler {
    pub(super) fn new(host: &Host, pod_config: Pod) -> Self {
        Self { host_name: host.name.clone(), pod_config, template: OnceCell::new() }
    }

    /// Returns `kubectl` with the options that select the context and the namespace, quoted for a shell.
    fn kubectl(&self, namespace: Option<&str>) -> String {
        let option = |name: &str, value: Option<&str>| {
            value.map(|value| format!(" --{name}={}", quote_for_message(value.as_bytes()))).unwrap_or_default()
        };
        format!("kubectl{}{}", option("context", self.pod_config.context.as_deref()), option("namespace", namespace))
    }

    /// Returns a script that runs `kubectl`. Arguments may be appended to it.
    fn kubectl_script(&self, namespace: Option<&str>, arguments: &[&str]) -> String {
        format!("exec {} {}", self.kubectl(namespace), shell_join(arguments))
    }

    /// Runs `kubectl` and parses its JSON output.
    async fn request(
        &self,
        launch_context: &LaunchContext,
        namespace: Option<&str>,
        arguments: &[&str],
        input: &str,
    ) -> Result<Value, LaunchError> {
        if !program_exists("kubectl") {
            return Err(LaunchError::spawn_failed("kubectl", &std::io::ErrorKind::NotFound.into()));
        }
        let script = self.kubectl_script(namespace, &[arguments, &[REQUEST_TIMEOUT_ARG, "--output=json"]].concat());
        let output = SubmitHost::Local.run(launch_context, script, input).await?;
        let object = if output.is_success { serde_json::from_str(&output.stdout).ok() } else { None };
        object.ok_or_else(|| parse_kubectl_error(&output.stderr, &self.kubectl(namespace)))
    }

    /// Returns the pod template, if one is configured. The template is usually YAML, so the first call converts it to
    /// JSON with `kubectl`.
    async fn load_template(&self, launch_context: &LaunchContext) -> Result<&Option<Value>, LaunchError> {
        let convert_to_json = async || {
            let Some(path) = &self.pod_config.template else { return Ok(None) };
            let text = std::fs::read_to_string(path).map_err(|error| invalid_template(path, &error.to_string()))?;
            let arguments = ["create", "--dry-run=client", "--validate=false", "--filename=-"];
            match self.request(launch_context, self.pod_config.namespace.as_deref(), &arguments, &text).await {
                Err(error) if error.kind == LaunchErrorKind::Permanent => Err(invalid_template(path, &error.reason)),
                result => result.map(Some),
            }
        };
        self.template.get_or_try_init(convert_to_json).await
    }

    async fn namespace(&self, launch_context: &LaunchContext) -> Result<Option<&str>, LaunchError> {
        if let Some(namespace) = &self.pod_config.namespace {
            return Ok(Some(namespace));
        }
        Ok(self
            .load_template(launch_context)
            .await?
            .as_ref()
            .and_then(|template| template["metadata"]["namespace"].as_str()))
    }

    async fn list_pods(
        &self,
        launch_context: &LaunchContext,
        label: &str,
        value: &str,
    ) -> Result<Vec<Value>, LaunchError> {
        let namespace = self.namespace(launch_context).await?;
        let selector = format!("--selector={label}={value}");
        let mut list = self.request(launch_context, namespace, &["get", "pods", &selector], "").await?;
        Ok(list.get_mut("items").and_then(Value::as_array_mut).map(std::mem::take).unwrap_or_default())
    }

    /// Fails if the namespace does not exist. `kubectl get pods` cannot detect this, because it returns an empty list.
    /// The check is skipped if the user may not read the namespace.
    async fn check_namespace(&self, launch_context: &LaunchContext) -> Result<(), LaunchError> {
        let Some(namespace) = self.namespace(launch_context).await? else { return Ok(()) };
        match self.request(launch_context, None, &["get", "namespace", namespace], "").await {
            Err(error) if error.reason.contains("(NotFound)") => Err(error),
            _ => Ok(()),
        }
    }

    fn worker_label_value(&self, launch_context: &LaunchContext) -> String {
        short_hash(&format!("{} {}", launch_context.batch_token, self.host_name))
    }

    fn job_from_pod(&self, pod: &Value) -> SchedulerJob {
        let name = str_or_empty(&pod["metadata"]["name"]);
        let namespace = pod["metadata"]["namespace"].as_str();
        let delete_args = ["delete", "pods", "--wait=false", "--ignore-not-found", REQUEST_TIMEOUT_ARG];
        SchedulerJob {
            // The ID is passed to a shell unquoted, so drop any unsafe characters.
            id: name.chars().filter(|c| c.is_ascii_alphanumeric() || "-.".contains(*c)).collect(),
            state: manifest::job_state(pod, &self.kubectl(namespace)),
            cancel_command: Some(self.kubectl_script(namespace, &delete_args)),
            connect_commands: vec![self.exec_script(pod, &connector_script(PLACEHOLDER_KEY))],
        }
    }

    /// Returns a script that runs `script` in the pod's first container.
    fn exec_script(&self, pod: &Value, script: &str) -> String {
        let name = str_or_empty(&pod["metadata"]["name"]);
        let namespace = pod["metadata"]["namespace"].as_str();
        let container = format!("--container={}", str_or_empty(&pod["spec"]["containers"][0]["name"]));
        self.kubectl_script(namespace, &["exec", "-i", &container, name, "--", "sh", "-c", script])
    }

    /// Returns `true` if a new pod already accepts `kubectl exec`, although its status does not show it as running yet.
    /// The kubelet updates the status up to a second late, which can be longer than the container takes to start.
    async fn is_running_but_unreported(&self, pod: &Value, launch_context: &LaunchContext) -> bool {
        manifest::is_new_and_scheduled(pod)
            && SubmitHost::Local
                .run(launch_context, self.exec_script(pod, ":"), "")
                .await
                .is_ok_and(|output| output.is_success)
    }
}

impl ExternalScheduler for KubernetesScheduler {
    fn submit_host(&self) -> &SubmitHost {
        &SubmitHost::Local
    }

    async fn submit(&self, launch_context: &LaunchContext) -> Result<SubmitOutcome, LaunchError> {
        let batch_id = to_dns_label(&launch_context.batch_id);
        let batch_dir = launch_context.batch_dir.as_ref().and_then(|dir| std::path::absolute(dir).ok());
        let metadata = PodMetadata {
            name_prefix: format!("titan-{batch_id}-{}-", to_dns_label(&self.host_name)),
            labels: vec![
                (MANAGED_BY_LABEL.0, MANAGED_BY_LABEL.1.to_owned()),
                (BATCH_LABEL, batch_id),
                (WORKER_LABEL, self.worker_label_value(launch_context)),
                (OWNER_LABEL, owner_label_value()),
            ],
            annotations: Vec::from_iter(
                batch_dir.map(|dir| (BATCH_DIR_ANNOTATION, dir.to_string_lossy().into_owned())),
            ),
        };
        let template = self.load_template(launch_context).await?.clone();
        let script = placeholder_script(PLACEHOLDER_KEY, launch_context.lease);
        let mut manifest = manifest::build(template, &self.pod_config, metadata, &script).map_err(|message| {
            invalid_template(self.pod_config.template.as_deref().unwrap_or(Path::new("")), message)
        })?;
        // Misspelled fields in the template survive its conversion to JSON, so enable validation to catch them.
        let validate_arg = if self.pod_config.template.is_some() { "--validate=true" } else { "--validate=false" };
        let namespace = self.namespace(launch_context).await?;
        let arguments = ["create", validate_arg, "--filename=-"];
        let mut result = self.request(launch_context, namespace, &arguments, &manifest.to_string()).await;
        // Users may not be allowed to read their namespace, so its "restricted" Pod Security level is only discovered
        // when a pod is rejected. Retry with a compliant security context. That context changes the container's user,
        // so do not impose it on a template.
        if self.pod_config.template.is_none()
            && result.as_ref().is_err_and(|error| error.reason.contains(POD_SECURITY_VIOLATION_PATTERN))
        {
            manifest["spec"]["containers"][0]["securityContext"] = manifest::restricted_security_context();
            result = self.request(launch_context, namespace, &arguments, &manifest.to_string()).await;
        }
        match result {
            Ok(pod) => Ok(SubmitOutcome::Accepted(self.job_from_pod(&pod))),
            Err(error) => quota_wait_reason(&error.reason).map(SubmitOutcome::Deferred).ok_or(error),
        }
    }

    async fn list_jobs(&self, launch_context: &LaunchContext) -> Result<Vec<SchedulerJob>, LaunchError> {
        let pods = self.list_pods(launch_context, WORKER_LABEL, &self.worker_label_value(launch_context)).await?;
        let mut jobs: Vec<SchedulerJob> = pods.iter().map(|pod| self.job_from_pod(pod)).collect();
        for (job, pod) in jobs.iter_mut().zip(&pods) {
            if matches!(job.state, SchedulerJobState::Pending(_))
                && self.is_running_but_unreported(pod, launch_context).await
            {
                job.state = SchedulerJobState::Running(manifest::allocation_terms(pod));
            }
        }
        Ok(jobs)
    }
}

/// Returns the names of Titan's orphaned pods in the namespace of `host`, and deletes them if `delete` is set.
///
/// A pod is orphaned if its batch is not running, and it has either stopped or belongs to the current user.
/// `is_batch_running` gets the directory of the batch.
pub async fn list_or_delete_orphaned_pods(
    host: &Host,
    launch_context: &LaunchContext,
    delete: bool,
    is_batch_running: fn(&Path) -> bool,
) -> Result<Vec<String>, LaunchError> {
    let Some(scheduler) = host.pod().map(|pod| KubernetesScheduler::new(host, pod.clone())) else {
        return Ok(Vec::new());
    };
    let is_orphaned = |pod: &&Value| {
        let metadata = &pod["metadata"];
        let has_stopped = matches!(scheduler.job_from_pod(pod).state, SchedulerJobState::Ended(_));
        let batch_dir = metadata["annotations"][BATCH_DIR_ANNOTATION].as_str();
        let is_in_use = batch_dir.is_some_and(|dir| is_batch_running(Path::new(dir)));
        !is_in_use && (has_stopped || metadata["labels"][OWNER_LABEL] == owner_label_value())
    };
    let pods = scheduler.list_pods(launch_context, MANAGED_BY_LABEL.0, MANAGED_BY_LABEL.1).await?;
    if pods.is_empty() {
        scheduler.check_namespace(launch_context).await?;
    }
    let jobs: Vec<SchedulerJob> = pods.iter().filter(is_orphaned).map(|pod| scheduler.job_from_pod(pod)).collect();
    let names: Vec<String> = jobs.iter().map(|job| job.id.clone()).collect();
    // All of the pods are in one namespace, so they have the same delete command.
    if delete && let Some(delete_command) = jobs.first().and_then(|job| job.cancel_command.as_ref()) {
        let output = SubmitHost::Local.run(launch_context, format!("{delete_command} {}", names.join(" ")), "").await?;
        if !output.is_success {
            return Err(parse_kubectl_error(
                &output.stderr,
                &scheduler.kubectl(scheduler.namespace(launch_context).await?),
            ));
        }
    }
    Ok(names)
}

fn short_hash(text: &str) -> String {
    sha256_hex(text.as_bytes())[..20].to_owned()
}

fn owner_label_value() -> String {
    short_hash(&format!("{} {:?}", rustix::process::getuid().as_raw(), rustix::system::uname().nodename()))
}

/// Sanitizes `name` for use in Kubernetes object names and label values.
fn to_dns_label(name: &str) -> String {
    let characters =
        name.chars().take(24).map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' });
    characters.collect::<String>().trim_matches('-').to_owned()
}

fn invalid_template(path: &Path, message: &str) -> LaunchError {
    let reason = format!("cannot use the pod template {}: {message}", path.display());
    LaunchError::new(reason, None, LaunchErrorKind::Permanent)
}

/// Converts the stderr of a failed `kubectl` command into an error that quotes its message. `kubectl` is the start of
/// the commands that hints suggest.
fn parse_kubectl_error(stderr: &str, kubectl: &str) -> LaunchError {
    // kubectl's log lines start with a severity letter and a four-digit date, such as `E1226`.
    let is_log_line = |line: &str| line.get(1..5).is_some_and(|date| date.bytes().all(|byte| byte.is_ascii_digit()));
    let lines = stderr.lines().filter(|line| !line.is_empty() && !is_log_line(line) && !line.starts_with("Warning:"));
    let message = lines.collect::<Vec<_>>().join(" ").replace("error when creating \"STDIN\": ", "");
    let message = Some(message.trim_start_matches("error: "))
        .filter(|message| !message.is_empty())
        .unwrap_or("unexpected output");
    let security_context_hint = format!(
        "give each container of the template this securityContext: {}",
        manifest::restricted_security_context()
    );
    let connection_hint = format!("check the connection with: {kubectl} get pods");
    let (hint, kind) = if UNAVAILABLE_PATTERNS.iter().any(|pattern| message.contains(pattern)) {
        (Some(connection_hint.as_str()), LaunchErrorKind::Unreachable)
    } else if message.contains("(Unauthorized)") || message.contains("must be logged in") {
        (Some("renew the credentials in your kubeconfig"), LaunchErrorKind::Rejected)
    } else if message.contains(POD_SECURITY_VIOLATION_PATTERN) && message.contains("securityContext") {
        (Some(security_context_hint.as_str()), LaunchErrorKind::Permanent)
    } else if message.contains("(Forbidden)") && message.contains(" cannot ") {
        (
            Some("Titan needs create, get, list and delete on pods, and create and get on pods/exec"),
            LaunchErrorKind::Permanent,
        )
    } else {
        (None, LaunchErrorKind::Permanent)
    };
    LaunchError::new(format!("kubectl: {message}"), hint.map(str::to_owned), kind)
}

/// Returns a message for the user if a pod was rejected because other pods are using up a quota.
///
/// Returns `None` for other errors. Also returns `None` if no other pod uses the quota: the quota is then too small for
/// this pod alone, so waiting would not help.
fn quota_wait_reason(reason: &str) -> Option<String> {
    let quota = &reason[reason.find("exceeded quota")?..];
    let usage = quota.split_once("used: ")?.1.split(", limited").next()?;
    usage.split(',').any(|resource| !resource.ends_with("=0")).then(|| format!("waiting to create a pod ({quota})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_for_quota_only_if_other_pods_use_it() {
        let quota_error = |usage| {
            format!("pods \"a\" is forbidden: exceeded quota: q, requested: cpu=4, used: {usage}, limited: cpu=4")
        };
        assert!(
            quota_wait_reason(&quota_error("cpu=10"))
                .unwrap()
                .starts_with("waiting to create a pod (exceeded quota: q, ")
        );
        assert_eq!(quota_wait_reason(&quota_error("cpu=0,pods=0")), None);
    }

    #[test]
    fn unreachable_api_server_is_retryable() {
        let error = parse_kubectl_error(
            "E1226 10:00:00.1 7 memcache.go:265] noise\nThe connection to the server a:1 was refused\n",
            "kubectl --context=lab",
        );
        assert!(error.hint.unwrap().ends_with(": kubectl --context=lab get pods"));
        assert_eq!(error.reason, "kubectl: The connection to the server a:1 was refused");
        assert_eq!(error.kind, LaunchErrorKind::Unreachable);
    }
}
