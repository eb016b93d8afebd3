//! A spawned process with everything that lasts as long as it does, which may be longer than one attempt.

use std::path::PathBuf;

use titan_platform::spawn::SpawnedProcess;

use super::claims::ResourceClaim;
use super::memory::MemoryWatch;
use super::resources::ResourceGrant;
use super::tree::TaskProcessTree;

pub(super) struct TaskProcess {
    /// Its pipes are stdout and stderr, and each becomes `None` at EOF.
    pub(super) root: SpawnedProcess,
    pub(super) tree: TaskProcessTree,
    pub(super) memory: MemoryWatch,
    /// `None` if the process inherits the agent's working directory.
    pub(super) working_dir: Option<PathBuf>,
    pub(super) resources: ResourceGrant,
    /// Declared last, so that the resources are free by the time that they no longer count as claimed.
    pub(super) claim: ResourceClaim,
}
