//! Runs each call to its end even if the caller gives up, and gives errors their gRPC codes. Only one call runs at a
//! time for each volume or snapshot.

use parking_lot::Mutex;
use qsfs_proto::ErrorKind;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tonic::{Code, Response, Status};

/// The limit on concurrent calls. It is above the number of pods on a node, and below the number of the runtime's
/// blocking threads.
const RUNNING_MAX: usize = 256;

pub(crate) type Reply<T> = Result<Response<T>, Status>;
type BusyNames = Arc<Mutex<BTreeSet<String>>>;

pub(crate) struct Calls<S> {
    pub(crate) service: Arc<S>,
    busy: BusyNames,
    running: Arc<Semaphore>,
}

/// A lock on the names of volumes or snapshots. Other calls for these names are refused until it is dropped.
struct Claim {
    busy: BusyNames,
    names: Vec<String>,
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.busy.lock().retain(|name| !self.names.contains(name));
    }
}

impl<S: Send + Sync + 'static> Calls<S> {
    pub(crate) fn new(service: S) -> Self {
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
        Ok(Claim {
            busy: Arc::clone(&self.busy),
            names,
        })
    }

    /// Runs `work`, and refuses other calls for `names` in the meantime. The work has a thread of its own and may
    /// block.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        names: Vec<String>,
        work: impl AsyncFnOnce(&S) -> anyhow::Result<T> + Send + 'static,
    ) -> Reply<T> {
        let permit = Arc::clone(&self.running)
            .try_acquire_owned()
            .map_err(|_| Status::unavailable("too many calls are running; try again"))?;
        let claim = self.claim(names)?;
        let service = Arc::clone(&self.service);
        let running = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let outcome = Handle::current()
                .block_on(work(&service))
                .map_err(status_of);
            if let Err(status) = &outcome {
                tracing::warn!(names = ?claim.names, code = ?status.code(), "{}", status.message());
            }
            drop(claim);
            outcome
        });
        running
            .await
            .map_err(|error| Status::internal(error.to_string()))?
            .map(Response::new)
    }
}

fn status_of(error: anyhow::Error) -> Status {
    error.downcast().unwrap_or_else(|error| {
        Status::new(
            code_of(qsfs_admin::kind_of(&error)),
            qsfs_admin::message(&error),
        )
    })
}

fn code_of(kind: ErrorKind) -> Code {
    match kind {
        ErrorKind::Usage | ErrorKind::WrongKey => Code::InvalidArgument,
        ErrorKind::NoSuchVolume => Code::NotFound,
        ErrorKind::Held => Code::FailedPrecondition,
        ErrorKind::PolicyUnmet => Code::ResourceExhausted,
        // This code tells Kubernetes that the call may be half done.
        _ => Code::Unavailable,
    }
}

/// Whether a mount failed because another writer has the volume, the volume no longer exists, or the key is wrong. The
/// error may be a gRPC status from the driver that runs the mounts.
pub(crate) fn is_refusal(error: &anyhow::Error) -> bool {
    match error.downcast_ref::<Status>() {
        Some(status) => [
            Code::FailedPrecondition,
            Code::NotFound,
            Code::InvalidArgument,
        ]
        .contains(&status.code()),
        None => matches!(
            qsfs_admin::kind_of(error),
            ErrorKind::Held | ErrorKind::NoSuchVolume | ErrorKind::WrongKey
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use qsfs_proto::api::MetadError;

    #[test]
    fn the_grpc_code_follows_from_the_kind_of_a_cause() {
        for (error, code) in [
            (MetadError::NoSuchVolume("a".into()), Code::NotFound),
            (MetadError::PolicyUnmet("a".into()), Code::ResourceExhausted),
            (MetadError::NoQuorum("a".into()), Code::Unavailable),
            (MetadError::Invalid("a".into()), Code::Unavailable),
        ] {
            assert_eq!(
                status_of(anyhow::Error::new(error).context("staging")).code(),
                code
            );
        }
        assert_eq!(
            status_of(Status::aborted("busy").into()).code(),
            Code::Aborted
        );
    }
}
