//! The mounts that the leader serves: how they join, get read leases, expire and leave.

use super::questions::Questions;
use super::{LOOK_EVERY, Leader, MemberLink};
use crate::protocol::{Hello, LeadOffer, OpenOrphans, Refusal, ToMount, Welcome};
use crate::seeded_bugs::SeededBug;
use crate::{MOUNTS_MAX, blocking};
use parking_lot::Mutex;
use qsfs_fs::filesystem::FsError;
use qsfs_fs::namespace::{MemberRecord, MemberRole, MountId, Time};
use qsfs_zstor::id::ClientId;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// The number of expired mounts whose results the journal keeps. Mounts that have died never leave by themselves.
const EXPIRED_MAX: usize = 256;
/// How long a mount whose process is being replaced may be silent. If its machine fails, others wait this long for its
/// locks.
const PAUSE_MAX: Duration = Duration::from_secs(120);

/// What the leader knows about a mount that has not expired.
#[derive(Default)]
pub(super) struct Member {
    pub(super) joined_at: u64,
    pub(super) offer: LeadOffer,
    pub(super) host_name: String,
    pub(super) holder: Option<ClientId>,
    /// The newest link, which may have ended. `None` until the mount has reclaimed its locks from this leader.
    pub(super) link: Option<Arc<MemberLink>>,
    /// The mount knows of all operations up to this one.
    pub(super) received: u64,
    /// The end of the mount's read lease.
    pub(super) reads_until: Duration,
    /// For how long the mount has sent nothing while this leader had the lease.
    pub(super) silence: Duration,
    /// Whether the process of the mount is being replaced. That lasts until its next link.
    is_paused: bool,
    pub(super) orphans: OpenOrphans,
    /// How much the mount has changed lately; see [`super::workload`].
    pub(super) work: u64,
    /// Whether that work includes a large write.
    pub(super) has_uploaded: bool,
}

impl Member {
    fn is_overdue(&self, ttl: Duration) -> bool {
        self.silence > ttl && (!self.is_paused || self.silence > PAUSE_MAX)
    }
}

impl Leader {
    /// Adopts the members of the former leader. They may have read leases from it, and locks to reclaim.
    pub(super) fn take_over_members(&self, was_handed_over: bool) -> Result<(), FsError> {
        for (mount, record) in self.filesystem.namespace().members()? {
            let role = match record.role {
                MemberRole::Expired => continue,
                _ if mount == self.own => MemberRole::Leads,
                // The read lease and the locks of a leader have ended with its lease, so nobody needs to wait for it.
                MemberRole::Leads if !was_handed_over => MemberRole::Expired,
                _ => MemberRole::Follows,
            };
            if (record.role, role) == (MemberRole::Leads, MemberRole::Follows) {
                self.state.lock().chosen_at = Some(self.applied());
            }
            if role != record.role {
                self.record_member(mount, Some(MemberRecord { role, ..record }))?;
            }
            if role != MemberRole::Expired {
                let member = Member {
                    joined_at: record.joined_at,
                    reads_until: self.host.now() + self.read_lease(),
                    ..Member::default()
                };
                self.state.lock().members.insert(mount, member);
            }
        }
        self.settle_now();
        Ok(())
    }

    fn record_member(&self, mount: MountId, record: Option<MemberRecord>) -> Result<(), FsError> {
        self.filesystem.set_member(mount, record, Time::now())?;
        self.state.lock().members_changed_at = self.applied();
        self.settle_now();
        Ok(())
    }

    /// Begins a link, and ends the former link of the mount.
    pub(super) async fn admit(
        &self,
        hello: Hello,
        outbox: mpsc::UnboundedSender<ToMount>,
    ) -> Result<(Arc<MemberLink>, Welcome), Refusal> {
        let _executing = self.executing.lock().await;
        let mount = hello.mount;
        if self.stopped.is_cancelled() || !self.has_lease() {
            return Err(Refusal::NotNow("it cannot renew its lease".to_owned()));
        }
        if hello.applied > self.applied() {
            return Err(Refusal::Diverged);
        }
        let (known, count) = {
            let members = &self.state.lock().members;
            (
                members.get(&mount).map(|member| member.joined_at),
                members.len(),
            )
        };
        if known.is_none() && count >= MOUNTS_MAX && mount != self.own {
            return Err(Refusal::Full);
        }
        let keeps_locks = known == Some(hello.joined_at);
        let (joined_at, keeps_results) = match keeps_locks {
            true => (hello.joined_at, true),
            false => {
                blocking(|| self.join(mount)).map_err(|error| Refusal::NotNow(error.to_string()))?
            }
        };
        tracing::info!(
            host = hello.host_name,
            keeps_locks,
            "a shared mount has connected"
        );
        let mut state = self.state.lock();
        state.last_link += 1;
        let link = Arc::new(MemberLink {
            mount,
            number: state.last_link,
            outbox,
            staged: Mutex::default(),
            questions: Questions::new(),
            delegations: Questions::new(),
            queued_inodes: 0.into(),
            closed: self.stopped.child_token(),
        });
        let reclaims = keeps_locks && !SeededBug::ForgetsLocks.is_seeded();
        state
            .locks
            .reset(mount, if reclaims { hello.locks } else { Vec::new() });
        let member = state.members.entry(mount).or_default();
        if let Some(former) = member.link.replace(Arc::clone(&link)) {
            former.closed.cancel();
        }
        member.joined_at = joined_at;
        member.host_name = hello.host_name;
        member.holder = Some(hello.holder);
        member.silence = Duration::ZERO;
        member.is_paused = false;
        let welcome = Welcome {
            link: link.number,
            sequence: self.applied(),
            joined_at,
            keeps_locks,
            keeps_results,
            ttl: self.ttl,
        };
        Ok((link, welcome))
    }

    /// Records that a mount joins. Returns the number of that operation, and whether the journal knew the mount.
    fn join(&self, mount: MountId) -> Result<(u64, bool), FsError> {
        let mut members = self.filesystem.namespace().members()?;
        let was_known = members.remove(&mount).is_some();
        members.retain(|_, record| record.role == MemberRole::Expired);
        if members.len() >= EXPIRED_MAX
            && let Some((oldest, _)) = members.iter().min_by_key(|(_, record)| record.joined_at)
        {
            self.record_member(*oldest, None)?;
        }
        let role = if mount == self.own {
            MemberRole::Leads
        } else {
            MemberRole::Follows
        };
        // Compaction may take this number first. It is still greater than that of any earlier join.
        let joined_at = self.applied() + 1;
        self.record_member(mount, Some(MemberRecord { joined_at, role }))?;
        Ok((joined_at, was_known))
    }

    /// Returns the link with this number, unless the mount has a newer link.
    pub(super) fn link_of(&self, mount: MountId, number: u64) -> Option<Arc<MemberLink>> {
        let link = self.state.lock().members.get(&mount)?.link.clone();
        link.filter(|link| link.number == number)
    }

    /// Runs `update` on the member of this link and notes that the mount is alive, unless the link has ended.
    pub(super) fn update_member<T>(
        &self,
        link: &MemberLink,
        update: impl FnOnce(&mut Member) -> T,
    ) -> Option<T> {
        let mut state = self.state.lock();
        let member = state
            .members
            .get_mut(&link.mount)
            .filter(|_| !link.closed.is_cancelled())?;
        member.silence = Duration::ZERO;
        Some(update(member))
    }

    /// Answers a ping. The mount gets all earlier records before the answer.
    pub(super) fn grant_read_lease(&self, link: &MemberLink, orphans: OpenOrphans) {
        self.update_member(link, |member| {
            let granted = match member.is_paused {
                true => Duration::ZERO,
                false => self.read_lease().min(self.host.lease_left()),
            };
            member.reads_until = member.reads_until.max(self.host.now() + granted);
            member.orphans = orphans;
            link.send(ToMount::Pong(granted));
        });
        self.reported.notify_one();
    }

    /// Ends the read lease of a mount whose process is being replaced.
    pub(super) fn pause_member(&self, link: &MemberLink) {
        self.update_member(link, |member| {
            (member.is_paused, member.reads_until) = (true, Duration::ZERO);
        });
        self.advance();
    }

    /// Removes a mount that ends.
    pub(super) async fn remove_member(&self, link: &MemberLink) -> Result<(), FsError> {
        let _executing = self.executing.lock().await;
        if !link.closed.is_cancelled() {
            blocking(|| self.record_member(link.mount, None))?;
            self.forget(link.mount);
        }
        Ok(())
    }

    fn forget(&self, mount: MountId) {
        let mut state = self.state.lock();
        state.members.remove(&mount);
        state.locks.reset(mount, Vec::new());
        self.reported.notify_one();
        self.trees_changed.notify_waiters();
    }

    /// Expires the mounts that are silent for the lifetime of a lease, and ends all links when the key is rotated.
    pub(super) async fn watch_members(&self) {
        let mut key = self.host.key().1;
        loop {
            // The silence is counted in pauses, so that the time for which this process was stopped does not count.
            tokio::time::sleep(LOOK_EVERY).await;
            let former_key = std::mem::replace(&mut key, self.host.key().1);
            let is_rotated = former_key.expose() != key.expose();
            let has_lease = self.has_lease();
            let mut silent = Vec::new();
            for (mount, member) in self
                .state
                .lock()
                .members
                .iter_mut()
                .filter(|(mount, _)| **mount != self.own)
            {
                if is_rotated && let Some(link) = &member.link {
                    link.closed.cancel();
                }
                if has_lease {
                    member.silence += LOOK_EVERY;
                    silent.extend(member.is_overdue(self.ttl).then_some(*mount));
                }
            }
            for mount in silent {
                if let Err(error) = self.expire(mount).await {
                    tracing::debug!(%error, "cannot expire a silent shared mount now");
                }
            }
        }
    }

    async fn expire(&self, mount: MountId) -> Result<(), FsError> {
        let _executing = self.executing.lock().await;
        let record = match self.state.lock().members.get(&mount) {
            Some(member) if member.is_overdue(self.ttl) => {
                tracing::warn!(
                    host = member.host_name,
                    "a shared mount is silent, and loses its locks"
                );
                if let Some(link) = &member.link {
                    link.closed.cancel();
                }
                MemberRecord {
                    joined_at: member.joined_at,
                    role: MemberRole::Expired,
                }
            }
            _ => return Ok(()),
        };
        blocking(|| self.record_member(mount, Some(record)))?;
        self.forget(mount);
        Ok(())
    }
}
