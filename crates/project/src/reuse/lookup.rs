//! Finds the results in a record that match a task, or the reason why none does.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use titan_manager::TaskLifecycle;
use titan_manager::journal::{BatchKey, PartList, SignaturePart, StoredSignature, TaskIdentity, WorkdirKind};
use titan_proto::id::JobId;
use titan_spec::batch::{Batch, BatchKind, Job, ReusePolicy};
use titan_store::history::BatchHistory;

use super::reason::{RerunReason, compare_parts};
use super::record::merge::BatchResults;
use super::record::{NotReusable, Record, RecordedResult, RecordedSignature, RecordedTask};
use super::shared::SharedInputComparer;
use super::signature::TaskSignature;
use crate::files::part_list::part_list;
use crate::snapshot::InputSnapshot;

/// Maximum number of results with the same key or identity that a task is compared with.
const MAX_CANDIDATES: usize = 8;

/// The position of a job among those of a record, and of a task among those of the job.
pub(super) type ResultId = (usize, usize);

/// A record, prepared for the tasks of one batch.
#[derive(Debug)]
pub(super) struct ResultIndex {
    pub(super) record: Record,
    pub(super) root: PathBuf,
    /// The names of the record's jobs, in order.
    job_names: Vec<String>,
    /// The positions of the record's jobs that the batch file no longer has. They may have been renamed.
    former_jobs: Vec<usize>,
    has_legacy_results: bool,
    pub(super) own_batch: BatchKey,
    jobs: Vec<CurrentJob>,
    host_names: BTreeSet<String>,
    shared_inputs: SharedInputComparer,
}

#[derive(Debug)]
struct CurrentJob {
    name: String,
    /// Why the job always runs, if it does.
    rerun_reason: Option<RerunReason>,
    /// Whether the user has said that the job's commands name all files that they read.
    names_all_reads: bool,
    is_synced: bool,
    is_temporary: bool,
}

/// The identity of a task, and the position of its job in the record. All former jobs count as `None`.
type IdentityInJob = (TaskIdentity, Option<usize>);

/// Ensures that each result is reused at most once.
#[derive(Debug, Default)]
pub(super) struct Claims {
    claimed: BTreeSet<ResultId>,
    /// The results, apart from some claimed ones.
    by_identity: Option<BTreeMap<IdentityInJob, Vec<ResultId>>>,
}

impl Claims {
    /// Returns `false` if the result was claimed already.
    pub(super) fn claim(&mut self, id: ResultId) -> bool {
        self.claimed.insert(id)
    }
}

/// A task that is being looked up.
pub(super) struct Query<'a> {
    job: &'a CurrentJob,
    signature: &'a TaskSignature,
    pub(super) stored: StoredSignature,
    pub(super) named_files: PartList,
}

impl ResultIndex {
    pub(super) fn new(record: Record, batch: &Batch, own_batch: BatchKey, snapshot: &InputSnapshot) -> Self {
        let mut tasks = record.jobs.values().flat_map(|job| &job.tasks);
        let has_legacy_results = tasks.any(|task| matches!(task.signature, RecordedSignature::Legacy { .. }));
        let omitted_jobs = if let BatchKind::File(file) = &batch.kind { &file.omitted_jobs[..] } else { &[] };
        let names: BTreeSet<&String> = batch.jobs.iter().map(|job| &job.name).chain(omitted_jobs).collect();
        let former_jobs = record.jobs.keys().enumerate().filter(|(_, name)| !names.contains(name));
        let passing_services = batch.services_that_may_pass_data();
        let jobs = batch.jobs.iter().map(|job| CurrentJob {
            name: job.name.clone(),
            rerun_reason: rerun_reason(batch, job, &passing_services),
            names_all_reads: job.reuse == ReusePolicy::Requested,
            is_synced: job.sync.is_some(),
            is_temporary: job.derived.temporary_for.is_some(),
        });
        Self {
            root: batch.root.clone(),
            job_names: record.jobs.keys().cloned().collect(),
            former_jobs: former_jobs.map(|(index, _)| index).collect(),
            has_legacy_results,
            own_batch,
            jobs: jobs.collect(),
            host_names: batch.cluster.hosts.iter().map(|host| host.name.clone()).collect(),
            shared_inputs: SharedInputComparer::new(batch, snapshot, &record),
            record,
        }
    }

    /// Fails if the job always runs.
    pub(super) fn query<'a>(&'a self, job: JobId, signature: &'a TaskSignature) -> Result<Query<'a>, RerunReason> {
        let job = &self.jobs[job.0 as usize];
        if let Some(reason) = &job.rerun_reason {
            return Err(reason.clone());
        }
        if signature.workdir != WorkdirKind::Scratch && !job.names_all_reads {
            return Err(RerunReason::UnknownReads);
        }
        Ok(Query { job, signature, stored: signature.to_stored(), named_files: signature.named_files.to_parts() })
    }

    fn task(&self, (job_index, index): ResultId) -> &RecordedTask {
        &self.record.jobs[&self.job_names[job_index]].tasks[index]
    }

    pub(super) fn result(&self, id: ResultId) -> &RecordedResult {
        self.task(id).result.as_ref().expect("only reusable results have an ID")
    }

    /// Claims a result that matches a task.
    pub(super) fn find(&self, query: &Query<'_>, claims: &mut Claims) -> Result<ResultId, RerunReason> {
        let mut reason = None;
        let own_job = self.job_names.binary_search(&query.job.name).ok();
        for id in own_job.into_iter().flat_map(|job| self.ids_with_key(job, query.stored.key)).take(MAX_CANDIDATES) {
            match self.compare(self.task(id), query) {
                Ok(()) if claims.claim(id) => return Ok(id),
                Ok(()) => {}
                Err(difference) => reason = reason.or(Some(difference)),
            }
        }
        // The row may be one of many equal ones, or may have gained a column. The job may have been renamed.
        let mut jobs = Vec::from_iter(own_job.map(Some));
        jobs.extend(reason.is_none().then_some(None));
        let Claims { claimed, by_identity } = claims;
        let by_identity = by_identity.get_or_insert_with(|| self.group_by_identity());
        let legacy_identities = self.legacy_identities(query).into_iter().map(|(identity, _)| identity);
        for identity in legacy_identities.chain([query.stored.parts.hash]) {
            for job in &jobs {
                let Some(ids) = by_identity.get_mut(&(identity, *job)) else { continue };
                while ids.pop_if(|id| claimed.contains(id)).is_some() {}
                let mut candidates = ids.iter().rev().take(MAX_CANDIDATES).copied();
                if let Some(id) =
                    candidates.find(|id| !claimed.contains(id) && self.compare(self.task(*id), query).is_ok())
                {
                    claimed.insert(id);
                    return Ok(id);
                }
            }
        }
        Err(reason.unwrap_or_else(|| self.missing_result_reason(query)))
    }

    /// Claims the result that a task had before the batch was resumed, if that still matches the task.
    pub(super) fn find_own(&self, query: &Query<'_>, claims: &mut Claims) -> Result<ResultId, RerunReason> {
        let job = self.job_names.binary_search(&query.job.name).or(Err(RerunReason::Reopened))?;
        let mut reason = RerunReason::Reopened;
        for id in self.record.jobs[&query.job.name].indexes_with_key(query.stored.key).map(|index| (job, index)) {
            match self.compare(self.task(id), query) {
                Ok(()) if self.task(id).run == self.own_batch && claims.claim(id) => return Ok(id),
                Ok(()) => {}
                Err(difference) => reason = difference,
            }
        }
        Err(reason)
    }

    /// The results of a resumed batch have replaced those of earlier batches in the record.
    fn missing_result_reason(&self, query: &Query<'_>) -> RerunReason {
        let same_key = self.record.jobs.get(&query.job.name).map(|job| job.tasks_with_key(query.stored.key));
        match same_key.into_iter().flatten().find(|task| task.run == self.own_batch) {
            Some(task) => check_reusable(task).err().unwrap_or(RerunReason::Reopened),
            None => RerunReason::NoResult,
        }
    }

    pub(super) fn is_temporary(&self, job: JobId) -> bool {
        self.jobs[job.0 as usize].is_temporary
    }

    /// Omits what the current batch has recorded before it was resumed.
    fn ids_with_key(&self, job: usize, key: u64) -> impl Iterator<Item = ResultId> {
        let indexes = self.record.jobs[&self.job_names[job]].indexes_with_key(key);
        indexes.map(move |index| (job, index)).filter(|id| self.task(*id).run != self.own_batch)
    }

    fn group_by_identity(&self) -> BTreeMap<IdentityInJob, Vec<ResultId>> {
        let mut groups: BTreeMap<_, Vec<ResultId>> = BTreeMap::new();
        for (job_index, job) in self.record.jobs.values().enumerate() {
            let group_job = self.former_jobs.binary_search(&job_index).is_err().then_some(job_index);
            for (index, task) in job.tasks.iter().enumerate() {
                if task.result.is_ok() && task.run != self.own_batch {
                    groups.entry((task.identity(), group_job)).or_default().push((job_index, index));
                }
            }
        }
        groups
    }

    /// Returns why a task runs whatever its input files are, if there is such a reason.
    pub(super) fn definition_change(&self, query: &Query<'_>) -> Option<RerunReason> {
        let same_key =
            self.record.jobs.get(&query.job.name).map_or(&[][..], |job| job.tasks_with_key(query.stored.key));
        let is_input = |part: &SignaturePart| {
            matches!(
                part,
                SignaturePart::File(_)
                    | SignaturePart::OldOutputs
                    | SignaturePart::InputOrder
                    | SignaturePart::PythonEnvironment
                    | SignaturePart::CondaEnvironment
            )
        };
        let compare = |task: &RecordedTask| {
            check_reusable(task)?;
            let RecordedSignature::Current(earlier) = &task.signature else { return Ok(()) };
            match compare_parts(&earlier.parts, &query.stored.parts, &|part, _| is_input(part)) {
                Err(RerunReason::ManyFiles) => Ok(()),
                result => result,
            }
        };
        match same_key.first() {
            Some(_) if same_key.iter().take(MAX_CANDIDATES).any(|task| compare(task).is_ok()) => None,
            Some(task) => compare(task).err(),
            None => {
                let was_renamed =
                    self.former_jobs.iter().any(|job| self.ids_with_key(*job, query.stored.key).next().is_some());
                (!was_renamed && !self.has_legacy_results).then_some(RerunReason::NoResult)
            }
        }
    }

    /// Fails with the first difference between a recorded task and the current one.
    fn compare(&self, task: &RecordedTask, query: &Query<'_>) -> Result<(), RerunReason> {
        let is_export = |part: &SignaturePart, value: Option<u64>| {
            let SignaturePart::File(path) = part else { return false };
            self.record.exports.get(path).is_some_and(|export| value.is_none_or(|value| value == export.to_part()))
        };
        if let RecordedSignature::Current(earlier) = &task.signature {
            compare_parts(&earlier.parts, &query.stored.parts, &is_export)?;
            let (earlier, current) = ((&task.run, earlier.shared_inputs), query.stored.shared_inputs);
            self.shared_inputs.compare(&self.record, earlier, current, query.job.is_synced)?;
        }
        let result = check_reusable(task)?;
        if let Some((host, workdir)) = &result.origin.left_files_on
            && (*workdir != query.stored.workdir || !self.host_names.contains(host))
        {
            return Err(RerunReason::LeftOnHost(host.clone()));
        }
        match (&task.signature, &result.named_files) {
            (RecordedSignature::Current(_), Some(earlier)) => compare_parts(earlier, &query.named_files, &is_export),
            (RecordedSignature::Current(_), None) => {
                compare_parts(&part_list(std::iter::empty()), &query.named_files, &is_export)
            }
            (RecordedSignature::Legacy { identity, .. }, _) => {
                let matches = |(other, not_before_ms)| other == *identity && not_before_ms <= result.origin.ran_at_ms;
                if self.legacy_identities(query).into_iter().any(matches) {
                    Ok(())
                } else {
                    Err(RerunReason::LegacyMismatch)
                }
            }
        }
    }

    fn legacy_identities(&self, Query { job, signature, .. }: &Query<'_>) -> Vec<(TaskIdentity, u64)> {
        if !self.has_legacy_results {
            return Vec::new();
        }
        let equivalents = match signature.shared_inputs {
            Some(current) if job.is_synced => self.shared_inputs.equivalents(&self.record, current),
            _ => &[],
        };
        let all_shared = [signature.shared_inputs].into_iter().chain(equivalents.iter().copied().map(Some));
        all_shared.flat_map(|shared| signature.legacy.identities(shared, &signature.named_files, &self.root)).collect()
    }
}

/// Returns why a job always runs, if it does.
fn rerun_reason(batch: &Batch, job: &Job, passing_services: &BTreeSet<JobId>) -> Option<RerunReason> {
    match job.reuse {
        ReusePolicy::Never => Some(RerunReason::NeverReused),
        ReusePolicy::Forced => Some(RerunReason::Forced),
        ReusePolicy::Allowed | ReusePolicy::Requested | ReusePolicy::Accepted => {
            let service = *batch.services_used_by(job).intersection(passing_services).next()?;
            Some(RerunReason::ServiceData(batch.jobs[service.0 as usize].name.clone()))
        }
    }
}

/// Returns `true` if `--reuse` would skip every task that has completed in a batch, unless the user changes something.
pub fn may_reuse_all(batch: &Batch, history: &BatchHistory) -> bool {
    let passing_services = batch.services_that_may_pass_data();
    let reasons: Vec<_> = batch.jobs.iter().map(|job| rerun_reason(batch, job, &passing_services)).collect();
    let results = BatchResults::new(BatchKey::default(), history, 0);
    let mut completed =
        history.tasks().filter(|task| task.state == TaskLifecycle::Completed && !history.is_service(task.task.job));
    completed.all(|task| {
        let index = task.task.job.0 as usize;
        let names_all_reads = batch.jobs[index].reuse == ReusePolicy::Requested;
        let has_known_reads =
            task.signature().is_some_and(|signature| signature.workdir == WorkdirKind::Scratch || names_all_reads);
        has_known_reads
            && matches!(reasons[index], None | Some(RerunReason::Forced))
            && results.result(&task, &[task]).is_ok()
    })
}

fn check_reusable(task: &RecordedTask) -> Result<&RecordedResult, RerunReason> {
    task.result.as_ref().map_err(|cause| match cause.clone() {
        NotReusable::Unsuccessful | NotReusable::FailedWithOutputs => RerunReason::Unsuccessful,
        NotReusable::ChangedWhileRunning(path) => RerunReason::ChangedWhileRunning(path),
        NotReusable::OutputNotInPlace(path) => RerunReason::OutputNotInPlace(path),
    })
}
