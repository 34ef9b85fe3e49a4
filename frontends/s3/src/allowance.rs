//! Limits what all requests take together.

use s3s::{S3Result, s3_error};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A request that gets no share in this time is refused.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// An amount, of which a quarter is left to requests with an access key.
pub(crate) struct Allowance {
    all: Arc<Semaphore>,
    anonymous: Arc<Semaphore>,
}

/// A part of an allowance, which returns when this is dropped.
pub(crate) struct Share(Vec<OwnedSemaphorePermit>);

/// Bytes that keep their share until the last of them is sent.
pub(crate) struct HeldBytes<S>(pub(crate) Vec<u8>, pub(crate) S);

impl<S> AsRef<[u8]> for HeldBytes<S> {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Allowance {
    pub(crate) fn new(amount: u32) -> Self {
        let semaphore = |amount| Arc::new(Semaphore::new(amount as usize));
        Self {
            all: semaphore(amount),
            anonymous: semaphore(amount / 4 * 3),
        }
    }

    pub(crate) async fn take(&self, amount: u32, has_key: bool) -> S3Result<Share> {
        let taking = async {
            let mut permits = Vec::new();
            for semaphore in &[&self.anonymous, &self.all][usize::from(has_key)..] {
                permits.extend(Arc::clone(semaphore).acquire_many_owned(amount).await);
            }
            Share(permits)
        };
        tokio::time::timeout(WAIT_MAX, taking).await.map_err(|_| {
            s3_error!(
                SlowDown,
                "The gateway has too many requests at once. Repeat the request later."
            )
        })
    }
}

impl Share {
    pub(crate) fn shrink_to(&mut self, amount: usize) {
        for permit in &mut self.0 {
            drop(permit.split(permit.num_permits().saturating_sub(amount)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn anonymous_requests_leave_a_part_to_those_with_a_key() -> S3Result {
        let allowance = Allowance::new(8);
        let mut anonymous = allowance.take(6, false).await?;
        assert!(allowance.take(1, false).await.is_err());
        let _signed = allowance.take(2, true).await?;
        assert!(allowance.take(1, true).await.is_err());
        anonymous.shrink_to(1);
        allowance.take(5, false).await.map(drop)
    }
}
