//! Keeps the connection to one metad node, for clients and for its peers.
//!
//! A slow link and a dead node look the same at first. So a caller waits only briefly for a new connection, while one
//! attempt at a time goes on in the background: if the link is only slow, a later call finds the connection open and
//! the round trip measured. For the same reason a connection that seems dead stays in use until another one is open.

use crate::activity::Activity;
use crate::channel::{ConnectError, connect_over};
use crate::dial::Dial;
use crate::round_trip::{RoundTrip, until};
use futures::future::BoxFuture;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::Channel;

/// Deadline for the connection attempt that continues in the background. The allowance of the link is added.
const LONG_ATTEMPT: Duration = Duration::from_secs(20);
/// Longest time by which transfers on the connection extend the deadline of a call. The largest message can be sent
/// twice in this time at 2 Mbit/s.
const TRANSFER_MAX: Duration = Duration::from_secs(600);

/// Makes the first call on a new channel, which takes one round trip.
pub(crate) type Greet<S, E> = fn(Channel) -> BoxFuture<'static, Result<S, E>>;

/// An open connection with the stub `S` for its calls. Clones share the connection.
#[derive(Clone)]
pub(crate) struct Connection<S> {
    pub(crate) stub: S,
    pub(crate) activity: Activity,
    pub(crate) round_trip: RoundTrip,
    /// [`Dial::generation`] at which the connection was opened.
    generation: u64,
    /// Address of this machine in the connection.
    local: Option<SocketAddr>,
}

impl<S> Connection<S> {
    /// Whether this machine no longer has the address of the connection, so that no answer can arrive.
    pub(crate) fn has_lost_address(&self) -> bool {
        self.local.is_some_and(qsfs_link::has_lost_address)
    }

    /// Waits for a call until `deadline`, which is prolonged by the allowance and while a transfer moves. `None` means
    /// that the time is over.
    pub(crate) async fn wait<T>(
        &self,
        deadline: Instant,
        call: impl Future<Output = T>,
    ) -> Option<T> {
        let began = Instant::now();
        let prolonged = || {
            let moving = self
                .activity
                .moving_until()
                .saturating_duration_since(began);
            deadline + moving.min(TRANSFER_MAX) + self.round_trip.allowance()
        };
        until(prolonged, self.activity.call(call)).await
    }
}

/// Opens connections to one address and shares the newest. `E` is the error of an attempt.
pub(crate) struct Connector<S, E> {
    address: String,
    dial: Arc<dyn Dial>,
    greet: Greet<S, E>,
    pub(crate) round_trip: RoundTrip,
    state: Arc<watch::Sender<ConnectorState<S, E>>>,
}

struct ConnectorState<S, E> {
    open: Option<Connection<S>>,
    /// Attempts since the last connection was opened.
    attempts: Option<Attempts<E>>,
}

/// Attempts that run side by side. Dropping this ends them.
struct Attempts<E> {
    /// Start and error of the newest attempt.
    newest: Option<(Instant, Failure<E>)>,
    /// Receives the error of the background attempt, whose deadline is [`LONG_ATTEMPT`].
    long: Option<Failure<E>>,
    stop: DropGuard,
}

/// Receives the error of an attempt. It is closed when the attempt has ended.
type Failure<E> = watch::Receiver<Option<E>>;

fn is_running<E>(attempt: &Failure<E>) -> bool {
    attempt.has_changed().is_ok() && attempt.borrow().is_none()
}

impl<S, E> Connector<S, E>
where
    S: Clone + Send + Sync + 'static,
    E: Clone + From<ConnectError> + Send + Sync + 'static,
{
    pub(crate) fn new(address: &str, dial: Arc<dyn Dial>, greet: Greet<S, E>) -> Self {
        let state = ConnectorState {
            open: None,
            attempts: None,
        };
        Self {
            address: address.to_owned(),
            dial,
            greet,
            round_trip: RoundTrip::default(),
            state: Arc::new(watch::Sender::new(state)),
        }
    }

    /// The open connection, unless the certificate was renewed since it was opened.
    pub(crate) fn current(&self) -> Option<Connection<S>> {
        let open = self.state.borrow().open.clone();
        open.filter(|open| open.generation == self.dial.generation())
    }

    /// Returns the open connection unless it is `stale`, and otherwise opens a new connection. Returns `None` when
    /// `limit` plus the allowance has passed.
    pub(crate) async fn connect(
        &self,
        stale: Option<&Connection<S>>,
        limit: Duration,
    ) -> Option<Result<Connection<S>, E>> {
        let usable = || {
            let is_stale =
                |open: &Connection<S>| stale.is_some_and(|s| s.activity.is(&open.activity));
            self.current().filter(|open| !is_stale(open))
        };
        if let Some(open) = usable() {
            return Some(Ok(open));
        }
        let connecting = async {
            let mut changes = self.state.subscribe();
            loop {
                if let Some(open) = usable() {
                    return Ok(open);
                }
                let mut failure = self.attempt(limit);
                tokio::select! {
                    _ = changes.changed() => {}
                    failed = failure.wait_for(Option::is_some) => {
                        if let Some(error) = failed.ok().and_then(|error| error.clone()) {
                            return Err(error);
                        }
                    }
                }
            }
        };
        self.round_trip.within(limit, connecting).await
    }

    /// Starts to open a connection that replaces `stale`, which stays in use until then.
    pub(crate) fn replace(&self, stale: &Connection<S>, limit: Duration) {
        if self
            .current()
            .is_some_and(|open| open.activity.is(&stale.activity))
        {
            self.attempt(limit);
        }
    }

    /// Stops using the failed connection. A newer connection stays in use.
    pub(crate) fn forget(&self, failed: &Connection<S>) {
        self.state.send_if_modified(|state| {
            state
                .open
                .take_if(|open| open.activity.is(&failed.activity));
            false
        });
    }

    /// Starts an attempt, unless one is running that began within `limit` and the allowance.
    fn attempt(&self, limit: Duration) -> Failure<E> {
        let (report, mut failure) = watch::channel(None);
        self.state.send_if_modified(|state| {
            let attempts = state.attempts.get_or_insert_with(|| Attempts {
                newest: None,
                long: None,
                stop: CancellationToken::new().drop_guard(),
            });
            if let Some((began, newest)) = &attempts.newest
                && is_running(newest)
                && began.elapsed() < limit + self.round_trip.allowance()
            {
                failure = newest.clone();
                return false;
            }
            attempts.newest = Some((Instant::now(), failure.clone()));
            let mut limit = limit;
            if !attempts.long.as_ref().is_some_and(is_running) {
                attempts.long = Some(failure.clone());
                limit = limit.max(LONG_ATTEMPT);
            }
            let stop = attempts.stop.token().clone();
            tokio::spawn(stop.run_until_cancelled_owned(self.open(limit, report)));
            false
        });
        failure
    }

    /// The task of one attempt. It does not keep the connector alive.
    fn open(
        &self,
        limit: Duration,
        report: watch::Sender<Option<E>>,
    ) -> impl Future<Output = ()> + use<S, E> {
        let address = self.address.clone();
        let dial = Arc::clone(&self.dial);
        let greet = self.greet;
        let round_trip = self.round_trip.clone();
        let state = Arc::downgrade(&self.state);
        async move {
            let opening = async {
                let generation = dial.generation();
                let activity = Activity::new();
                let channel =
                    connect_over(&address, Arc::clone(&dial), &round_trip, &activity).await?;
                let local = dial.local_address();
                let began = Instant::now();
                let stub = greet(channel).await?;
                round_trip.record(began.elapsed());
                Ok::<_, E>(Connection {
                    stub,
                    activity,
                    round_trip: round_trip.clone(),
                    generation,
                    local,
                })
            };
            match (round_trip.within(limit, opening).await, state.upgrade()) {
                (Some(Ok(open)), Some(state)) => {
                    state.send_modify(|state| (state.open, state.attempts) = (Some(open), None));
                }
                (Some(Err(error)), _) => drop(report.send_replace(Some(error))),
                _ => {}
            }
        }
    }
}
