//! Kubernetes, through the user's own `kubectl`. Each allocation is a bare pod, which later commands find by its labels.
//!
//! - [`manifest`]: builds a pod and reads its status. [`pull`]: failed image pulls.

mod manifest;
mod pull;

use std::path::Path;

use serde_json::Value;
use titan_config::cluster::Host;
use titan_config::cluster::kubernetes::Pod;
use titan_store::hash::sha256;
use titan_store::lock;
use tokio::sync::OnceCell;

use super::durable::{Job, JobState, Scheduler, Submitted};
use super::placeholder::{connector, placeholder};
use super::site::{Site, command_line};
use crate::child::is_program;
use crate::{LaunchError, LaunchErrorKind, Launching};
use manifest::{Metadata, text};

const MANAGED_BY: (&str, &str) = ("app.kubernetes.io/managed-by", "titan");
const BATCH_LABEL: &str = "titan/batch";
/// Identifies a host of one batch, among the pods of all users of a namespace.
const WORKER_LABEL: &str = "titan/worker";
/// Identifies the user and the machine that created the pod.
const OWNER_LABEL: &str = "titan/owner";
const DIRECTORY_ANNOTATION: &str = "titan/batch-directory";
/// The placeholder is alone in its container.
const KEY: &str = "pod";
const REQUEST_TIMEOUT: &str = "--request-timeout=60s";
const RESTRICTED_VIOLATION: &str = "violates PodSecurity \"restricted";
/// Parts of the messages for an API server that cannot be reached, or is overloaded.
const UNAVAILABLE: [&str; 8] = [
    "connection refused",
    "was refused",
    "Unable to connect to the server",
    "dial tcp",
    "(InternalError)",
    "(ServiceUnavailable)",
    "(Timeout)",
    "(TooManyRequests)",
];

pub(super) struct Kubernetes {
    host: String,
    pod: Pod,
    template: OnceCell<Option<Value>>,
}

impl Kubernetes {
    pub(super) fn new(host: &Host, pod: Pod) -> Self {
        Self { host: host.name.clone(), pod, template: OnceCell::new() }
    }

    /// Returns a script that runs `kubectl`. Arguments may be appended to it.
    fn kubectl(&self, namespace: Option<&str>, arguments: &[&str]) -> String {
        let context = self.pod.context.iter().map(|context| format!("--context={context}"));
        let namespace = namespace.map(|namespace| format!("--namespace={namespace}"));
        let arguments = context.chain(namespace).chain(arguments.iter().map(|argument| (*argument).to_owned()));
        format!("exec kubectl {}", command_line(arguments))
    }

    /// Runs `kubectl`, and returns the object that it prints.
    async fn request(
        &self,
        launching: &Launching,
        namespace: Option<&str>,
        arguments: &[&str],
        input: &str,
    ) -> Result<Value, LaunchError> {
        if !is_program("kubectl") {
            return Err(LaunchError::no_program("kubectl", &std::io::ErrorKind::NotFound.into()));
        }
        let script = self.kubectl(namespace, &[arguments, &[REQUEST_TIMEOUT, "--output=json"]].concat());
        let output = Site::Local.run(launching, script, input).await?;
        let object = serde_json::from_str(&output.stdout).ok().filter(|_| output.is_success);
        object.ok_or_else(|| failure(&output.stderr))
    }

    /// Has `kubectl` convert the template, which is usually YAML.
    async fn template(&self, launching: &Launching) -> Result<&Option<Value>, LaunchError> {
        let convert = async || {
            let Some(path) = &self.pod.template else { return Ok(None) };
            let text = std::fs::read_to_string(path).map_err(|error| invalid_template(path, &error.to_string()))?;
            let arguments = ["create", "--dry-run=client", "--validate=false", "--filename=-"];
            match self.request(launching, self.pod.namespace.as_deref(), &arguments, &text).await {
                Err(error) if error.kind == LaunchErrorKind::Permanent => Err(invalid_template(path, &error.reason)),
                converted => converted.map(Some),
            }
        };
        self.template.get_or_try_init(convert).await
    }

    async fn namespace(&self, launching: &Launching) -> Result<Option<&str>, LaunchError> {
        if let Some(namespace) = &self.pod.namespace {
            return Ok(Some(namespace));
        }
        Ok(self.template(launching).await?.as_ref().and_then(|template| template["metadata"]["namespace"].as_str()))
    }

    async fn list(&self, launching: &Launching, label: &str, value: &str) -> Result<Vec<Value>, LaunchError> {
        let namespace = self.namespace(launching).await?;
        let selector = format!("--selector={label}={value}");
        let mut list = self.request(launching, namespace, &["get", "pods", &selector], "").await?;
        Ok(list.get_mut("items").and_then(Value::as_array_mut).map(std::mem::take).unwrap_or_default())
    }

    /// Kubernetes lists a namespace that does not exist as empty. The check is skipped for users who may not read it.
    async fn check_namespace(&self, launching: &Launching) -> Result<(), LaunchError> {
        let Some(namespace) = self.namespace(launching).await? else { return Ok(()) };
        match self.request(launching, None, &["get", "namespace", namespace], "").await {
            Err(error) if error.reason.contains("(NotFound)") => Err(error),
            _ => Ok(()),
        }
    }

    fn worker_label(&self, launching: &Launching) -> String {
        digest(&format!("{} {}", launching.token, self.host))
    }

    fn job(&self, pod: &Value) -> Job {
        let name = text(&pod["metadata"]["name"]);
        let namespace = pod["metadata"]["namespace"].as_str();
        let delete = ["delete", "pods", "--wait=false", "--ignore-not-found", REQUEST_TIMEOUT];
        Job {
            id: name.chars().filter(|c| c.is_ascii_alphanumeric() || "-.".contains(*c)).collect(),
            state: manifest::state(pod),
            cancel: Some(self.kubectl(namespace, &delete)),
            connect: vec![self.exec(pod, &connector(KEY))],
        }
    }

    /// Returns a script that runs a script of `sh` in the pod.
    fn exec(&self, pod: &Value, script: &str) -> String {
        let name = text(&pod["metadata"]["name"]);
        let namespace = pod["metadata"]["namespace"].as_str();
        let container = format!("--container={}", text(&pod["spec"]["containers"][0]["name"]));
        self.kubectl(namespace, &["exec", "-i", &container, name, "--", "sh", "-c", script])
    }

    /// A kubelet reports a container's start up to a second late, which is longer than the start takes.
    async fn has_started_unreported(&self, pod: &Value, launching: &Launching) -> bool {
        manifest::is_starting(pod)
            && Site::Local.run(launching, self.exec(pod, ":"), "").await.is_ok_and(|output| output.is_success)
    }
}

impl Scheduler for Kubernetes {
    fn site(&self) -> &Site {
        &Site::Local
    }

    async fn submit(&self, launching: &Launching) -> Result<Submitted, LaunchError> {
        let batch = dns_label(&launching.batch);
        let directory = launching.directory.as_ref().and_then(|directory| std::path::absolute(directory).ok());
        let metadata = Metadata {
            name_prefix: format!("titan-{batch}-{}-", dns_label(&self.host)),
            labels: vec![
                (MANAGED_BY.0, MANAGED_BY.1.to_owned()),
                (BATCH_LABEL, batch),
                (WORKER_LABEL, self.worker_label(launching)),
                (OWNER_LABEL, owner()),
            ],
            annotations: Vec::from_iter(directory.map(|it| (DIRECTORY_ANNOTATION, it.to_string_lossy().into_owned()))),
        };
        let template = self.template(launching).await?.clone();
        let script = placeholder(KEY, launching.lease);
        let mut manifest = manifest::build(template, &self.pod, metadata, &script)
            .map_err(|problem| invalid_template(self.pod.template.as_deref().unwrap_or(Path::new("")), problem))?;
        // The template's conversion keeps unknown fields, and only validation finds those typos.
        let validate = if self.pod.template.is_some() { "--validate=true" } else { "--validate=false" };
        let namespace = self.namespace(launching).await?;
        let arguments = ["create", validate, "--filename=-"];
        let mut created = self.request(launching, namespace, &arguments, &manifest.to_string()).await;
        // Only a refusal shows the level, since users may not read their namespace. A template's author chooses the user.
        if self.pod.template.is_none() && created.as_ref().is_err_and(|it| it.reason.contains(RESTRICTED_VIOLATION)) {
            manifest["spec"]["containers"][0]["securityContext"] = manifest::restricted_context();
            created = self.request(launching, namespace, &arguments, &manifest.to_string()).await;
        }
        match created {
            Ok(pod) => Ok(Submitted::Accepted(self.job(&pod))),
            Err(error) => quota_wait(&error.reason).map(Submitted::Deferred).ok_or(error),
        }
    }

    async fn jobs(&self, launching: &Launching) -> Result<Vec<Job>, LaunchError> {
        let pods = self.list(launching, WORKER_LABEL, &self.worker_label(launching)).await?;
        let mut jobs: Vec<Job> = pods.iter().map(|pod| self.job(pod)).collect();
        for (job, pod) in jobs.iter_mut().zip(&pods) {
            if matches!(job.state, JobState::Pending(_)) && self.has_started_unreported(pod, launching).await {
                job.state = JobState::Running(manifest::terms(pod));
            }
        }
        Ok(jobs)
    }
}

/// Returns the names of the pods that Titan has left in a pool's namespace, and deletes them if `deletes` is true. These are
/// all that have stopped, and this user's own whose batch is not running.
pub async fn clean(host: &Host, launching: &Launching, deletes: bool) -> Result<Vec<String>, LaunchError> {
    let Some(kubernetes) = host.pod().map(|pod| Kubernetes::new(host, pod)) else { return Ok(Vec::new()) };
    let is_left = |pod: &&Value| {
        let metadata = &pod["metadata"];
        let has_stopped = matches!(manifest::state(pod), JobState::Ended(_));
        let directory = metadata["annotations"][DIRECTORY_ANNOTATION].as_str();
        let is_in_use = directory.is_some_and(|directory| lock::holder(Path::new(directory)).is_some());
        !is_in_use && (has_stopped || metadata["labels"][OWNER_LABEL] == owner())
    };
    let pods = kubernetes.list(launching, MANAGED_BY.0, MANAGED_BY.1).await?;
    if pods.is_empty() {
        kubernetes.check_namespace(launching).await?;
    }
    let jobs: Vec<Job> = pods.iter().filter(is_left).map(|pod| kubernetes.job(pod)).collect();
    let names: Vec<String> = jobs.iter().map(|job| job.id.clone()).collect();
    if let Some(delete) = jobs.first().and_then(|job| job.cancel.as_ref()).filter(|_| deletes) {
        let output = Site::Local.run(launching, format!("{delete} {}", names.join(" ")), "").await?;
        if !output.is_success {
            return Err(failure(&output.stderr));
        }
    }
    Ok(names)
}

fn digest(text: &str) -> String {
    sha256(text.as_bytes())[..20].to_owned()
}

fn owner() -> String {
    digest(&format!("{} {:?}", rustix::process::getuid().as_raw(), rustix::system::uname().nodename()))
}

/// Reduces a name to what Kubernetes allows in names and label values.
fn dns_label(name: &str) -> String {
    let characters =
        name.chars().take(24).map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' });
    characters.collect::<String>().trim_matches('-').to_owned()
}

fn invalid_template(path: &Path, problem: &str) -> LaunchError {
    let reason = format!("cannot use the pod template {}: {problem}", path.display());
    LaunchError::new(reason, None, LaunchErrorKind::Permanent)
}

/// Explains a failure of `kubectl` in its own words.
fn failure(stderr: &str) -> LaunchError {
    let is_log = |line: &str| line.get(1..5).is_some_and(|date| date.bytes().all(|byte| byte.is_ascii_digit()));
    let lines = stderr.lines().filter(|line| !line.is_empty() && !is_log(line) && !line.starts_with("Warning:"));
    let message = lines.collect::<Vec<_>>().join(" ").replace("error when creating \"STDIN\": ", "");
    let message =
        Some(message.trim_start_matches("error: ")).filter(|it| !it.is_empty()).unwrap_or("unexpected output");
    let restrict =
        format!("give each container of the template this securityContext: {}", manifest::restricted_context());
    let (hint, kind) = if UNAVAILABLE.iter().any(|text| message.contains(text)) {
        (Some("check that 'kubectl get pods' works"), LaunchErrorKind::Unreachable)
    } else if message.contains("(Unauthorized)") || message.contains("must be logged in") {
        (Some("renew the credentials in your kubeconfig"), LaunchErrorKind::Rejected)
    } else if message.contains(RESTRICTED_VIOLATION) && message.contains("securityContext") {
        (Some(restrict.as_str()), LaunchErrorKind::Permanent)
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

/// Describes the wait, if a pod was refused for a quota that other pods use up. A quota that none uses is too small.
fn quota_wait(reason: &str) -> Option<String> {
    let quota = &reason[reason.find("exceeded quota")?..];
    let used = quota.split_once("used: ")?.1.split(", limited").next()?;
    used.split(',').any(|resource| !resource.ends_with("=0")).then(|| format!("waiting to create a pod ({quota})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quota_that_other_pods_use_is_waited_for() {
        let refusal = |used| {
            format!("pods \"a\" is forbidden: exceeded quota: q, requested: cpu=4, used: {used}, limited: cpu=4")
        };
        assert!(quota_wait(&refusal("cpu=10")).unwrap().starts_with("waiting to create a pod (exceeded quota: q, "));
        assert_eq!(quota_wait(&refusal("cpu=0,pods=0")), None);
    }

    #[test]
    fn an_unreachable_server_is_not_a_permanent_failure() {
        let error =
            failure("E1226 10:00:00.1 7 memcache.go:265] noise\nThe connection to the server a:1 was refused\n");
        assert_eq!(error.reason, "kubectl: The connection to the server a:1 was refused");
        assert_eq!(error.kind, LaunchErrorKind::Unreachable);
    }
}
