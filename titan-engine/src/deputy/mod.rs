//! Deputies: titan processes on hosts that go on with a batch when the machine that began it leaves. Each host of the batch has one. One or
//! three of them, the *members*, keep the batch's record; the one that leads runs the batch.
//!
//! # Layout
//! - this file: which of the processes this one is.
//! - [`appoint`]: hands a batch over to deputies. [`home`]: brings home what they have done; [`glance`]: only shows it.
//!   These run where the batch began.
//! - [`stay`]: the deputy itself; [`place`]: its folder; [`calls`]: what others ask of it; [`door`]: lets other hosts in.
//! - [`change`]: lets services run otherwise.
//! - [`minutes`]: the record that the members keep together; [`record`]: what is in it; [`peers`]: their connections.
//! - [`oversee`]: starts the titan that runs the batch; [`acting`]: that titan; [`clerk`]: has its record settled; [`mandate`]: time until
//!   which it may speak to agents.
//! - [`rouse`]: starts the deputies of hosts that were off.
//! - [`identity`]: certificates; [`words`]: messages; [`given`]: files that the batch needs.

mod acting;
pub mod appoint;
mod calls;
pub mod change;
mod clerk;
pub mod door;
mod given;
pub mod glance;
pub mod home;
mod identity;
pub mod mandate;
mod minutes;
mod oversee;
mod peers;
mod place;
mod record;
mod rouse;
mod stay;
pub mod words;

use std::process::ExitCode;

use titan_agent::serve::meeting::Meeting;

use place::Place;

/// Beginning of the names under which deputies are met.
const NAME: &str = "deputy";
/// Beginning of a name that stands for the deputy of a batch, whose id follows.
const OF_BATCH: &str = "deputyof";
/// Words of a deputy's command line after its name.
const STAYS: &str = "stays";
const SERVES: &str = "serves";
const ACTS: &str = "acts";

/// True if these words, which follow `agent` on a command line, ask for a deputy.
pub fn is_asked_for(words: &[String]) -> bool {
    words.first().is_some_and(|word| word.starts_with(NAME))
}

/// Runs a deputy, or a process that belongs to one.
pub fn main(words: &[String]) -> ExitCode {
    let named = words.first().map_or("", String::as_str);
    let found = named.strip_prefix(OF_BATCH).map(Place::name_of_batch).transpose();
    let name = match found {
        Ok(found) => found.unwrap_or_else(|| named.to_owned()),
        Err(problem) => {
            eprintln!("titan: {problem}");
            return ExitCode::FAILURE;
        }
    };
    let name = &name[..];
    let _ = rustix::process::setsid();
    let Some(meeting) = Meeting::named(name) else {
        eprintln!("titan: cannot create a private directory in /tmp, /var/tmp or /dev/shm");
        return ExitCode::FAILURE;
    };
    let done = match words.get(1).map(String::as_str) {
        Some(ACTS) => acting::run(name),
        Some(STAYS) => stay::watch(name, &meeting),
        Some(SERVES) => stay::run(name, &meeting),
        _ => stay::lead_to(name, &meeting),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("titan: {error}");
            ExitCode::FAILURE
        }
    }
}
