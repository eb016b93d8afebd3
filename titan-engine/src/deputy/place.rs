//! A deputy's folder on its host, and what it says of the deputy's place among the others.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};
use titan_agent::serve::meeting::Meeting;
use titan_proto::codec;

use super::words::Origin;
use crate::state::disk::sync;
use crate::state::make_file;
use titan_config::paths::named;

/// Beginning of what a host says that has nothing of a batch. Matched across versions: do not reword.
pub(super) const NO_BATCH: &str = "this host has no batch";
/// Files and folders in a deputy's folder.
const APPOINTMENT: &str = "appointment";
const BEGUN: &str = "begun";
const GIVEN: &str = "given";
const RECORD: &str = "record";
const ACTING: &str = "acting";

/// The deputies of a batch, and the place of one among them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Appointment {
    /// Id of the batch.
    pub(crate) batch: String,
    /// Number of this deputy, from 1.
    pub(crate) seat: u16,
    /// All deputies, in the order of their numbers.
    pub(crate) seats: Vec<Seat>,
    /// Numbers of those that keep the record.
    pub(crate) members: Vec<u16>,
    /// Certificate of the batch's authority, and this deputy's key.
    pub(crate) authority: Vec<u8>,
    pub(crate) key: Vec<u8>,
}

/// A deputy as the others know it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Seat {
    /// Name of its host in the batch.
    pub(crate) host: String,
    pub(crate) addresses: Vec<SocketAddr>,
    pub(crate) certificate: Vec<u8>,
}

impl Appointment {
    pub(crate) fn seat(&self, number: u16) -> Option<&Seat> {
        self.seats.get(usize::from(number).checked_sub(1)?)
    }

    /// Returns the number of the deputy with this certificate.
    pub(crate) fn number_of(&self, certificate: &[u8]) -> Option<u16> {
        let place = self.seats.iter().position(|seat| seat.certificate == certificate)?;
        u16::try_from(place + 1).ok()
    }

    pub(crate) fn is_member(&self, number: u16) -> bool {
        self.members.contains(&number)
    }
}

/// A deputy's folder.
#[derive(Debug, Clone)]
pub(crate) struct Place {
    pub(crate) folder: PathBuf,
}

impl Place {
    /// Returns the folder of that name. It is among the user's own state, so that it outlives a reboot.
    pub(crate) fn named(name: &str) -> Self {
        Self { folder: Self::parent().join(name) }
    }

    /// Removes folders in which nothing has happened for that time: their hosts were off when the batch went home.
    pub(crate) fn sweep(span: Duration) {
        #[expect(clippy::disallowed_methods, reason = "a file's age has no other clock")]
        let now = SystemTime::now();
        for entry in fs::read_dir(Self::parent()).into_iter().flatten().flatten() {
            let files = [RECORD, APPOINTMENT]
                .map(|name| fs::metadata(entry.path().join(name)).and_then(|data| data.modified()).ok());
            let last = files.into_iter().flatten().max();
            if last.is_some_and(|last| now.duration_since(last).is_ok_and(|age| age > span)) {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
    }

    /// Finds the deputy of the batch whose id begins like that. An error is a sentence.
    pub(crate) fn name_of_batch(id: &str) -> Result<String, String> {
        let entries = fs::read_dir(Self::parent()).into_iter().flatten().flatten();
        let of_batch = |entry: fs::DirEntry| {
            let appointment = Self { folder: entry.path() }.appointment().ok()??;
            Some((appointment.batch, entry.file_name().into_string().ok()?))
        };
        let all: Vec<(String, String)> = entries.filter_map(of_batch).collect();
        let ids = |chosen: &[&(String, String)]| -> Vec<String> {
            chosen.iter().map(|(batch, _)| batch.clone()).collect::<BTreeSet<_>>().into_iter().collect()
        };
        let meant: Vec<&(String, String)> = all.iter().filter(|(batch, _)| batch.starts_with(id)).collect();
        let list = ids(&all.iter().collect::<Vec<_>>()).join(", ");
        let Some((_, first)) = meant.first() else {
            if all.is_empty() {
                remove_empty(&Self::parent());
            }
            let others = if list.is_empty() { String::new() } else { format!("; available batches: {list}") };
            return Err(format!("{NO_BATCH} {id}{others}"));
        };
        if ids(&meant).len() > 1 {
            return Err(format!("ambiguous batch ID; available batches: {list}"));
        }
        // Hosts that share a home have a folder each there. One of them is this host's.
        let is_here = |name: &str| Meeting::named(name).is_some_and(|meeting| meeting.connect().is_ok());
        let here = meant.iter().find(|(_, name)| meant.len() > 1 && is_here(name));
        Ok(here.map_or_else(|| first.clone(), |(_, name)| name.clone()))
    }

    /// Returns the folder for the folders of all deputies of this user.
    fn parent() -> PathBuf {
        let user = rustix::process::geteuid().as_raw();
        let state = dirs::state_dir().map(|state| state.join("titan/deputies"));
        let usable = state.filter(|folder| make(folder).is_ok());
        usable.unwrap_or_else(|| PathBuf::from(format!("/var/tmp/titan-deputies-{user}")))
    }

    /// Returns the folder for the files that the batch needs.
    pub(crate) fn given(&self) -> PathBuf {
        self.folder.join(GIVEN)
    }

    pub(crate) fn record(&self) -> PathBuf {
        self.folder.join(RECORD)
    }

    /// Returns the folder of the titan that runs the batch.
    pub(crate) fn acting(&self) -> PathBuf {
        self.folder.join(ACTING)
    }

    /// Returns the batch's specification and journal, as they were handed over.
    pub(crate) fn origin(&self) -> io::Result<Origin> {
        let read = |name: &str| fs::read(self.given().join(name));
        let batch = self.appointment()?.map(|appointment| appointment.batch).unwrap_or_default();
        Ok(Origin { batch, specification: read("specification")?, journal: read("journal")? })
    }

    pub(crate) fn appointment(&self) -> io::Result<Option<Appointment>> {
        match fs::read(self.folder.join(APPOINTMENT)) {
            Ok(bytes) => codec::decode_long(&bytes).map(Some).map_err(io::Error::other),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Keeps an appointment on the disk.
    pub(crate) fn appoint(&self, appointment: &Appointment) -> io::Result<()> {
        use std::io::Write;
        make(&self.folder)?;
        let (path, temporary) = (self.folder.join(APPOINTMENT), self.folder.join(format!("{APPOINTMENT}.new")));
        let mut file = make_file(&temporary)?;
        file.write_all(&codec::encode_long(appointment).map_err(io::Error::other)?)?;
        file.sync_all()?;
        fs::rename(&temporary, &path)?;
        sync(&self.folder)
    }

    /// True if the deputy has begun to keep the record.
    pub(crate) fn has_begun(&self) -> bool {
        self.folder.join(BEGUN).exists()
    }

    pub(crate) fn begin(&self) -> io::Result<()> {
        make_file(&self.folder.join(BEGUN))?.sync_all()?;
        sync(&self.folder)
    }

    /// Removes the folder of a deputy that nobody has given a batch.
    pub(crate) fn remove_unless_begun(&self) {
        if !self.has_begun() {
            self.remove();
        }
    }

    /// Removes the folder, and those above it that are empty.
    pub(crate) fn remove(&self) {
        let _ = fs::remove_dir_all(&self.folder);
        self.folder.parent().into_iter().for_each(remove_empty);
    }
}

/// Removes a folder and those above it, as far as they are empty: they may have been made for a deputy.
fn remove_empty(folder: &Path) {
    let home = dirs::home_dir().unwrap_or_default();
    let mut folders = folder.ancestors().take_while(|above| *above != home);
    while folders.next().is_some_and(|folder| fs::remove_dir(folder).is_ok()) {}
}

/// Makes folders that nobody else can enter.
fn make(folder: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(|error| named(folder, &error))
}
