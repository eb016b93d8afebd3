//! Creates a new batch.

use std::hash::{BuildHasher, RandomState};
use std::path::Path;
use std::sync::Arc;

use titan_engine::run::Options;
use titan_manager::journal::Past;
use titan_spec::batch::Batch;
use titan_store::specification::{Heading, Specification};
use titan_store::{Store, now_ms};

use crate::error::LifecycleError;
use crate::frontend::Frontend;
use crate::handle::BatchHandle;
use crate::logs::LogMode;
use crate::run::{OpenBatch, RunMode};
use crate::{earlier, inputs};

#[derive(Default)]
pub struct StartOptions<'a> {
    pub batch_dir: Option<&'a Path>,
    /// The command or program that lists of batches show.
    pub shown: String,
    /// Whether to mention the results of an earlier batch that `--reuse` would keep.
    pub suggests_reuse: bool,
    /// Whether `--results` and `--joblog` continue those of another batch.
    pub appends_to_logs: bool,
    pub engine: Options,
}

/// A batch that has a directory, to which the caller may still add its input.
pub struct NewBatch(pub OpenBatch);

impl NewBatch {
    pub fn create(
        batch: Batch,
        options: StartOptions<'_>,
        frontend: Arc<dyn Frontend>,
    ) -> Result<Self, LifecycleError> {
        let store = Store::find(options.batch_dir)?;
        earlier::warn(&batch, &store, None, &*frontend);
        let reuse = earlier::reuse(&batch, &store, &*frontend);
        if options.suggests_reuse {
            earlier::suggest_reuse(&batch, &store, &*frontend);
        }
        let heading = Heading {
            name: batch.name.clone(),
            shown: options.shown,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            began_ms: now_ms(),
        };
        let secret = RandomState::new().hash_one(heading.began_ms);
        let specification = Specification { heading, secret, batch };
        let limits = specification.batch.cluster.state;
        // Parts of kernel runs are useless without the program that has requested them.
        let (mode, directory) = match options.engine.asking {
            Some(_) => (RunMode::Ephemeral, store.create_ephemeral(secret, limits)?),
            None => (RunMode::New, store.create(&specification, limits)?),
        };
        Ok(Self(OpenBatch {
            handle: BatchHandle::new(directory.stored(), frontend),
            batch: specification.batch,
            directory,
            past: Past::default(),
            mode,
            log_mode: if options.appends_to_logs { LogMode::Append } else { LogMode::Replace },
            options: Options { reuse, ..options.engine },
        }))
    }

    /// Takes the snapshot of the inputs. Once this returns, edits of the project no longer affect the batch.
    pub fn open(self) -> Result<OpenBatch, LifecycleError> {
        inputs::take_first(&self.0.batch, &self.0.directory, &*self.0.handle.frontend)?;
        Ok(self.0)
    }
}
