//! The ways in which a project is run again.

use titan_random::SeededRng;

use super::pipeline::{JobName, Placement, random_index};
use super::project::Project;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Manager {
    #[default]
    Attached,
    /// The run is interrupted after its first task has started, and then resumed.
    Resumed,
    Detached,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Rerun {
    pub(super) manager: Manager,
    pub(super) forced_job: Option<JobName>,
    pub(super) last_job: Option<JobName>,
}

impl Rerun {
    pub(super) fn generate(rng: &mut SeededRng, project: &Project, placement: Placement) -> Self {
        let remote_manager = if placement == Placement::Hosts { Manager::Detached } else { Manager::Attached };
        let manager = rng.pick(&[Manager::Attached, Manager::Attached, Manager::Resumed, remote_manager]);
        let mut pick_job = || rng.percent_chance(20).then(|| project.jobs[random_index(rng, &project.jobs)].name);
        let mut rerun = Self { manager, last_job: pick_job(), forced_job: None };
        rerun.forced_job = pick_job().filter(|job| rerun.includes(project, job));
        rerun
    }

    pub(super) fn includes(&self, project: &Project, job: JobName) -> bool {
        self.last_job.is_none_or(|last_job| job == last_job || project.waits_for(last_job, job))
    }

    pub(super) fn options(&self) -> String {
        let selection = self.last_job.map(|job| format!(" --until {job}")).unwrap_or_default();
        let reuse = self.forced_job.map_or("--reuse".to_owned(), |job| format!("--force {job}"));
        let detach = if self.manager == Manager::Detached { " --detach" } else { "" };
        format!("{reuse}{selection}{detach}")
    }
}
