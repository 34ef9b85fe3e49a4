//! Runs calls to their end even if the caller gives up, one at a time for each volume or snapshot, and gives errors their codes.

use crate::exit;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tonic::{Code, Response, Status};

/// More than the pods of a node, and fewer than the blocking threads of the runtime.
const RUNNING_MAX: usize = 256;

pub(super) type Reply<T> = Result<Response<T>, Status>;
type BusyNames = Arc<Mutex<BTreeSet<String>>>;

pub(super) struct Calls<S> {
    pub(super) service: Arc<S>,
    busy: BusyNames,
    running: Arc<Semaphore>,
}

/// Names that are busy until this is dropped.
struct Claim(BusyNames, Vec<String>);

impl Drop for Claim {
    fn drop(&mut self) {
        self.0.lock().retain(|name| !self.1.contains(name));
    }
}

impl<S: Send + Sync + 'static> Calls<S> {
    pub(super) fn new(service: S) -> Self {
        Self {
            service: Arc::new(service),
            busy: BusyNames::default(),
            running: Arc::new(Semaphore::new(RUNNING_MAX)),
        }
    }

    fn claim(&self, names: Vec<String>) -> Result<Claim, Status> {
        let mut busy = self.busy.lock();
        if let Some(name) = names.iter().find(|name| busy.contains(*name)) {
            return Err(Status::aborted(format!(
                "another call for {name} is running; try again"
            )));
        }
        busy.extend(names.iter().cloned());
        Ok(Claim(Arc::clone(&self.busy), names))
    }

    /// The work has a thread of its own and may block.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        names: Vec<String>,
        work: impl AsyncFnOnce(&S) -> anyhow::Result<T> + Send + 'static,
    ) -> Reply<T> {
        let permit = Arc::clone(&self.running)
            .try_acquire_owned()
            .map_err(|_| Status::unavailable("too many calls are running; try again"))?;
        let (claim, service) = (self.claim(names)?, Arc::clone(&self.service));
        let running = tokio::task::spawn_blocking(move || {
            let (claim, _permit) = (claim, permit);
            Handle::current().block_on(work(&service)).map_err(status_of).inspect_err(|status| tracing::warn!(names = ?claim.1, code = ?status.code(), "{}", status.message()))
        });
        running
            .await
            .map_err(|error| Status::internal(error.to_string()))?
            .map(Response::new)
    }
}

fn status_of(error: anyhow::Error) -> Status {
    error.downcast().unwrap_or_else(|error| {
        let code = match exit::code_of(&error) {
            exit::USAGE | exit::WRONG_KEY => Code::InvalidArgument,
            exit::NO_SUCH_VOLUME => Code::NotFound,
            exit::HELD => Code::FailedPrecondition,
            exit::POLICY_UNMET => Code::ResourceExhausted,
            // With this code Kubernetes knows that something may be half done.
            _ => Code::Unavailable,
        };
        Status::new(code, exit::message(&error))
    })
}

/// Whether a mount has failed because another writer has the volume, or because volume or key are not what they were.
/// The error may come from the driver that runs the mounts.
pub(super) fn is_refusal(error: &anyhow::Error) -> bool {
    match error.downcast_ref::<Status>() {
        Some(status) => [
            Code::FailedPrecondition,
            Code::NotFound,
            Code::InvalidArgument,
        ]
        .contains(&status.code()),
        None => [exit::HELD, exit::NO_SUCH_VOLUME, exit::WRONG_KEY].contains(&exit::code_of(error)),
    }
}
