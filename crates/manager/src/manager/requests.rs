//! Tasks that ask for something that no host has or will have. They FAIL, and their reason says what is missing and where.

use titan_collections::SortedMap;
use titan_proto::command::WHOLE_GPU;
use titan_proto::id::TaskId;
use titan_proto::message::MAX_REASON_CHARS;

use super::Manager;
use crate::event::{Capacity, Condition, HostId, Request};
use crate::worker::Worker;

/// Most hosts that a reason lists.
const MOST_LISTED_HOSTS: usize = 8;

impl Manager {
    /// Fails waiting tasks that can run nowhere. Looks for them only after something has changed that could make them
    /// so. Returns true if anything failed.
    pub(super) fn fail_unmeetable(&mut self) -> bool {
        if !self.queue.take_review_request() || self.is_stopping() {
            return false;
        }
        let heads: Vec<TaskId> = self.queue.heads().filter(|&task| self.is_unmeetable(task)).collect();
        for &head in &heads {
            let reason = self.unmet_reason(head);
            for task in self.queue.take_alike(head) {
                if !self.suspend(task, &reason) {
                    self.fail_task(task, reason.clone(), None);
                }
            }
        }
        !heads.is_empty()
    }

    /// Returns true if no host can ever run a task: hosts are up, none of them can meet its request, and none that
    /// could is being started. Slots that are too small for all tasks are another matter: such a batch has no workers.
    pub(super) fn is_unmeetable(&self, task: TaskId) -> bool {
        let request = &self.jobs[task.job].spec.request;
        let is_turned_away = !self.exclusions(task).is_empty();
        self.usable_hosts().any(|host| !self.jobs.fails_all_setups(host))
            && !self.workers.is_empty()
            && !self.workers.values().any(|worker| self.could_take(task, worker))
            && (is_turned_away || !self.workers.values().any(|worker| worker.capacity.meets(request)))
            && self.hosts.starting().all(|host| self.is_excluded(task, host))
    }

    /// Returns true if that worker could take that task if nothing else ran.
    pub(super) fn could_take(&self, task: TaskId, worker: &Worker) -> bool {
        let spec = &self.jobs[task.job].spec;
        !self.is_excluded(task, worker.host)
            && worker.slot_bytes() >= spec.slot_memory_bytes
            && worker.capacity.meets(&spec.request)
    }

    /// Returns true if a host has turned that task away, or fails its job's setup.
    pub(super) fn is_excluded(&self, task: TaskId, host: HostId) -> bool {
        self.jobs[task.job].unusable.contains_key(&host)
            || self.retries.excluded_hosts(task).is_some_and(|hosts| hosts.contains_key(&host))
    }

    /// Returns the hosts that are excluded for a task, each with the reason that it gave.
    fn exclusions(&self, task: TaskId) -> SortedMap<HostId, &str> {
        let own = self.retries.excluded_hosts(task).into_iter().flatten();
        own.chain(&self.jobs[task.job].unusable).map(|(host, reason)| (*host, reason.as_str())).collect()
    }

    /// Returns the reason why a task can run nowhere: what hosts said that they lack, or what no host has.
    pub(super) fn unmet_reason(&self, task: TaskId) -> String {
        let request = &self.jobs[task.job].spec.request;
        let lacks = self.exclusions(task);
        if lacks.is_empty() {
            return self.too_much(request);
        }
        let mut listed: Vec<&str> = lacks.values().copied().take(MOST_LISTED_HOSTS).collect();
        let more = format!("and on {} more hosts", lacks.len() - listed.len());
        if lacks.len() > listed.len() {
            listed.push(&more);
        }
        let has_others = self.workers.values().any(|worker| !lacks.contains_key(&worker.host));
        if has_others {
            listed.push("no other host meets the task's requirements");
        }
        listed.join("; ").chars().take(MAX_REASON_CHARS).collect()
    }

    fn too_much(&self, request: &Request) -> String {
        let size = |worker: &&Worker| (worker.capacity.most_cores(), worker.capacity.memory_bytes);
        let only_labels = Request { wanted: request.wanted.clone(), ..Request::default() };
        let labelled = self.workers.values().filter(|worker| worker.capacity.meets(&only_labels)).max_by_key(size);
        let largest = labelled.or_else(|| self.workers.values().max_by_key(size));
        let largest = largest.map_or_else(String::new, |worker| match *request == only_labels {
            true => format!("; for example, one host has the labels {}", labels_of(&worker.capacity)),
            false => {
                let name = worker.capacity.labels.get("name").map_or_else(String::new, |name| format!(", {name},"));
                format!("; the largest host{name} has {}", what_it_has(&worker.capacity, request))
            }
        });
        format!("no host meets the task's requirements ({}){largest}", what_is_asked(request))
    }
}

fn cores(count: u32) -> String {
    format!("{count} {}", if count == 1 { "core" } else { "cores" })
}

fn gpus(count: f64) -> String {
    format!("{count} {}", if count > 0.0 && count <= 1.0 { "GPU" } else { "GPUs" })
}

pub(super) fn what_is_asked(request: &Request) -> String {
    let cpus = (request.cpus > 0).then(|| cores(request.cpus));
    let memory = (request.memory_bytes > 0).then(|| format!("{} of memory", memory(request.memory_bytes)));
    let gpus = (request.gpu_thousandths > 0).then(|| gpus(f64::from(request.gpu_thousandths) / f64::from(WHOLE_GPU)));
    let resources = request.resources.iter().map(|(name, number)| match name.starts_with("port ") {
        true => name.clone(),
        false => format!("{name}={number}"),
    });
    let wanted = (!request.wanted.is_empty()).then(|| {
        let conditions: Vec<String> = request.wanted.iter().map(condition).collect();
        format!("where {}", conditions.join(","))
    });
    cpus.into_iter().chain(memory).chain(gpus).chain(resources).chain(wanted).collect::<Vec<_>>().join(", ")
}

fn labels_of(capacity: &Capacity) -> String {
    let label = |(label, value): (&String, &String)| match value.is_empty() {
        true => label.clone(),
        false => format!("{label}={value}"),
    };
    capacity.labels.iter().map(label).collect::<Vec<_>>().join(",")
}

fn what_it_has(capacity: &Capacity, request: &Request) -> String {
    let first = [cores(capacity.most_cores()), format!("{} of memory", memory(capacity.memory_bytes))];
    let resources = request.resources.keys().map(|name| format!("{name}={}", capacity.of(name)));
    let gpus = (request.gpu_thousandths > 0).then(|| gpus(capacity.gpus.unwrap_or(0).into()));
    first.into_iter().chain(gpus).chain(resources).collect::<Vec<_>>().join(", ")
}

fn condition(condition: &Condition) -> String {
    let not = if condition.negated { "!" } else { "" };
    let value = condition.value.as_ref().map_or_else(String::new, |value| format!("={value}"));
    format!("{not}{}{value}", condition.label)
}

/// Formats an amount of memory: in GiB if it is a whole number of them, as people ask for it; otherwise in MiB, rounded up.
fn memory(bytes: u64) -> String {
    match bytes {
        1.. if bytes.is_multiple_of(1 << 30) => format!("{} GiB", bytes >> 30),
        _ => format!("{} MiB", bytes.div_ceil(1 << 20)),
    }
}
