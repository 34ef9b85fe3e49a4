//! The mount's end of the link to the leader: connecting, pings, and the messages that arrive.

use super::SharedMount;
use super::standing::{Ending, Obstacle};
use super::uplink::measure_between_uploads;
use crate::blocking;
use crate::connection::{self, Connection, ConnectionError, Receiver, Sender, Side};
use crate::host::Lane;
use crate::leader::Leader;
use crate::protocol::{
    Answer, BULK_KEEPALIVE, Call, Hello, KNOWS_DELEGATIONS, KNOWS_MARKS, KNOWS_QUESTIONS,
    LeadOffer, OpenOrphans, QueueOrder, Refusal, Reply, Request, ToLeader, ToMount, Welcome,
};
use parking_lot::Mutex;
use qsfs_fs::filesystem::FileSystem;
use qsfs_fs::namespace::{MemberRole, Operation};
use qsfs_types::backoff::Backoff;
use qsfs_zstor::id::Epoch;
use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Pause between two attempts to reach the leader.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long the leader may take to greet a mount that has reached it.
const WELCOME_WAIT_MAX: Duration = Duration::from_secs(20);
/// A new mount gives up when the volume has had no room for it for this long. A dead mount expires sooner.
const FULL_WAIT_MAX: Duration = Duration::from_secs(20);
/// The number of pings in the lifetime of the volume's lease. A read lease lasts for half of that time.
const PINGS_PER_TTL: u32 = 8;
/// Pause after a ping that has brought no read lease.
const PING_AGAIN_AFTER: Duration = Duration::from_millis(100);
/// A link counts as dead when the leader is silent for a third of the lease's lifetime and this many round trips. That
/// leaves time to connect again before the locks are lost.
const SILENT_ROUND_TRIPS: u32 = 4;
/// A program may open a file for this long after the kernel has looked its name up, and still finds the file.
const OPEN_DELAY_MAX: Duration = Duration::from_secs(1);
/// A read lease ends earlier by `1 / DRIFT_PART` of its length, in case the clocks run at different speeds.
pub(super) const DRIFT_PART: u32 = 50;
/// The pauses between two questions whether an older mount still runs.
const VERSIONS_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(60));
/// A mount measures its uplink no sooner than this after a link has begun, so that it does not disturb a failover.
const MEASURE_AFTER: Duration = Duration::from_secs(2);
/// The number of batches that may be uploaded and not pushed yet. With more, the upload would crowd out the push at the
/// site of the relay, and other files would wait behind the leader's backlog.
pub(super) const STAGING_MAX: usize = 6;

/// The means to send requests to the leader.
pub(super) struct Link {
    /// See [`Welcome::link`].
    number: u64,
    /// Set if the leader runs in this mount. A call that waits must not keep the leader and its filesystem alive.
    pub(super) local: Option<Weak<Leader>>,
    /// Whether the leader runs in this mount, and changes are answered before they are settled.
    pub(super) answers_early: bool,
    /// One permit for each batch of the leader's large writes that may be filled or on its way.
    pub(super) turns: Arc<Semaphore>,
    /// Each program that waits has at most one message in this queue.
    control: mpsc::UnboundedSender<ToLeader>,
    pub(super) bulk: mpsc::Sender<ToLeader>,
    /// One permit for each further batch that may be on its way to the backends.
    pub(super) staging: Semaphore,
    /// Held while the parts of one upload are sent.
    pub(super) uploading: tokio::sync::Mutex<()>,
    waiting: Mutex<HashMap<u64, oneshot::Sender<Reply>>>,
    last_request: AtomicU64,
    /// Whether the mount has given up the read leases of this link. It changes under the lock of the mount's state.
    pub(super) is_paused: AtomicBool,
    /// Whether the leader and all other mounts know of owned trees.
    pub(super) is_recent: AtomicBool,
    /// Whether the leader knows [`Request::AskOwner`]. It is unset until the leader has said so.
    pub(super) knows_questions: OnceLock<bool>,
    /// Whether the leader knows [`Request::Delegation`].
    pub(super) knows_delegations: AtomicBool,
    /// Whether the leader knows [`Call::QueuedWithMarks`]. It is set before `knows_questions`.
    pub(super) knows_marks: AtomicBool,
    pub(super) closed: CancellationToken,
}

/// A request that is registered for its reply.
pub(super) struct PendingRequest<'a> {
    link: &'a Link,
    pub(super) number: u64,
    reply: oneshot::Receiver<Reply>,
}

impl PendingRequest<'_> {
    /// Waits for the reply. Returns `None` if the link has ended.
    pub(super) async fn reply(&mut self) -> Option<Reply> {
        tokio::select! {
            biased;
            reply = &mut self.reply => reply.ok(),
            () = self.link.closed.cancelled() => None,
        }
    }
}

impl Link {
    /// Whether large batches become datafiles on this machine.
    pub(super) const fn stages_here(&self) -> bool {
        self.local.is_some() && !self.answers_early
    }

    /// Whether this machine sends a large write: its own, or as the leader that of any mount.
    fn carries_uploads(&self) -> bool {
        let leader = self.local.as_ref().and_then(Weak::upgrade);
        self.staging.available_permits() < STAGING_MAX
            || leader.is_some_and(|leader| leader.has_uploads())
    }

    /// Sends a message on the control connection. It is lost if the link has ended.
    pub(super) fn send(&self, message: ToLeader) {
        let _ = self.control.send(message);
    }

    /// Sends a request in the lane that suits its size.
    pub(super) async fn begin(&self, request: Request) -> PendingRequest<'_> {
        let number = self.last_request.fetch_add(1, Ordering::Relaxed);
        let (sender, reply) = oneshot::channel();
        self.waiting.lock().insert(number, sender);
        match request.lane() {
            Lane::Control => self.send(ToLeader::Request(number, request)),
            Lane::Bulk => drop(self.bulk.send(ToLeader::Request(number, request)).await),
        }
        PendingRequest {
            link: self,
            number,
            reply,
        }
    }

    /// Sends a request and waits for the reply. Returns `None` if the link has ended.
    pub(super) async fn ask(&self, request: Request) -> Option<Reply> {
        self.begin(request).await.reply().await
    }

    /// Has the leader carry out the call with this slot and number. Returns `None` if the link has ended.
    pub(super) async fn call(
        &self,
        (slot, number): (u8, u64),
        call: Call,
        order: Option<QueueOrder>,
    ) -> Option<Reply> {
        match &self.local {
            Some(leader) => {
                leader
                    .upgrade()?
                    .execute_own(
                        self.number,
                        (slot, number),
                        (&call, order.as_ref()),
                        !self.answers_early,
                    )
                    .await
            }
            None => {
                let request = match order {
                    Some(order) => Request::CallBehind {
                        slot,
                        number,
                        call,
                        order,
                    },
                    None => Request::Call { slot, number, call },
                };
                self.ask(request).await
            }
        }
    }

    fn deliver(&self, number: u64, reply: Reply) {
        if let Some(waiting) = self.waiting.lock().remove(&number) {
            let _ = waiting.send(reply);
        }
    }
}

/// The way to the leader of one epoch.
#[derive(Clone, Copy)]
struct Route<'a> {
    epoch: Epoch,
    /// Set if the leader runs in this mount.
    local: Option<&'a Arc<Leader>>,
}

impl SharedMount {
    /// Keeps a link to the leader of this epoch. Returns only if the mount gives up.
    pub(super) async fn keep_link(
        &self,
        filesystem: &FileSystem,
        epoch: Epoch,
        local: Option<&Arc<Leader>>,
    ) {
        let begun = Instant::now();
        while !self.has_ended() {
            let Err(error) = tokio::select! {
            biased;
            () = self.greeting_outdated.notified() => continue,
            ended = self.run_link(filesystem, Route { epoch, local }) => ended,
            };
            let is_new = self.state.lock().contact.joined_at == 0;
            match error {
                Obstacle::Refused(refusal @ Refusal::Diverged) => {
                    self.end(Ending::Refused(refusal))
                }
                Obstacle::Refused(refusal @ Refusal::Full)
                    if is_new && begun.elapsed() > FULL_WAIT_MAX =>
                {
                    self.end(Ending::Refused(refusal));
                }
                obstacle => self.note_obstacle(obstacle),
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn connect(
        &self,
        route: Route<'_>,
        lane: Lane,
    ) -> Result<Connection<ToLeader, ToMount>, ConnectionError> {
        if let Some(leader) = route.local {
            return Ok(leader.connect_locally());
        }
        let stream = self.host.dial(route.epoch, lane).await?;
        let securing = connection::secure(stream, Side::Mount, self.host.key(), route.epoch);
        tokio::time::timeout(WELCOME_WAIT_MAX, securing)
            .await
            .unwrap_or(Err(ConnectionError::Silent))
    }

    async fn run_link(
        &self,
        filesystem: &FileSystem,
        route: Route<'_>,
    ) -> Result<Infallible, Obstacle> {
        let (mut sender, mut receiver) = self.connect(route, Lane::Control).await?;
        let applied = filesystem.namespace().applied_sequence();
        let asked = Instant::now();
        let greeting = async {
            sender.send(ToLeader::Hello(self.hello(applied))).await?;
            match receiver.receive().await {
                Ok(ToMount::Welcome(welcome)) => Ok(welcome),
                Ok(ToMount::Refused(refusal)) => Err(Obstacle::Refused(refusal)),
                Ok(_) => Err(ConnectionError::malformed("it is no greeting").into()),
                Err(ConnectionError::Closed) => Err(ConnectionError::NoGreeting.into()),
                Err(error) => Err(error.into()),
            }
        };
        let welcome = tokio::time::timeout(WELCOME_WAIT_MAX, greeting).await;
        let welcome = welcome.map_err(|_| ConnectionError::Silent)??;
        let (control, mut control_queue) = mpsc::unbounded_channel();
        let (bulk, bulk_queue) = mpsc::channel(1);
        let link = Arc::new(Link {
            number: welcome.link,
            local: route.local.map(Arc::downgrade),
            turns: Arc::new(Semaphore::new(STAGING_MAX)),
            answers_early: route.local.is_some() && self.options.leader_async,
            control,
            bulk,
            staging: Semaphore::new(STAGING_MAX),
            uploading: tokio::sync::Mutex::default(),
            waiting: Mutex::default(),
            last_request: AtomicU64::default(),
            is_paused: AtomicBool::default(),
            is_recent: filesystem.namespace().has_format_of_owners().into(),
            knows_questions: OnceLock::new(),
            knows_delegations: AtomicBool::new(false),
            knows_marks: AtomicBool::new(false),
            closed: CancellationToken::new(),
        });
        let _close = link.closed.drop_guard_ref();
        self.begin_link(&link, &welcome, asked.elapsed());
        let sending = async {
            while let Some(message) = control_queue.recv().await {
                sender.send(message).await?;
            }
            Err(ConnectionError::Closed)
        };
        let (pongs, granted) = mpsc::channel(1);
        let Err(error) = tokio::select! {
            biased;
            ended = sending => ended,
            ended = self.receive_messages(&link, receiver, (applied, &welcome), pongs) => ended,
            ended = self.ping(&link, filesystem, welcome.ttl, granted) => ended,
            ended = self.carry_bulk(&link, route, bulk_queue) => ended,
            ended = self.make_offer(&link, filesystem) => ended,
        };
        Err(error.into())
    }

    /// Ends the link or the attempt to make one, so that the leader gets the present locks with the next greeting.
    pub(super) fn greet_again(&self) {
        self.greeting_outdated.notify_waiters();
    }

    fn hello(&self, applied: u64) -> Hello {
        let state = self.state.lock();
        Hello {
            mount: self.identity.mount,
            holder: self.identity.holder,
            host_name: self.identity.host_name.clone(),
            joined_at: state.contact.joined_at,
            applied,
            locks: state.locks.all().collect(),
        }
    }

    fn begin_link(&self, link: &Arc<Link>, welcome: &Welcome, round_trip: Duration) {
        if !welcome.keeps_locks {
            self.lose_locks();
        }
        self.update(|state| {
            let contact = &mut state.contact;
            contact.link = Some(Arc::clone(link));
            contact.generation += 1;
            contact.joined_at = welcome.joined_at;
            contact.forgotten += u64::from(!welcome.keeps_results);
            contact.round_trip = round_trip;
            contact.obstacle = Obstacle::NoGrant;
            state.replica.floor = state.replica.floor.max(welcome.sequence);
            state.rewinds.note_link();
        });
        link.send(ToLeader::Received(welcome.sequence));
    }

    /// `received` is the last operation that the leader does not send.
    async fn receive_messages(
        &self,
        link: &Link,
        mut receiver: Receiver<ToMount>,
        (mut received, welcome): (u64, &Welcome),
        pongs: mpsc::Sender<Duration>,
    ) -> Ended {
        let is_local = matches!(receiver, Receiver::Local(_));
        loop {
            let silence_max =
                welcome.ttl / 3 + self.state.lock().contact.round_trip * SILENT_ROUND_TRIPS;
            match receiver.receive_within(silence_max).await? {
                ToMount::Records(first, records) => {
                    let is_after_gap = first > received + 1;
                    received = first + records.len() as u64 - 1;
                    // The leader's own mount has heard of these operations when they were executed.
                    for record in records.into_iter().filter(|_| !is_local) {
                        let operation =
                            Operation::decode(&record).map_err(ConnectionError::malformed)?;
                        self.state.lock().replica.receive(&operation, record);
                    }
                    if is_after_gap {
                        let replica = &mut self.state.lock().replica;
                        replica.floor = replica.floor.max(first - 1);
                    }
                    link.send(ToLeader::Received(received));
                }
                ToMount::Settled(sequence) => {
                    self.update(|state| state.replica.note_settled(sequence));
                    self.settled.notify_one();
                }
                ToMount::Recall(root) => self.note_recall(root),
                ToMount::Question(number, question) => {
                    link.send(ToLeader::OwnerAnswer(
                        number,
                        self.answer_question(&question),
                    ));
                }
                ToMount::Delegate(number, root, time) => {
                    link.send(ToLeader::Delegation(number, self.delegate(root, time)));
                }
                ToMount::Pong(lease) => drop(pongs.try_send(lease)),
                ToMount::Reply(number, reply) => {
                    // The lock is noted here, so that the next link reclaims it even if its program has not run yet.
                    if let Answer::Granted(lock) = reply.answer {
                        self.state.lock().locks.set(self.identity.mount, lock);
                        link.send(ToLeader::Holds(lock));
                    }
                    link.deliver(number, reply);
                }
                ToMount::Welcome(_) | ToMount::Refused(_) => {
                    return Err(ConnectionError::malformed("it is a second greeting"));
                }
            }
        }
    }

    /// Renews the read lease, and reports the open files without a name.
    async fn ping(
        &self,
        link: &Link,
        filesystem: &FileSystem,
        ttl: Duration,
        mut granted: mpsc::Receiver<Duration>,
    ) -> Ended {
        // A new file is opened only when its operation is settled.
        let applied = || {
            filesystem
                .namespace()
                .applied_sequence()
                .min(self.state.lock().replica.settled)
        };
        let mut orphans = OpenOrphans::default();
        // The last operation at the time of an earlier ping.
        let mut earlier = (applied(), self.host.now());
        loop {
            let sent = self.host.now();
            if sent >= earlier.1 + OPEN_DELAY_MAX {
                let (up_to, _) = std::mem::replace(&mut earlier, (applied(), sent));
                if up_to > orphans.up_to || !orphans.files.is_empty() {
                    orphans = OpenOrphans {
                        up_to,
                        files: self.open_orphans(filesystem),
                    };
                }
            }
            link.send(ToLeader::Ping(orphans.clone()));
            let lease = granted.recv().await.ok_or(ConnectionError::Closed)?;
            let now = self.host.now();
            self.update(|state| {
                let contact = &mut state.contact;
                contact.round_trip = (contact.round_trip * 3 + (now - sent)) / 4;
                if !link.is_paused.load(Ordering::Relaxed) {
                    contact.reads_until =
                        contact.reads_until.max(sent + lease - lease / DRIFT_PART);
                }
                contact.trying_since = match contact.reads_until > now {
                    true => None,
                    false => contact.trying_since.or(Some(now)),
                };
            });
            let pause = (lease / 4)
                .min(ttl / PINGS_PER_TTL)
                .saturating_sub(now - sent);
            tokio::time::sleep(pause.max(PING_AGAIN_AFTER)).await;
        }
    }

    /// Finds out what the leader and the other mounts know, and then tells the leader how well this mount would lead.
    async fn make_offer(&self, link: &Link, filesystem: &FileSystem) -> Ended {
        let reply = link
            .ask(Request::Settle)
            .await
            .ok_or(ConnectionError::Closed)?;
        let knows_questions = matches!(reply.answer, Answer::Done(KNOWS_QUESTIONS..));
        if knows_questions {
            link.send(ToLeader::KnowsQuestions);
        }
        if matches!(reply.answer, Answer::Done(KNOWS_DELEGATIONS..)) {
            link.send(ToLeader::KnowsDelegations);
            link.knows_delegations.store(true, Ordering::Relaxed);
        }
        let knows_marks = matches!(reply.answer, Answer::Done(KNOWS_MARKS..));
        link.knows_marks.store(knows_marks, Ordering::Relaxed);
        self.update(|_| link.knows_questions.get_or_init(|| knows_questions));
        let mut backoff = VERSIONS_BACKOFF;
        while !link.is_recent.load(Ordering::Relaxed) && !self.host.are_all_mounts_recent().await {
            tokio::time::sleep(backoff.next_pause()).await;
        }
        self.update(|_| link.is_recent.store(true, Ordering::Relaxed));
        if self.options.never_leads {
            link.send(ToLeader::Offer(LeadOffer::Never));
            return std::future::pending().await;
        }
        let has_company = || {
            let members = blocking(|| filesystem.namespace().members()).unwrap_or_default();
            members
                .values()
                .filter(|member| member.role != MemberRole::Expired)
                .count()
                > 1
        };
        loop {
            tokio::time::sleep(MEASURE_AFTER).await;
            if has_company() {
                break;
            }
        }
        let measure = || self.host.measure_uplink();
        if let Some(rate) = measure_between_uploads(|| link.carries_uploads(), measure).await {
            link.send(ToLeader::Offer(LeadOffer::Uplink(rate)));
        }
        std::future::pending().await
    }

    async fn carry_bulk(
        &self,
        link: &Link,
        route: Route<'_>,
        queue: mpsc::Receiver<ToLeader>,
    ) -> Ended {
        let (mut sender, mut receiver) = self.connect(route, Lane::Bulk).await?;
        sender
            .send(ToLeader::Attach(self.identity.mount, link.number))
            .await?;
        let receiving = async {
            loop {
                match receiver.receive().await? {
                    ToMount::Reply(number, reply) => link.deliver(number, reply),
                    _ => {
                        return Err(ConnectionError::malformed(
                            "it does not belong on the bulk connection",
                        ));
                    }
                }
            }
        };
        tokio::select! {
            biased;
            ended = send_bulk(sender, queue) => ended,
            ended = receiving => ended,
        }
    }
}

/// The outcome of something that runs until its connection fails.
type Ended = Result<Infallible, ConnectionError>;

async fn send_bulk(mut sender: Sender<ToLeader>, mut queue: mpsc::Receiver<ToLeader>) -> Ended {
    loop {
        let message = tokio::time::timeout(BULK_KEEPALIVE, queue.recv()).await;
        sender
            .send(
                message
                    .unwrap_or(Some(ToLeader::KeepAlive))
                    .ok_or(ConnectionError::Closed)?,
            )
            .await?;
    }
}
