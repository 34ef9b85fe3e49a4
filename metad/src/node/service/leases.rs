//! Prevents a lease from changing hands because of differing clocks. The leader takes a lease from its holder only
//! after the lifetime of a lease plus a margin. This time counts from when it last heard the holder, or from its own
//! election if that is later.
//!
//! The state refuses to give away a lease that has not expired in log time. But log time follows the leaders' wall
//! clocks: right after a change of leader, a lease that was just renewed may seem expired. So before a lease is taken
//! from its holder, or its volume deleted, the leader also checks its own monotonic clock, after it has applied
//! everything granted by earlier leaders. An explicit takeover skips this check.
//!
//! The leader's memory is therefore enough to renew a lease, and an idle cluster writes nothing: a round of heartbeats
//! shows that no other leader was elected before the renewal arrived. Only while a request that may take the lease is
//! undecided do renewals go through the log, which orders the two.
//!
//! On slow links the leader waits longer, up to a second lifetime. A writer pauses for a third of the lifetime between
//! the answer to one renewal and the next renewal, so the rest of the time between two renewals is its round trip.

use qsfs_proto::api::{MetadError, Mutation, Volume};
use qsfs_proto::round_trip::{RecentPeak, allowance_for};
use qsfs_proto::server::{CallError, RequestId};
use qsfs_zstor::id::{ClientId, Epoch, VolumeId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The leader waits for an extra margin: the lifetime of a lease divided by this number.
const MARGIN_SHARE: u32 = 10;
/// Maximum number of holders that are remembered. When there are more, all are forgotten and count as heard at that
/// moment.
const HOLDERS_MAX: usize = 65_536;

/// When the holders of leases were last heard, in this leader's term.
#[derive(Debug)]
pub struct LeaseHolders {
    /// The holder of a volume that is not listed counts as heard at this time.
    since: Instant,
    /// The same in log time. It is computed once, because clients take a later end of a lease for a renewal.
    since_ms: Option<u64>,
    heard: BTreeMap<VolumeId, Instant>,
    renewals: BTreeMap<VolumeId, Renewals>,
    /// The number of undecided requests that may take each lease.
    contests: BTreeMap<VolumeId, Arc<AtomicUsize>>,
    /// The time that the links between the metad nodes add to deadlines. It also covers a holder that this leader has
    /// not heard yet.
    cluster_allowance: Duration,
}

/// The renewals of one lease.
#[derive(Debug)]
struct Renewals {
    epoch: Epoch,
    newest: Instant,
    /// The end of the lease in log time. The state has an earlier one if renewals were not logged.
    expires_ms: u64,
    /// The longest recent time between two renewals.
    gap: RecentPeak,
}

/// A request that may take a lease. It counts until the end of the term unless it is decided, because its entry may
/// still be committed.
pub(super) struct Contest(Arc<AtomicUsize>);

impl Contest {
    pub(super) fn decide(self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Default for LeaseHolders {
    fn default() -> Self {
        Self::leading_since(Instant::now())
    }
}

impl LeaseHolders {
    /// Creates the state for a term that began at `now`, in which no holder has been heard yet.
    pub fn leading_since(now: Instant) -> Self {
        Self {
            since: now,
            since_ms: None,
            heard: BTreeMap::new(),
            renewals: BTreeMap::new(),
            contests: BTreeMap::new(),
            cluster_allowance: Duration::ZERO,
        }
    }

    /// Records that the holder of a volume's lease sent a request at this time, which may have been granted.
    pub fn record_contact(&mut self, volume: VolumeId, at: Instant) {
        if self.heard.len() >= HOLDERS_MAX && !self.heard.contains_key(&volume) {
            self.heard.clear();
            self.renewals.clear();
            self.since = at;
            self.since_ms = None;
        }
        // Requests may end in another order than they arrived.
        let heard = self.heard.entry(volume).or_insert(at);
        *heard = at.max(*heard);
    }

    /// Records a request that may take the lease. This must come before [`Self::may_take`].
    pub(super) fn begin_contest(&mut self, volume: VolumeId) -> Contest {
        self.contests
            .retain(|_, count| count.load(Ordering::Acquire) > 0);
        let count = self.contests.entry(volume).or_default();
        count.fetch_add(1, Ordering::AcqRel);
        Contest(Arc::clone(count))
    }

    /// Records a renewal that shall not be logged. Returns false if it must be.
    pub(super) fn renew_unless_contested(&mut self, volume: VolumeId, at: Instant) -> bool {
        let count = self.contests.get(&volume);
        let is_contested = count.is_some_and(|count| count.load(Ordering::Acquire) > 0);
        if !is_contested {
            self.record_contact(volume, at);
        }
        !is_contested
    }

    /// Gives the lease of a volume from the state the end that this leader has granted. Renewals under an earlier
    /// leader were not logged, so every lease counts as renewed at the election.
    pub(crate) fn update_expiry(&mut self, volume: &mut Volume, ttl_ms: u64, now_ms: u64) {
        let Some(lease) = &mut volume.lease else {
            return;
        };
        let led_ms = qsfs_proto::clock::millis(self.since.elapsed());
        let since_ms = *self.since_ms.get_or_insert(now_ms.saturating_sub(led_ms));
        let granted_ms = match self.renewals.get(&volume.id) {
            Some(renewals) if renewals.epoch == volume.epoch => renewals.expires_ms,
            // A jump of the clock has been undone since.
            _ if since_ms > now_ms => return,
            _ => since_ms.saturating_add(ttl_ms),
        };
        lease.expires_ms = lease.expires_ms.max(granted_ms);
    }

    /// Records a granted renewal that arrived at this time.
    pub(super) fn record_renewal(
        &mut self,
        (volume, epoch): (VolumeId, Epoch),
        at: Instant,
        expires_ms: u64,
    ) {
        match self.renewals.get_mut(&volume) {
            Some(renewals) if renewals.epoch == epoch => {
                renewals
                    .gap
                    .record(at.saturating_duration_since(renewals.newest), at);
                renewals.newest = renewals.newest.max(at);
                renewals.expires_ms = expires_ms;
            }
            _ => {
                let gap = RecentPeak::default();
                self.renewals.insert(
                    volume,
                    Renewals {
                        epoch,
                        newest: at,
                        expires_ms,
                        gap,
                    },
                );
            }
        }
    }

    pub(super) fn set_cluster_allowance(&mut self, allowance: Duration) {
        self.cluster_allowance = allowance;
    }

    /// Whether the lease may be taken from its holder, if leases live for `ttl`.
    pub fn may_take(&self, volume: VolumeId, ttl: Duration, now: Instant) -> bool {
        let heard = self.heard.get(&volume).copied().unwrap_or(self.since);
        let silent = now.saturating_duration_since(heard.max(self.since));
        let gap = self
            .renewals
            .get(&volume)
            .map(|renewals| renewals.gap.get(now));
        let round_trip = gap.unwrap_or_default().saturating_sub(ttl / 3);
        let allowance = allowance_for(round_trip).max(self.cluster_allowance);
        silent >= ttl + ttl / MARGIN_SHARE + allowance.min(ttl)
    }
}

/// Maximum number of refusals that are remembered. When there are more, all are forgotten, and a repeated request is
/// checked again.
const REFUSED_MAX: usize = 16_384;

/// Requests that were refused without a proposal because a lease had not expired. If such a request arrives again after
/// the lease has expired, it is refused again: a client that was told that it has no lease must not get one by a retry.
#[derive(Debug, Default)]
pub struct RefusedTakeovers(BTreeMap<(ClientId, u64, u64), MetadError>);

impl RefusedTakeovers {
    fn name(request: &RequestId) -> (ClientId, u64, u64) {
        (request.client, request.session, request.sequence)
    }

    /// The refusal of this request, if there was one.
    pub fn get(&self, request: &RequestId) -> Option<MetadError> {
        self.0.get(&Self::name(request)).cloned()
    }

    /// Records the refusal of a request.
    pub fn note(&mut self, request: &RequestId, refused: MetadError) {
        if self.0.len() >= REFUSED_MAX {
            self.0.clear();
        }
        self.0.insert(Self::name(request), refused);
    }
}

/// The volume whose lease this mutation may take from another holder once it has expired.
pub(super) fn lease_taken_by(mutation: &Mutation) -> Option<VolumeId> {
    match mutation {
        Mutation::AcquireLease {
            volume,
            takeover: false,
            ..
        }
        | Mutation::RollBack {
            volume,
            takeover: false,
            ..
        }
        | Mutation::RemoveVolume { volume }
        | Mutation::DeleteVolume { volume } => Some(*volume),
        _ => None,
    }
}

/// Whether the entry of a request that has ended with this error may be in the log. If any other refusal counted, one
/// denied request would have all renewals logged until the next election.
pub(super) const fn may_still_be_committed(error: &CallError) -> bool {
    matches!(
        error,
        CallError::NotLeader { .. } | CallError::Refused(MetadError::Unknown(_))
    )
}

/// The volume whose lease this mutation extends.
pub(super) fn lease_extended_by(mutation: &Mutation) -> Option<VolumeId> {
    match mutation {
        Mutation::AcquireLease { volume, .. } | Mutation::RenewLease { volume, .. } => {
            Some(*volume)
        }
        _ => None,
    }
}

/// The lease that this mutation renews.
pub(super) fn lease_renewed_by(mutation: &Mutation) -> Option<(VolumeId, Epoch)> {
    match mutation {
        Mutation::RenewLease { volume, epoch, .. } => Some((*volume, *epoch)),
        _ => None,
    }
}

/// Refuses a mutation that would take a lease from another holder, unless `may_take`.
pub(super) fn check(
    mutation: &Mutation,
    volume: &Volume,
    may_take: impl FnOnce() -> bool,
) -> Result<(), MetadError> {
    let Some(lease) = &volume.lease else {
        return Ok(());
    };
    let own = matches!(mutation, Mutation::AcquireLease { client, .. } if *client == lease.client);
    if own || may_take() {
        return Ok(());
    }
    Err(MetadError::Held {
        holder: lease.holder.clone(),
        epoch: volume.epoch,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::{ProptestConfig, prop_assert_eq, proptest};

    const TTL: Duration = Duration::from_secs(30);

    fn volume(id: u8) -> VolumeId {
        VolumeId::from_bytes([id; 16])
    }

    /// A removal that was denied once had all later renewals logged.
    #[test]
    fn only_a_request_that_may_be_in_the_log_keeps_its_contest_open() {
        let text = String::new;
        assert!(may_still_be_committed(&MetadError::Unknown(text()).into()));
        assert!(may_still_be_committed(&CallError::NotLeader {
            leader: None
        }));
        assert!(!may_still_be_committed(&MetadError::Denied(text()).into()));
        assert!(!may_still_be_committed(
            &MetadError::NoQuorum(text()).into()
        ));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(256))]

        /// Compared with a list of everything that was heard.
        #[test]
        fn a_lease_may_be_taken_when_its_holder_was_silent_for_its_life_and_a_tenth(
            heard in proptest::collection::vec((0_u8..4, 0_u64..100), 0..40),
            at in 0_u64..140,
        ) {
            let began = Instant::now();
            let after = |seconds: u64| began + Duration::from_secs(seconds);
            let mut heard = heard;
            heard.sort_by_key(|(_, seconds)| *seconds);
            let mut holders = LeaseHolders::leading_since(began);
            for (id, seconds) in &heard {
                holders.record_contact(volume(*id), after(*seconds));
            }
            for id in 0..4 {
                let last = heard.iter().filter(|(of, _)| *of == id).map(|(_, at)| *at).max();
                let may = holders.may_take(volume(id), TTL, after(at));
                prop_assert_eq!(may, at >= last.unwrap_or(0) + 33);
            }
        }
    }

    #[test]
    fn a_holder_on_a_slow_link_gets_more_time_and_its_successor_does_not() {
        let mut now = Instant::now();
        let mut holders = LeaseHolders::default();
        let mut seconds_until_free = |epoch, round_trip_ms| {
            for _ in 0..3 {
                now += TTL / 3 + Duration::from_millis(round_trip_ms);
                holders.record_contact(volume(1), now);
                holders.record_renewal((volume(1), Epoch(epoch)), now, 0);
            }
            (0..100).find(|s| holders.may_take(volume(1), TTL, now + Duration::from_secs(*s)))
        };
        assert_eq!(seconds_until_free(1, 20), Some(33));
        assert_eq!(seconds_until_free(1, 2_050), Some(45));
        assert_eq!(seconds_until_free(2, 20), Some(33));
    }

    #[test]
    fn renewals_are_logged_until_every_contest_is_decided() {
        let mut holders = LeaseHolders::default();
        let late = Instant::now() + TTL * 2;
        let [first, second] = [(); 2].map(|()| holders.begin_contest(volume(1)));
        // The outcome of this one stays unknown.
        drop(holders.begin_contest(volume(2)));
        first.decide();
        assert!(!holders.renew_unless_contested(volume(1), late));
        assert!(holders.may_take(volume(1), TTL, late));
        second.decide();
        assert!(holders.renew_unless_contested(volume(1), late));
        assert!(!holders.may_take(volume(1), TTL, late + TTL));
        assert!(!holders.renew_unless_contested(volume(2), late));
    }

    #[test]
    fn what_was_refused_stays_refused_for_that_request_alone() {
        let request = |sequence| RequestId {
            client: ClientId::from_bytes([7; 16]),
            session: 1,
            sequence,
            oldest_pending: 0,
        };
        let mut refused = RefusedTakeovers::default();
        refused.note(&request(5), MetadError::NoSuchVolume("v".into()));
        assert!(refused.get(&request(5)).is_some());
        // A repeated request may have a newer `oldest_pending`.
        let again = RequestId {
            oldest_pending: 4,
            ..request(5)
        };
        assert!(refused.get(&again).is_some());
        assert!(refused.get(&request(6)).is_none());
        for sequence in 10..10 + REFUSED_MAX as u64 {
            refused.note(&request(sequence), MetadError::NoSuchVolume("v".into()));
        }
        assert!(refused.0.len() <= REFUSED_MAX);
        assert!(refused.get(&request(9 + REFUSED_MAX as u64)).is_some());
    }

    #[test]
    fn who_is_forgotten_is_waited_for_as_if_just_heard() {
        let began = Instant::now();
        let mut holders = LeaseHolders::leading_since(began);
        let late = began + TTL * 10;
        for number in 0..=u32::try_from(HOLDERS_MAX).unwrap_or(0) {
            let mut id = [0; 16];
            id[..4].copy_from_slice(&number.to_le_bytes());
            holders.record_contact(VolumeId::from_bytes(id), late);
        }
        assert!(!holders.may_take(VolumeId::from_bytes([0; 16]), TTL, late + TTL));
        assert!(!holders.may_take(volume(200), TTL, late + TTL));
        assert!(holders.may_take(volume(200), TTL, late + TTL * 2));
    }
}
