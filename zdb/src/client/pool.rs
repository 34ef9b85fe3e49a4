//! The connections to one namespace. Enforces deadlines and the byte budget, and replaces failed
//! connections.

use super::connection::{ZdbConnection, server_text};
use super::pipeline::{Pipeline, Request};
use super::{ClientConfig, ClientError};
use redis::Value;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;
use tokio::sync::{Mutex, Semaphore, SemaphorePermit};

/// The byte budget is counted in units of this size.
const BUDGET_UNIT: usize = 1024;

/// The kind of a request, which determines its connection and budget.
#[derive(Debug, Clone, Copy)]
pub(super) enum RequestClass {
    /// A request or answer with a value of about this size.
    Data(usize),
    /// A small request. It uses a separate connection, so that values do not delay it.
    Control,
}

/// Whether a command is repeated on a new connection if the old one broke before the answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Retry {
    /// The command is idempotent: repeat it once.
    Once,
    /// Repeating the command could change the result.
    Never,
}

#[derive(Debug)]
pub(super) struct Pool {
    config: ClientConfig,
    /// The first slot is for control requests, the others are for data.
    slots: Vec<ConnectionSlot>,
    budget: Semaphore,
    budget_units: usize,
    generations: AtomicU64,
}

#[derive(Debug, Default)]
struct ConnectionSlot {
    state: Mutex<ConnectionSlotState>,
    busy: AtomicUsize,
}

#[derive(Debug, Default)]
struct ConnectionSlotState {
    connection: Option<ZdbConnection>,
    failure: Option<(Instant, ClientError)>,
}

/// Counts an operation on its slot until dropped.
struct BusyGuard<'a>(&'a AtomicUsize);

impl Drop for BusyGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

enum RequestFailure {
    /// The server answered with an error.
    Refused(String),
    /// The connection broke before the answer.
    Broken(String),
    /// The deadline passed.
    TimedOut,
}

impl Pool {
    pub(super) fn new(config: ClientConfig) -> Self {
        let budget_units = (config.inflight_bytes / BUDGET_UNIT).max(1);
        Self {
            slots: (0..=config.connections.max(1))
                .map(|_| ConnectionSlot::default())
                .collect(),
            budget: Semaphore::new(budget_units),
            budget_units,
            generations: AtomicU64::new(0),
            config,
        }
    }

    pub(super) fn endpoint(&self) -> &str {
        &self.config.endpoint
    }

    pub(super) fn namespace(&self) -> &str {
        &self.config.namespace
    }

    /// Send a request and wait for its answer. An error answer becomes an error.
    pub(super) async fn request(
        &self,
        request: Request,
        class: RequestClass,
        retry: Retry,
    ) -> Result<Value, ClientError> {
        let _admitted = self.admit(class).await?;
        let slot = self.slot(class);
        slot.busy.fetch_add(1, Ordering::Relaxed);
        let _busy = BusyGuard(&slot.busy);
        let mut broken = None;
        loop {
            let first = broken.is_none();
            let (pipeline, generation) = match (self.connected(slot).await, broken) {
                (Ok(connection), _) => connection,
                // The first attempt may have been executed, so the outcome is unknown.
                (Err(_), Some(reason)) => return Err(self.error(RequestFailure::Broken(reason))),
                (Err(error), None) => return Err(error),
            };
            let answer =
                tokio::time::timeout(self.config.request_timeout, pipeline.send(request.clone()))
                    .await;
            let failure = match answer {
                Ok(Ok(Value::ServerError(error))) => RequestFailure::Refused(server_text(&error)),
                Ok(Ok(value)) => return Ok(value),
                Ok(Err(reason)) => RequestFailure::Broken(reason),
                Err(_) => RequestFailure::TimedOut,
            };
            if !matches!(failure, RequestFailure::Refused(_)) {
                // Later answers would be matched to the wrong requests.
                slot.discard(generation).await;
            }
            match failure {
                RequestFailure::Broken(reason) if first && retry == Retry::Once => {
                    broken = Some(reason);
                }
                failure => return Err(self.error(failure)),
            }
        }
    }

    /// Reserve budget for a request. Every holder releases its budget by its own deadline, so
    /// waiting for twice as long means overload.
    async fn admit(&self, class: RequestClass) -> Result<Option<SemaphorePermit<'_>>, ClientError> {
        let RequestClass::Data(bytes) = class else {
            return Ok(None);
        };
        // A request larger than the whole budget takes all of it.
        let units = bytes.div_ceil(BUDGET_UNIT).clamp(1, self.budget_units);
        let units = u32::try_from(units).unwrap_or(u32::MAX);
        let time_limit = self.config.request_timeout * 2;
        let room = tokio::time::timeout(time_limit, self.budget.acquire_many(units)).await;
        let busy = || ClientError::Unreachable {
            endpoint: self.config.endpoint.clone(),
            reason: format!(
                "too many requests in progress: no capacity for {bytes} more bytes within {time_limit:?}"
            ),
        };
        match room {
            Ok(Ok(permit)) => Ok(Some(permit)),
            Ok(Err(_)) | Err(_) => Err(busy()),
        }
    }

    fn slot(&self, class: RequestClass) -> &ConnectionSlot {
        let (control, data) = self.slots.split_at(1);
        match class {
            RequestClass::Control => &control[0],
            RequestClass::Data(_) => data
                .iter()
                .min_by_key(|slot| slot.busy.load(Ordering::Relaxed))
                .unwrap_or(&control[0]),
        }
    }

    async fn connected(&self, slot: &ConnectionSlot) -> Result<(Pipeline, u64), ClientError> {
        let requested_at = Instant::now();
        let mut state = slot.state.lock().await;
        if state
            .connection
            .as_ref()
            .is_some_and(ZdbConnection::is_closed)
        {
            state.connection = None;
        }
        if state.connection.is_none() {
            // Callers that waited during a failed attempt share its error instead of each trying
            // again.
            if let Some((when, error)) = &state.failure
                && *when >= requested_at
            {
                return Err(error.clone());
            }
            let generation = self.generations.fetch_add(1, Ordering::Relaxed);
            match ZdbConnection::open(&self.config, generation).await {
                Ok(connection) => {
                    state.failure = None;
                    state.connection = Some(connection);
                }
                Err(error) => {
                    state.failure = Some((Instant::now(), error.clone()));
                    return Err(error);
                }
            }
        }
        match &state.connection {
            Some(connection) => Ok((connection.pipeline.clone(), connection.generation)),
            None => Err(self.error(RequestFailure::Broken("no connection".to_owned()))),
        }
    }

    fn error(&self, failure: RequestFailure) -> ClientError {
        let endpoint = self.config.endpoint.clone();
        match failure {
            RequestFailure::Broken(reason) => ClientError::Timeout { endpoint, reason },
            RequestFailure::TimedOut => ClientError::Timeout {
                endpoint,
                reason: format!("no answer within {:?}", self.config.request_timeout),
            },
            RequestFailure::Refused(text) if text.starts_with("No space left") => {
                ClientError::Full { endpoint }
            }
            RequestFailure::Refused(text) if is_read_only(&text) => {
                ClientError::ReadOnly { endpoint, text }
            }
            RequestFailure::Refused(text) => ClientError::Refused { endpoint, text },
        }
    }
}

impl ConnectionSlot {
    async fn discard(&self, generation: u64) {
        let mut state = self.state.lock().await;
        if state
            .connection
            .as_ref()
            .is_some_and(|connection| connection.generation == generation)
        {
            state.connection = None;
        }
    }
}

fn is_read_only(text: &str) -> bool {
    [
        "Namespace is in read-only mode",
        "Namespace is temporarily locked",
        "Namespace is temporarily frozen",
        "Namespace is protected by worm mode",
        "Cannot delete a key when namespace is in worm mode",
    ]
    .iter()
    .any(|known| text.starts_with(known))
}
