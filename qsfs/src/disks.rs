//! Opens a volume with its kit from the directories of its backends and from mirrors, for `qsfs extract` and
//! `qsfs mount --from`.
//!
//! ```text
//! find the backends -> open a label, if there is one -> say which disks are missing -> index -> choose the state
//! ```

pub(crate) mod find;
mod former_keys;
pub(crate) mod label;
mod mirror;

use crate::exit::CommandError;
use crate::output::{TextTable, printable};
use crate::{daemon, progress, units};
use find::FoundBackend;
use mirror::{ChosenMirrorState, GivenMirror};
use qsfs_admin::history::{InvalidTime, StateName};
use qsfs_metad::label::ClusterLabel;
use qsfs_mirror::internal::{MirrorAddress, StateFile};
use qsfs_proto::ErrorKind;
use qsfs_proto::api::{Backend, RetainedState};
use qsfs_proto::clock::format_utc;
use qsfs_proto::units::counted;
use qsfs_recovery::internal::{
    CompleteState, DiskError, DiskVolume, LabelFacts, ListedState, MirrorSet, OutsideCopies,
    PieceIndex, VolumeDisks, VolumeMirror, WantedState, escaped,
};
use qsfs_volume::kit::RecoveryKit;
use qsfs_zstor::id::{DatafileId, Epoch, VolumeName};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::{Mutex, PoisonError};
use tokio::task::block_in_place;

pub(crate) use former_keys::FormerKeys;

/// The prefix of a state that is named after its newest journal.
const JOURNAL_PREFIX: &str = "journal-";
const BEFORE_TAKEOVER: &str = "before-takeover";

/// How a user names an earlier state on the disks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskState {
    /// A number or a time, as in a running cluster.
    Retained(StateName),
    /// Reaches the states of a history that the volume has left.
    Journal(DatafileId),
    /// The last state before the takeover, recovery or restore that has begun this epoch, with its tail. `None` stands
    /// for the newest one.
    BeforeTakeover(Option<Epoch>),
}

impl FromStr for DiskState {
    type Err = InvalidTime;

    fn from_str(text: &str) -> Result<Self, InvalidTime> {
        let lower = text.trim().to_lowercase();
        let number_after = |prefix: &str| lower.strip_prefix(prefix)?.parse().ok();
        if let Some(id) = number_after(JOURNAL_PREFIX) {
            return Ok(Self::Journal(DatafileId(id)));
        }
        match number_after(&format!("{BEFORE_TAKEOVER}-")) {
            None if lower != BEFORE_TAKEOVER => text.parse().map(Self::Retained),
            epoch => Ok(Self::BeforeTakeover(epoch.map(Epoch))),
        }
    }
}

/// A state that a mirror or the label lists.
pub(crate) struct KnownState {
    pub(crate) number: u64,
    pub(crate) time_ms: u64,
    /// Whether its mirror lacks some of its objects, if that is known.
    pub(crate) is_incomplete: Option<bool>,
}

/// Gives the error its exit code.
pub(crate) fn failure(error: DiskError) -> anyhow::Error {
    CommandError::new(error.kind(), error.to_string()).into()
}

/// A kit, and the backends and mirrors that a user has given.
pub(crate) struct GivenDisks {
    pub(crate) kit: RecoveryKit,
    pub(crate) backends: Vec<FoundBackend>,
    label: Option<ClusterLabel>,
    /// The backends that the label lists and that were not given.
    pub(crate) missing: Vec<Backend>,
    mirrors: Vec<GivenMirror>,
}

impl GivenDisks {
    pub(crate) fn find(
        kit: &Path,
        disks: &[PathBuf],
        credentials: Option<&Path>,
    ) -> anyhow::Result<Self> {
        let kit = RecoveryKit::load(kit)?;
        let mut mirrors = Vec::<GivenMirror>::new();
        let mut backends = Vec::new();
        for given in disks {
            let addresses =
                MirrorAddress::find(given, kit.volume_id).map_err(crate::mirror::failure)?;
            let found = match addresses.first() {
                None => find::in_all(std::slice::from_ref(given))?,
                Some(MirrorAddress::Directory(_)) => find::beside_mirror(given),
                Some(MirrorAddress::Bucket { .. }) => Vec::new(),
            };
            find::add_new(&mut backends, found);
            for address in addresses {
                for mirror in GivenMirror::find(address, credentials, kit.volume_id)? {
                    if mirrors.iter().all(|known| known.address != mirror.address) {
                        mirrors.push(mirror);
                    }
                }
            }
        }
        let label = label::newest(&backends, &kit);
        let listed = label.as_ref().map(ClusterLabel::backends).transpose()?;
        let mut missing = listed.unwrap_or_default();
        missing.retain(|listed| !backends.iter().any(|found| found.is(listed)));
        Ok(Self {
            kit,
            backends,
            label,
            missing,
            mirrors,
        })
    }

    /// Lets the retired keys of the kit open data, if the user trusts them or asks for an earlier state.
    pub(crate) fn choose_keys(&mut self, former: FormerKeys, state: Option<DiskState>) {
        if former.trust_former_keys || state.is_some() {
            self.kit.key = self.kit.key.for_earlier_states();
        }
    }

    /// Forgets the backends that were found beside the mirrors.
    pub(crate) fn leave_out_disks(&mut self) {
        (self.backends, self.label, self.missing) = (Vec::new(), None, Vec::new());
    }

    pub(crate) const fn mirror_count(&self) -> usize {
        self.mirrors.len()
    }

    pub(crate) const fn has_only_mirrors(&self) -> bool {
        self.backends.is_empty()
    }

    /// Whether the volume has or had this name. It may have been renamed since the kit was written.
    pub(crate) fn is_named(&self, name: &VolumeName) -> bool {
        let listed = |label: &ClusterLabel| label.state().kept_volume(self.kit.volume_id).ok()?;
        let listed = self.label.as_ref().and_then(listed);
        self.kit.volume == *name || listed.is_some_and(|volume| volume.name == *name)
    }

    /// Says which disks were given, which are missing, and where these were last.
    pub(crate) fn overview(&self) -> anyhow::Result<String> {
        let mut mirrors = String::new();
        for mirror in &self.mirrors {
            mirrors += &format!(
                "reading the mirror {}\n",
                printable(&mirror.address.to_string())
            );
        }
        if self.has_only_mirrors() {
            return Ok(mirrors);
        }
        let listed = self.label.as_ref().map(ClusterLabel::backends);
        let listed = listed.transpose()?.unwrap_or_default();
        let mut table = TextTable::new(&["BACKEND", "LOCATION", "MACHINE", "DISK"]);
        for found in &self.backends {
            let id = listed.iter().find(|listed| found.is(listed));
            let marker = found.marker.as_ref();
            let mut dir = escaped(&found.dir);
            if marker.is_some_and(|marker| marker.cluster != self.kit.cluster) {
                dir += " (of another cluster than the kit)";
            }
            table.row(vec![
                id.map_or("-".to_owned(), |listed| listed.id.to_string()),
                marker.map_or("-".to_owned(), |marker| marker.location.to_string()),
                marker.map_or("-".to_owned(), |marker| marker.node.to_string()),
                dir,
            ]);
        }
        for backend in &self.missing {
            let size = units::bytes(backend.capacity_bytes);
            table.row(vec![
                backend.id.to_string(),
                backend.location.to_string(),
                backend.node.to_string(),
                format!("MISSING: {size}, last at {}", backend.address.endpoint),
            ]);
        }
        let summary = match (&self.label, self.missing.len()) {
            (None, _) => {
                "no disk has a label that this kit opens, so it is unknown whether disks are missing".to_owned()
            }
            (Some(_), 0) => format!("all {} disks of the cluster are here", listed.len()),
            (Some(label), missing) => format!(
                "{missing} of the {} disks that the cluster had on {} {} missing; {}",
                listed.len(),
                format_utc(label.time_ms),
                if missing == 1 { "is" } else { "are" },
                self.prospect(label)?
            ),
        };
        let absent = self
            .backends
            .iter()
            .flat_map(|found| qsfs_agent::internal::missing_tails(&found.dir));
        let notes = absent.map(|dir| {
            format!(
                "changes that were not pushed yet may be in {}, which cannot be read; if that disk still exists, \
                 mount it there\n",
                escaped(&dir)
            )
        });
        Ok(format!(
            "{}{summary}\n{}{mirrors}",
            table.render(),
            notes.collect::<String>()
        ))
    }

    /// Says whether the given disks can be enough.
    fn prospect(&self, label: &ClusterLabel) -> anyhow::Result<String> {
        let volume = label.state().kept_volume(self.kit.volume_id)?;
        Ok(match volume.map(|volume| volume.policy) {
            Some(policy) if policy.geometry.data() > self.backends.len() => format!(
                "the policy {policy} needs at least {} disks",
                policy.geometry.data()
            ),
            _ => "the others may be enough".to_owned(),
        })
    }

    /// Indexes the pieces. `scratch` is an empty private directory, which must outlive the result.
    pub(crate) fn open(self, scratch: &Path) -> anyhow::Result<OpenDisks> {
        let set = mirror::open_all(&self.mirrors, &self.kit)?;
        let mirrors = set.members(scratch);
        if self.has_only_mirrors() {
            return Ok(OpenDisks {
                source: OpenSource::Mirrors(Mutex::default()),
                mirrors,
                set,
                given: self,
                scratch: scratch.to_owned(),
            });
        }
        // Each file of a tail stays open.
        daemon::raise_open_file_limit(0);
        let files: Vec<_> = self.backends.iter().map(FoundBackend::files).collect();
        let bar = progress::items("finding pieces", 0);
        let expect = |files| bar.inc_length(files);
        let disks = block_in_place(|| {
            VolumeDisks::open(&files, &self.kit, scratch, &expect, &|| bar.inc(1))
        });
        bar.finish_and_clear();
        let mut disks = disks.map_err(failure)?;
        disks.mirrors = set.clone();
        let facts = self.label.as_ref();
        let facts =
            facts.map(|label| label::facts(label, self.kit.volume_id, !self.missing.is_empty()));
        Ok(OpenDisks {
            mirrors,
            set,
            source: OpenSource::Disks(Box::new(disks), facts.transpose()?.unwrap_or_default()),
            given: self,
            scratch: scratch.to_owned(),
        })
    }
}

/// Where the states of a volume come from.
enum OpenSource {
    Disks(Box<VolumeDisks>, LabelFacts),
    /// Only mirrors, with the state that was opened last.
    Mirrors(Mutex<Option<ChosenMirrorState>>),
}

/// The given disks with the index of their pieces, and the given mirrors.
pub(crate) struct OpenDisks {
    pub(crate) given: GivenDisks,
    source: OpenSource,
    mirrors: Vec<VolumeMirror>,
    set: MirrorSet,
    scratch: PathBuf,
}

impl OpenDisks {
    /// Returns all sources, for a repair of the cluster.
    pub(crate) fn copies(&self) -> OutsideCopies<'_> {
        OutsideCopies {
            kit: &self.given.kit,
            disks: match &self.source {
                OpenSource::Disks(disks, _) => Some(&disks.index),
                OpenSource::Mirrors(_) => None,
            },
            mirrors: &self.set,
            scratch: &self.scratch,
            rests: None,
            precedes_loss: false,
        }
    }

    /// Returns the index of the pieces, if disks were given.
    pub(crate) fn index(&self) -> Option<&PieceIndex> {
        match &self.source {
            OpenSource::Disks(disks, _) => Some(&disks.index),
            OpenSource::Mirrors(_) => None,
        }
    }

    /// Returns the states that are known, the oldest first.
    pub(crate) async fn listed_states(&self) -> anyhow::Result<Vec<KnownState>> {
        if let Some(mirror) = self.mirrors.first() {
            return mirror::known_states(mirror).await;
        }
        let known = |state: &RetainedState| KnownState {
            number: state.number,
            time_ms: state.time_ms,
            is_incomplete: None,
        };
        Ok(self.retained_states().await?.iter().map(known).collect())
    }

    /// Lists the datafiles of the newest state of any mirror, or of an earlier one.
    pub(crate) async fn list_mirror_state(
        &self,
        state: Option<DiskState>,
    ) -> anyhow::Result<(ListedState, StateFile)> {
        mirror::list_state(&self.mirrors, state).await
    }

    /// Returns the name of the mirror's state that a note of [`Self::mirror_state`] means, if it is still there.
    pub(crate) async fn find_noted(&self, note: &str) -> Option<DiskState> {
        if !self.given.has_only_mirrors() {
            return None;
        }
        for (at, mirror) in self.mirrors.iter().enumerate() {
            let states = mirror.states().await.unwrap_or_default();
            if let Some(file) = states.iter().find(|file| file.to_string() == note) {
                // Only the numbers of the first mirror name states.
                return Some(DiskState::Retained(match at {
                    0 => StateName::Number(file.number),
                    _ => StateName::Time(file.time_ms),
                }));
            }
        }
        None
    }

    /// Returns the state of a mirror that was opened last.
    pub(crate) fn mirror_state(&self) -> Option<ChosenMirrorState> {
        match &self.source {
            OpenSource::Disks(..) => None,
            OpenSource::Mirrors(opened) => *opened.lock().unwrap_or_else(PoisonError::into_inner),
        }
    }

    /// Lets an extraction of the state of a mirror that was opened last take missing files from an earlier state.
    pub(crate) fn allow_earlier_files(&self, volume: &mut DiskVolume) {
        if let Some(chosen) = self.mirror_state() {
            self.mirrors[chosen.mirror].allow_earlier_files(volume, chosen.file);
        }
    }

    /// Returns the retained states that the label and the stored backup list, the oldest first.
    async fn retained_states(&self) -> anyhow::Result<Vec<RetainedState>> {
        let (Some(label), OpenSource::Disks(disks, _)) = (&self.given.label, &self.source) else {
            return Ok(Vec::new());
        };
        let clients = disks.index.clients();
        label::retained_states(label, self.given.kit.volume_id, &clients, &self.scratch).await
    }

    /// Whether a takeover has set this state aside.
    fn is_set_aside(&self, state: &RetainedState) -> anyhow::Result<bool> {
        let Some(label) = &self.given.label else {
            return Ok(false);
        };
        Ok(label
            .state()
            .is_set_aside(self.given.kit.volume_id, state.number)?)
    }

    /// Returns the epoch that the newest takeover has begun, and names the states before the earlier ones.
    fn newest_takeover(&self) -> anyhow::Result<Epoch> {
        let state = self.given.label.as_ref().map(ClusterLabel::state);
        let newest = state.as_ref().map(|state| state.restarted_at_s());
        let (Some(state), Some(newest @ 1..)) = (&state, newest.transpose()?) else {
            let text =
                "these disks know of no takeover; leave out the state to get their newest files";
            return Err(CommandError::new(ErrorKind::NotFound, text).into());
        };
        for fork in state.forks()? {
            if fork.volume == self.given.kit.volume_id && fork.epoch.0 < newest {
                crate::output::notice(&format!(
                    "the state before the earlier takeover of {} is {BEFORE_TAKEOVER}-{}",
                    format_utc(fork.epoch.0.saturating_mul(1_000)),
                    fork.epoch
                ));
            }
        }
        Ok(Epoch(newest))
    }

    async fn resolve(&self, state: DiskState) -> anyhow::Result<WantedState> {
        let name = match state {
            DiskState::Journal(id) => return Ok(WantedState::Journal(id, Epoch(u64::MAX))),
            DiskState::BeforeTakeover(Some(epoch)) => return Ok(WantedState::last_before(epoch)),
            DiskState::BeforeTakeover(None) => {
                return self.newest_takeover().map(WantedState::last_before);
            }
            DiskState::Retained(name) => name,
        };
        if let (StateName::Number(_), Some(mirror)) = (name, self.mirrors.first()) {
            return mirror::resolve(mirror, state).await;
        }
        let states = self.retained_states().await?;
        let label_ms = self.given.label.as_ref().map_or(0, |label| label.time_ms);
        let listed = states.iter().rfind(|state| match name {
            StateName::Number(number) => state.number == number,
            // The cluster's times come first, because a writer can lie. But the label knows no later state.
            StateName::Time(time_ms) => {
                time_ms / 1_000 < label_ms / 1_000 && state.time_ms / 1_000 <= time_ms / 1_000
            }
        });
        match (listed, name) {
            (Some(state), _) if self.is_set_aside(state)? => {
                Ok(WantedState::SetAside(state.head.datafile, state.epoch))
            }
            (Some(state), _) => Ok(WantedState::Journal(state.head.datafile, state.epoch)),
            (None, StateName::Time(time_ms)) => Ok(WantedState::Time(time_ms)),
            (None, StateName::Number(number)) => {
                let text = format!(
                    "these disks do not say which state has the number {number}; give a time instead, such as \
                     2026-12-20T14:00, to get the last state before it"
                );
                Err(CommandError::new(ErrorKind::NotFound, text).into())
            }
        }
    }

    /// Opens the newest state, or an earlier one. A state that was opened before must have been dropped.
    pub(crate) async fn open_state(
        &self,
        state: Option<DiskState>,
        hide_snapshots: bool,
    ) -> anyhow::Result<DiskVolume> {
        let spinner = progress::spinner("reading the names of the files");
        let opened = async {
            match &self.source {
                OpenSource::Disks(disks, facts) => {
                    let wanted = match state {
                        Some(state) => self.resolve(state).await?,
                        None => WantedState::Newest,
                    };
                    Box::pin(disks.open_state(wanted, facts, hide_snapshots))
                        .await
                        .map_err(failure)
                }
                OpenSource::Mirrors(opened) => {
                    let (volume, chosen) =
                        mirror::open_state(&self.mirrors, state, hide_snapshots).await?;
                    *opened.lock().unwrap_or_else(PoisonError::into_inner) = Some(chosen);
                    Ok(volume)
                }
            }
        }
        .await;
        spinner.finish_and_clear();
        opened
    }

    /// Says which state was found, and what the user must know about it.
    pub(crate) fn describe(&self, volume: &DiskVolume) -> String {
        let mut text = format!(
            "volume {} as it was on {}",
            self.given.kit.volume,
            format_utc(volume.changed_ms)
        );
        if let Some(state) = self.mirror_state() {
            text += &format!(
                ", from state {} of {}",
                state.file.number,
                format_utc(state.file.time_ms)
            );
            if self.mirrors.len() > 1 {
                let address = self.given.mirrors[state.mirror].address.to_string();
                text += &format!(" in {}", printable(&address));
            }
        }
        if volume.tail_operations > 0 {
            let changes = counted(volume.tail_operations, "unpushed change");
            text += &format!(", with {changes}");
        }
        text.push('\n');
        for remark in &volume.remarks {
            let kind = if remark.is_loss() { "WARNING" } else { "note" };
            text += &format!("{kind}: {}\n", printable(&remark.to_string()));
        }
        text
    }
}

/// Returns the name by which `--state` and a mount reach a complete state.
pub(crate) fn state_name(state: &CompleteState) -> String {
    match state.mirror_state {
        Some(number) => number.to_string(),
        None => format!("{JOURNAL_PREFIX}{}", state.journal),
    }
}

/// Names the newest complete state and says how to get it, or says why the search for it has failed.
pub(crate) fn describe_complete(
    volume: &VolumeName,
    found: Option<&Result<CompleteState, String>>,
) -> String {
    match found {
        None => String::new(),
        Some(Ok(state)) => format!(
            "note: the last complete state {place} is that of {time}. To get exactly that state, extract with \
             `--state {name}`, or mount `{volume}@{name}`\n",
            place = state
                .mirror_state
                .map_or("on these disks", |_| "in that mirror"),
            time = format_utc(state.changed_ms),
            name = state_name(state)
        ),
        Some(Err(reason)) => format!(
            "WARNING: an earlier state may have the missing files, but the search for it has failed: {}\n",
            printable(reason)
        ),
    }
}

/// Describes what could not be read of each disk, one line for each.
pub(crate) fn describe_damage(index: &PieceIndex) -> String {
    let mut text = String::new();
    for disk in index.damage() {
        let mut faults = Vec::new();
        if disk.damaged_pieces > 0 {
            faults.push(counted(disk.damaged_pieces, "damaged piece"));
        }
        if disk.unreadable_files > 0 {
            faults.push(counted(disk.unreadable_files as u64, "damaged file"));
        }
        faults.extend(disk.is_silent.then(|| "stopped answering".to_owned()));
        let dir = escaped(&disk.dir);
        text += &format!("note: {dir} has {}\n", faults.join(", and has "));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_is_a_number_a_time_or_a_journal() {
        let parse = |text: &str| text.parse::<DiskState>().ok();
        let retained = |name| Some(DiskState::Retained(name));
        assert_eq!(
            parse(" Journal-12"),
            Some(DiskState::Journal(DatafileId(12)))
        );
        assert_eq!(parse("12"), retained(StateName::Number(12)));
        let before = |epoch| Some(DiskState::BeforeTakeover(epoch));
        assert_eq!(parse("Before-Takeover"), before(None));
        assert_eq!(parse("before-takeover-12"), before(Some(Epoch(12))));
        assert_eq!(parse("1970-01-01T00:01"), retained(StateName::Time(60_000)));
        assert_eq!(parse("journal-"), None);
    }
}
