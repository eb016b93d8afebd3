//! Makes all hosts of a batch use one locale, so that their tasks sort, count and format text alike.
//!
//! That locale is the user's, unless no host has it. The hosts' substitute then takes its place. A host with any other
//! locale is not used. The choice is journaled, and later managers request it from the hosts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use titan_launch::{LaunchError, LaunchErrorKind, TaskLocale};
use titan_manager::HostId;
use titan_manager::journal::JournalEntry;
use titan_spec::batch::Job;
use titan_store::journal::BatchJournal;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long a host that lacks the user's locale waits for one that has it.
const MAX_WAIT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub(crate) struct LocaleAgreement {
    state: watch::Sender<AgreementState>,
    /// The variables that every job sets itself, so that the hosts' values do not matter.
    overridden_names: Arc<BTreeSet<String>>,
}

struct AgreementState {
    chosen: Option<TaskLocale>,
    /// The hosts that are starting their first agent.
    awaited_hosts: BTreeSet<HostId>,
}

impl LocaleAgreement {
    pub(crate) fn new(chosen: Option<TaskLocale>, awaited_hosts: BTreeSet<HostId>, jobs: &[Job]) -> Self {
        let names_of = |job: &Job| -> BTreeSet<String> {
            job.env.iter().map(|variable| String::from_utf8_lossy(&variable.name).into_owned()).collect()
        };
        let common_names = jobs.iter().filter(|job| job.is_command()).map(names_of).reduce(|a, b| &a & &b);
        let state = watch::Sender::new(AgreementState { chosen, awaited_hosts });
        Self { state, overridden_names: Arc::new(common_names.unwrap_or_default()) }
    }

    /// Notes that a host has reported its locale, or has failed to start.
    pub(super) fn stop_awaiting(&self, host: HostId) {
        self.state.send_if_modified(|state| state.awaited_hosts.remove(&host));
    }

    /// Fails if a host cannot run tasks in the batch's locale. `provided` is what its agent has made of `requested`, and
    /// `host_env` has the variables that the cluster file sets for it.
    pub(super) async fn admit(
        &self,
        host: HostId,
        requested: &TaskLocale,
        provided: TaskLocale,
        host_env: &BTreeMap<String, String>,
        journal: &BatchJournal,
    ) -> Result<(), LaunchError> {
        let is_overridden = |name: &str| self.overridden_names.contains(name) || host_env.contains_key(name);
        let difference_from = |other: &TaskLocale| provided.find_difference(other, &is_overridden);
        let choose = |locale: &TaskLocale| {
            self.state.send_if_modified(|state| {
                let is_first = state.chosen.is_none();
                if is_first {
                    journal.append([JournalEntry::LocaleChosen { variables: locale.variables().clone() }], None);
                    state.chosen = Some(locale.clone());
                }
                is_first
            });
        };
        if difference_from(requested).is_none() {
            choose(requested);
        }
        self.stop_awaiting(host);
        let is_decidable = |state: &AgreementState| state.chosen.is_some() || state.awaited_hosts.is_empty();
        // After the timeout, the hosts that have answered decide.
        let _ = timeout(MAX_WAIT, self.state.subscribe().wait_for(is_decidable)).await;
        choose(&provided);
        let Some((own, common)) = self.state.borrow().chosen.as_ref().and_then(difference_from) else { return Ok(()) };
        Err(LaunchError {
            reason: format!("its tasks would use the locale {own}, but the batch uses {common}"),
            hint: Some(format!(
                "install {common} there, or start the batch with --env LC_ALL=C.UTF-8; if it is installed, resume the batch"
            )),
            kind: LaunchErrorKind::Permanent,
        })
    }
}
