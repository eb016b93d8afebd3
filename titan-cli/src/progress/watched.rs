//! Progress of a batch that another titan runs, on this terminal.

use titan_config::text::printable;
use titan_engine::tally::{HostState, HostTally};
use titan_manager::Counts;
use titan_store::ending::Ending;
use titan_store::live::{Live, LiveWorker};

use super::bars::Bars;
use super::screen::{Stage, View};
use super::total_of;

pub(crate) struct Watched {
    name: String,
    /// None until there is something to show.
    stage: Option<Stage>,
}

impl Watched {
    pub(crate) fn new(name: &str) -> Self {
        Self { name: name.to_owned(), stage: None }
    }

    /// Shows what the other titan has written of its state.
    pub(crate) fn show(&mut self, live: &Live) {
        let stage =
            self.stage.get_or_insert_with(|| Stage::open(Box::new(Bars::new(&self.name, live.workers.len(), None))));
        stage.tick(|| view(live));
    }

    /// Takes the bars away, so that others can write to the terminal. They are drawn again soon.
    pub(crate) fn make_room(&self) {
        if let Some(stage) = &self.stage {
            let _ = stage.write(|| ());
        }
    }

    /// Ends the show after a signal. If that was Ctrl-C, the terminal has written ^C on its own.
    pub(crate) fn leave(&self, ending: Ending) {
        if let (Some(stage), Ending::Interrupt) = (&self.stage, ending) {
            stage.act(|screen| screen.interrupted());
        }
        self.end();
    }

    pub(crate) fn end(&self) {
        self.stage.iter().for_each(Stage::clear);
    }
}

fn view(live: &Live) -> View {
    let &Live { total, scheduled, running, completed, failed, cancelled, is_growing, .. } = live;
    let counts = Counts { total, scheduled, running, completed, failed, cancelled, is_growing };
    let mut whereabouts = format!("{}/{}", completed + failed + cancelled, total_of(&counts));
    if failed > 0 {
        whereabouts.push_str(&format!(", {failed} failed"));
    }
    live.waits.iter().for_each(|wait| whereabouts.push_str(&format!("; {}", printable(wait))));
    View { whereabouts, counts, hosts: live.workers.iter().map(host).collect() }
}

fn host(worker: &LiveWorker) -> HostTally {
    let (state, is_quarantined) = HostState::of_word(&worker.state);
    HostTally {
        name: worker.host.clone(),
        state,
        is_quarantined,
        is_drained: worker.state.starts_with("drain"),
        done: worker.completed,
        running: worker.running.len() as u64,
        trouble: worker.reason.clone().map(|reason| (reason, None)),
        ..HostTally::default()
    }
}

#[cfg(test)]
mod tests {
    use titan_manager::journal::Traffic;

    use super::*;

    #[test]
    fn hosts_have_the_words_that_the_other_titan_wrote() {
        for word in ["starting", "healthy", "quarantined", "drained", "unhealthy", "restarting", "away", "down"] {
            let worker = LiveWorker {
                host: "a".into(),
                state: word.into(),
                completed: 3,
                faults: 0,
                traffic: Traffic::default(),
                reason: None,
                running: Vec::new(),
            };
            assert_eq!(host(&worker).word(), word);
        }
    }
}
