//! The label of the cluster: all that a recovery needs besides the pieces. Every hosted backend has a copy.
//!
//! The label holds the key of the certificate authority, the replicated state without its encoding records, and the
//! records of the [stored backups](crate::stored_backup). It is encrypted with the *label key*, which is derived from
//! the key of the certificate authority. For each recovery kit that may open the label, a copy of the label key is
//! appended, encrypted with the secret of that kit.

use crate::backup::key_path;
use crate::state::State;
use crate::state::kv::{Kv, KvError, MemoryKv, RowKey, prefix_end};
use crate::state::records::{is_index_row, rows_with_index};
use crate::state::row::{PAGE_ROWS, RecoverySource, Table};
use crate::state_machine::{StateMachineError, snapshot};
use futures::future::join_all;
use qsfs_disk::atomic_file::{self, FileMode};
use qsfs_disk::media::DiskMedia;
use qsfs_proto::api::{Backend, Head, Intent, Role, Secret, TailSegment, Volume};
use qsfs_proto::ca::CertificateAuthority;
use qsfs_proto::internal::IN_MEMORY_LIFE;
use qsfs_shards::{ShardClients, ShardsError};
use qsfs_zdb::server::FORMER_LABEL_PREFIX;
use qsfs_zstor::codec::MessagePlace;
use qsfs_zstor::id::{BackendId, Epoch, VolumeId};
use qsfs_zstor::key::VolumeKey;
use qsfs_zstor::random::os_rng;
use qsfs_zstor::record::EncodingRecord;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;

/// The first bytes of an encrypted label. The digit is the version of the format.
const MAGIC: &[u8] = b"QSFSLAB1";
const KEY_CONTEXT: &str = "QSFS 2026-12-25 v1 key of the cluster label";
const PLACE: MessagePlace = MessagePlace {
    volume: VolumeId::from_bytes([0; 16]),
    epoch: Epoch(0),
    series: 0,
    number: 0,
};

/// Why a label or a stored backup cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum LabelError {
    /// A row of the replicated state cannot be read.
    #[error(transparent)]
    State(#[from] KvError),
    /// A local file cannot be used.
    #[error(transparent)]
    File(#[from] StateMachineError),
    /// The backends failed.
    #[error(transparent)]
    Shards(#[from] ShardsError),
    /// Any other failure, which the text describes.
    #[error("{0}")]
    Other(String),
}

pub(crate) fn other(error: impl ToString) -> LabelError {
    LabelError::Other(error.to_string())
}

/// The label of one agent, or `None` if it has none that opens.
type LabelAnswer = Result<Option<ClusterLabel>, LabelError>;

/// A backup of the metadata that is stored on the backends.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StoredBackup {
    /// When the backup was made, in ms since the epoch.
    pub time_ms: u64,
    /// The encoding records of the parts into which the backup file was cut, in order.
    pub parts: Vec<EncodingRecord>,
}

/// The contents of a label, from which `qsfs recover` rebuilds a cluster.
#[derive(Clone, Serialize, Deserialize)]
pub struct ClusterLabel {
    /// When the label was written, in ms since the epoch. Each label has a later time than the previous label.
    pub time_ms: u64,
    authority_key: Secret,
    rows: Vec<(Vec<u8>, Vec<u8>)>,
    /// The backups that are stored on the backends, the oldest first.
    pub backups: Vec<StoredBackup>,
    /// Parts of old and of unfinished backups, whose pieces are to be deleted.
    pub(crate) garbage: Vec<EncodingRecord>,
    /// This is a replaced label that an agent has kept. Whoever opens it distrusts the newer labels.
    #[serde(skip)]
    is_former: bool,
    /// The hash that the key and the rows had when they were taken from the replicated state.
    #[serde(skip)]
    source_hash: [u8; 32],
}

/// Derives an encryption key from the secret of a recovery kit, or from the PEM text of the certificate authority's
/// key. White space is ignored, so that other line breaks give the same key.
pub fn key_of(secret: &str) -> VolumeKey {
    VolumeKey::from_bytes(blake3::derive_key(
        KEY_CONTEXT,
        qsfs_proto::text::compact(secret).as_bytes(),
    ))
}

fn messages_of(sealed: &[u8]) -> Option<Vec<&[u8]>> {
    let sealed = sealed.strip_prefix(FORMER_LABEL_PREFIX).unwrap_or(sealed);
    postcard::from_bytes(sealed.strip_prefix(MAGIC)?).ok()
}

fn hash_of(authority_key: &Secret, rows: &[(Vec<u8>, Vec<u8>)]) -> [u8; 32] {
    blake3::hash(&crate::state::row::encode(&(authority_key, rows))).into()
}

/// Picks one hosted backend of each agent.
pub(crate) fn one_per_agent(backends: &[Backend]) -> Vec<BackendId> {
    let hosted = backends.iter().filter(|backend| backend.address.tls);
    hosted
        .map(|backend| (backend.agent, backend.id))
        .collect::<BTreeMap<_, _>>()
        .into_values()
        .collect()
}

/// Writes a backup file with these rows, and with the index that follows from their records.
pub(crate) fn write_rows(kv: &MemoryKv, path: &Path) -> Result<(), LabelError> {
    let mut rows = rows_with_index(kv)?;
    let page = || Ok(rows.by_ref().take(PAGE_ROWS).collect());
    Ok(snapshot::write_to(
        &DiskMedia,
        path,
        &Default::default(),
        page,
    )?)
}

impl ClusterLabel {
    /// Creates a label from the replicated state. The new label lists no backups.
    pub(crate) fn new<K: Kv>(state: &State<K>, authority_key: Secret) -> Result<Self, KvError> {
        let mut rows = Vec::new();
        for table in Table::recovered_from(RecoverySource::Label) {
            let prefix = [table as u8];
            rows.extend(
                state
                    .range(&prefix, &prefix_end(&prefix), usize::MAX)?
                    .into_iter()
                    .map(|(key, value)| (key.to_vec(), value)),
            );
        }
        rows.extend(state.history_outline_row()?);
        Ok(Self {
            time_ms: 0,
            source_hash: hash_of(&authority_key, &rows),
            authority_key,
            rows,
            backups: Vec::new(),
            garbage: Vec::new(),
            is_former: false,
        })
    }

    /// Returns the key that encrypts the label and the stored backups.
    pub(crate) fn key(&self) -> VolumeKey {
        key_of(&self.authority_key.0)
    }

    fn kv(&self) -> MemoryKv {
        let mut kv = MemoryKv::default();
        kv.commit(
            self.rows
                .iter()
                .map(|(key, value)| (RowKey::from_slice(key), Some(value.clone()))),
        );
        kv
    }

    /// Returns the replicated state that the label holds. This state has no encoding records.
    pub fn state(&self) -> State<MemoryKv> {
        State::new(self.kv())
    }

    /// Notes for each of these volumes how many of its datafiles a recovery has not found.
    #[doc(hidden)]
    pub fn set_unrecorded(&mut self, counts: &BTreeMap<VolumeId, u64>) {
        let mut state = self.state();
        for (volume, datafiles) in counts {
            state.set_unrecorded(*volume, *datafiles);
        }
        self.apply_changes(state);
    }

    /// Notes that a recovery starts from this label.
    #[doc(hidden)]
    pub fn set_recovered(&mut self) {
        let mut state = self.state();
        state.set_recovered();
        self.apply_changes(state);
    }

    /// Gives a volume the segments of its tail that are on the disks, so that its next writer applies them.
    #[doc(hidden)]
    pub fn set_found_tail(
        &mut self,
        volume: VolumeId,
        segments: Vec<TailSegment>,
    ) -> Result<(), LabelError> {
        let mut state = self.state();
        state.set_found_tail(volume, segments)?;
        self.apply_changes(state);
        Ok(())
    }

    fn apply_changes(&mut self, state: State<MemoryKv>) {
        for (key, value) in state.into_changes().0 {
            self.rows.retain(|(other, _)| other[..] != key[..]);
            self.rows.extend(value.map(|value| (key.to_vec(), value)));
        }
    }

    /// Returns the secret of each recovery kit that may open the label, by volume.
    pub(crate) fn kit_secrets(&self) -> Result<BTreeMap<VolumeId, Secret>, KvError> {
        let state = self.state();
        let mut secrets = BTreeMap::new();
        for Volume { id, .. } in state.kept_volumes()? {
            secrets.extend(
                state
                    .volume_recovery(id)?
                    .label_secret()
                    .map(|secret| (id, secret)),
            );
        }
        Ok(secrets)
    }

    pub(crate) fn seal(&self) -> Result<Vec<u8>, LabelError> {
        let own = self.key();
        let rng = &mut os_rng();
        let mut messages = vec![
            PLACE
                .seal(&own, &postcard::to_vec(self).map_err(other)?, rng)
                .map_err(other)?,
        ];
        for secret in self.kit_secrets()?.values() {
            messages.push(
                PLACE
                    .seal(&key_of(&secret.0), own.expose(), rng)
                    .map_err(other)?,
            );
        }
        messages.extend(self.authority()?.facts().label_salt().map(Vec::from));
        postcard::serialize_with_flavor(&messages, MAGIC.to_vec()).map_err(other)
    }

    /// Whether the bytes from [`Self::seal`] give this label to each kit, and no bit of its key or rows has flipped
    /// since [`Self::new`]. A label replaces the former one on all disks, so a flipped bit would damage every copy.
    pub(crate) fn is_sealed_in(&self, sealed: &[u8]) -> bool {
        self.opens_from(sealed) == Some(true)
            && hash_of(&self.authority_key, &self.rows) == self.source_hash
    }

    fn opens_from(&self, sealed: &[u8]) -> Option<bool> {
        let own = self.key();
        let mut messages = messages_of(sealed.starts_with(MAGIC).then_some(sealed)?)?.into_iter();
        let mut is_same = PLACE.open(&own, messages.next()?)? == postcard::to_vec(self).ok()?;
        for secret in self.kit_secrets().ok()?.values() {
            is_same &= PLACE.open(&key_of(&secret.0), messages.next()?)? == own.expose();
        }
        let salt = self.authority().ok()?.facts().label_salt();
        Some(is_same && messages.eq(salt.iter().map(|salt| &salt[..])))
    }

    /// Returns the salt of the secrets that open an encrypted label. It is shorter than any encrypted message.
    #[doc(hidden)]
    pub fn salt_of(sealed: &[u8]) -> Option<[u8; 32]> {
        messages_of(sealed)?.pop()?.try_into().ok()
    }

    /// Decrypts a label with a key from [`key_of`]. Returns `None` if the key is wrong or the label is damaged.
    pub fn open(sealed: &[u8], key: &VolumeKey) -> Option<Self> {
        let messages = messages_of(sealed)?;
        let (body, keys) = messages.split_first()?;
        let own = keys
            .iter()
            .find_map(|message| PLACE.open(key, message)?.try_into().ok())
            .map(VolumeKey::from_bytes);
        Some(Self {
            is_former: sealed.starts_with(FORMER_LABEL_PREFIX),
            ..postcard::from_bytes(&PLACE.open(own.as_ref().unwrap_or(key), body)?).ok()?
        })
    }

    fn authority(&self) -> Result<CertificateAuthority, LabelError> {
        let cluster = self
            .state()
            .cluster()?
            .ok_or_else(|| other("the label belongs to no cluster"))?;
        CertificateAuthority::from_pem(&cluster.ca_pem, &self.authority_key).map_err(other)
    }

    /// The backends that are not retired.
    pub fn backends(&self) -> Result<Vec<Backend>, LabelError> {
        let mut backends = self.state().backends()?;
        backends.retain(|backend| backend.intent != Intent::Retire);
        Ok(backends)
    }

    /// Creates clients for the given backends, with the rights of a local admin.
    pub fn clients(&self, backends: &[Backend]) -> Result<ShardClients, LabelError> {
        let admin = self
            .authority()?
            .issue_for(Role::Admin, "backup", IN_MEMORY_LIFE)
            .map_err(other)?;
        ShardClients::new(backends, &admin).map_err(other)
    }

    /// Reads the labels on the given backends and returns the newest, or a copy of this label if none is newer. A
    /// replaced label that an agent has kept is returned as it is.
    pub async fn newest(&self, backends: &[Backend]) -> Result<Self, LabelError> {
        if self.is_former {
            return Ok(self.clone());
        }
        let labels = self
            .read_labels(backends)
            .await?
            .into_iter()
            .flatten()
            .flatten();
        let newest = labels.chain([self.clone()]).max_by_key(Self::recency);
        Ok(newest.unwrap_or_else(|| self.clone()))
    }

    /// Sorts labels from the oldest to the newest. The latest start of the cluster wins, even if the losing side has
    /// written its label later.
    #[doc(hidden)]
    pub fn recency(&self) -> (u64, u64) {
        (self.state().restarted_at_s().unwrap_or(0), self.time_ms)
    }

    pub(crate) async fn read_labels(
        &self,
        backends: &[Backend],
    ) -> Result<Vec<LabelAnswer>, LabelError> {
        let clients = self.clients(backends)?;
        let key = self.key();
        let hosted: Vec<_> = backends
            .iter()
            .filter(|backend| backend.address.tls)
            .map(|backend| backend.id)
            .collect();
        let read = async |id| -> LabelAnswer {
            let client = clients.client(id).map_err(other)?;
            let sealed = client.label().await.map_err(other)?;
            Ok(sealed.and_then(|sealed| Self::open(&sealed, &key)))
        };
        Ok(join_all(hosted.into_iter().map(read)).await)
    }

    /// Fails if no agent has answered. Only the labels list the backups, so a new label that is written without an
    /// answer would forget them all.
    pub(crate) fn newest_of(&self, mut answers: Vec<LabelAnswer>) -> Result<Self, LabelError> {
        if answers.iter().all(Result::is_err) {
            answers.pop().transpose()?;
        }
        let labels = answers.into_iter().flatten().flatten();
        Ok(labels.fold(self.clone(), |newest, label| {
            if label.time_ms > newest.time_ms {
                label
            } else {
                newest
            }
        }))
    }

    /// The addresses of the metadata nodes that answer.
    pub async fn answering_metads(&self) -> Result<Vec<String>, LabelError> {
        let addresses = self
            .state()
            .members()?
            .into_iter()
            .map(|member| member.address)
            .collect();
        Ok(
            crate::disaster_recovery::LiveMetads::probe(&self.authority()?, addresses)
                .await
                .map_err(other)?
                .answering,
        )
    }

    /// Whether the metadata nodes that answer have a leader.
    #[doc(hidden)]
    pub async fn has_leader(&self) -> Result<bool, LabelError> {
        let members = self.state().members()?;
        let addresses = members.into_iter().map(|member| member.address).collect();
        let live = crate::disaster_recovery::LiveMetads::probe(&self.authority()?, addresses).await;
        Ok(live.map_err(other)?.have_leader)
    }

    /// Writes the key of the certificate authority beside a backup.
    pub(crate) fn save_key(&self, backup: &Path) -> Result<(), LabelError> {
        atomic_file::replace(
            &key_path(backup),
            self.authority_key.0.as_bytes(),
            FileMode::Private,
        )
        .map_err(other)
    }

    /// Writes a backup file for [`restore`](fn@crate::restore), from the state in the label and the given records and
    /// heads.
    pub fn write_backup(
        &self,
        records: &[EncodingRecord],
        heads: &BTreeMap<VolumeId, Head>,
        path: &Path,
    ) -> Result<(), LabelError> {
        let mut kv = self.kv();
        let mut state = State::new(&kv);
        for volume in state.volumes()? {
            let head = heads.get(&volume.id).copied().unwrap_or_default();
            state.put_volume(&Volume { head, ..volume });
        }
        for volume in state.kept_volumes()? {
            state.forget_counted_records(volume.id)?;
        }
        kv.commit(state.into_changes().0);
        for page in records.chunks(PAGE_ROWS) {
            let mut state = State::new(&kv);
            page.iter().try_for_each(|record| state.add(record))?;
            let (changes, _) = state.into_changes();
            kv.commit(changes.into_iter().filter(|(key, _)| !is_index_row(key)));
        }
        write_rows(&kv, path)?;
        self.save_key(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::row::encode;
    use qsfs_metad_state::testing::{MemoryCluster, VOLUME};
    use qsfs_proto::api::Mutation;

    /// Of a cluster with one volume, whose secret is `kit`.
    const GOLDEN: &[u8] = include_bytes!("label-v1.bin");

    #[test]
    fn version_1_opens_with_a_kit_or_the_key_of_the_authority() {
        for secret in ["kit", "two\nlines\n", " two\r\nlines"] {
            let label = ClusterLabel::open(GOLDEN, &key_of(secret)).expect(secret);
            assert_eq!((label.time_ms, label.backups[0].time_ms), (9, 8));
            assert_eq!(
                label.state().volumes().expect("rows")[0].name.as_str(),
                "photos"
            );
        }
        assert!(ClusterLabel::open(GOLDEN, &key_of("other")).is_none());
    }

    #[test]
    fn silent_agents_do_not_count_as_agents_without_a_label() {
        let stored = ClusterLabel::open(GOLDEN, &key_of("kit")).expect("it opens");
        let mut new = stored.clone();
        new.time_ms = 0;
        new.backups.clear();
        let backups = |answer| {
            let newest = new.newest_of(vec![Err(other("silent")), answer]);
            newest.ok().map(|label| label.backups.len())
        };
        assert_eq!(backups(Err(other("silent"))), None);
        assert_eq!(backups(Ok(None)), Some(0));
        assert_eq!(
            backups(Ok(Some(stored.clone()))),
            Some(stored.backups.len())
        );
    }

    /// Returns a label with a real authority and one volume, whose secret is `kit`.
    fn new_label() -> ClusterLabel {
        let mut cluster = MemoryCluster::new();
        let secret = Mutation::SetLabelSecret {
            volume: VOLUME,
            epoch: cluster.acquire(1, false).expect("a lease"),
            secret: Secret("kit".into()),
        };
        cluster.mutate(secret).expect("a secret");
        let mut identity = cluster.state().cluster().expect("rows").expect("a cluster");
        let authority = CertificateAuthority::create(identity.id).expect("an authority");
        let mut label =
            ClusterLabel::new(&cluster.state(), authority.key_pem().clone()).expect("rows");
        let former = encode(&identity);
        identity.ca_pem = authority.ca_pem().to_owned();
        let row = label.rows.iter_mut().find(|(_, value)| *value == former);
        row.expect("the identity").1 = encode(&identity);
        ClusterLabel::new(&label.state(), label.authority_key).expect("rows")
    }

    /// One flipped bit in the memory of the leader could make the label on all disks useless for the kit.
    #[test]
    fn a_bit_that_flips_before_or_after_the_encryption_is_noticed() {
        let label = new_label();
        let sealed = label.seal().expect("it is sealed");
        assert!(label.is_sealed_in(&sealed));
        for at in (0..sealed.len()).filter(|at| *at < 16 || at % 64 == 0 || at + 80 > sealed.len())
        {
            let mut damaged = sealed.clone();
            damaged[at] ^= 1;
            assert!(!label.is_sealed_in(&damaged), "byte {at}");
        }

        let mut flipped = label;
        let mut values = flipped.rows.iter_mut().map(|(_, value)| value);
        let secret = values.find_map(|value| {
            let at = value.windows(3).position(|bytes| bytes == b"kit")?;
            Some(&mut value[at])
        });
        *secret.expect("the secret") ^= 1;
        let sealed = flipped.seal().expect("it is sealed");
        assert!(ClusterLabel::open(&sealed, &key_of("kit")).is_none());
        assert!(!flipped.is_sealed_in(&sealed));
    }

    #[test]
    fn a_damaged_label_does_not_open() {
        for at in 0..GOLDEN.len() {
            let mut damaged = GOLDEN.to_vec();
            damaged[at] ^= 0x80;
            assert!(ClusterLabel::open(&damaged, &key_of("kit")).is_none());
            assert!(ClusterLabel::open(&GOLDEN[..at], &key_of("kit")).is_none());
        }
    }
}
