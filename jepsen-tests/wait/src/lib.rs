//! How the tests of all crates wait: for a condition, with a deadline that only a hanging test reaches. Nothing here is
//! offered to other programs, so all is hidden.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// The deadline: far above what any condition needs, so that a slow machine does not fail a test.
#[doc(hidden)]
pub const PATIENCE: Duration = Duration::from_secs(90);
/// The pause between two checks of a condition within the process.
const PAUSE: Duration = Duration::from_millis(5);

/// What the check of a condition returns: a `bool`, an `Option`, or a `Result` whose error says what is wrong.
#[doc(hidden)]
pub trait Check {
    /// What the wait returns.
    type Found;

    /// Returns an error unless the condition holds.
    fn found(self) -> Result<Self::Found, String>;
}

impl Check for bool {
    type Found = ();

    fn found(self) -> Result<(), String> {
        self.then_some(()).found()
    }
}

impl<T> Check for Option<T> {
    type Found = T;

    fn found(self) -> Result<T, String> {
        self.ok_or_else(|| "it is not so".to_owned())
    }
}

impl<T, E: Display> Check for Result<T, E> {
    type Found = T;

    fn found(self) -> Result<T, String> {
        self.map_err(|error| error.to_string())
    }
}

/// Repeats a check until its condition holds. It follows Tokio's clock, which may be paused.
///
/// # Panics
/// After [`PATIENCE`].
#[doc(hidden)]
pub async fn until<C: Check>(what: &str, check: impl AsyncFnMut() -> C) -> C::Found {
    within(PATIENCE, what, check).await
}

/// As [`until`], with another deadline.
#[doc(hidden)]
pub async fn within<C: Check>(
    patience: Duration,
    what: &str,
    mut check: impl AsyncFnMut() -> C,
) -> C::Found {
    let began = tokio::time::Instant::now();
    loop {
        match check().await.found() {
            Ok(found) => return found,
            Err(complaint) if began.elapsed() > patience => give_up(patience, what, &complaint),
            Err(_) => {}
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// As [`until`], for a thread.
#[track_caller]
#[doc(hidden)]
pub fn block_until<C: Check>(what: &str, check: impl FnMut() -> C) -> C::Found {
    block_within(PATIENCE, |_| PAUSE, what, check)
}

/// As [`block_until`], with the deadline and the pauses of [`poll`].
#[track_caller]
#[doc(hidden)]
pub fn block_within<C: Check>(
    patience: Duration,
    pause: impl Fn(Duration) -> Duration,
    what: &str,
    mut check: impl FnMut() -> C,
) -> C::Found {
    match poll(patience, pause, || check().found()) {
        Ok(found) => found,
        Err(complaint) => give_up(patience, what, &complaint),
    }
}

/// Repeats a check until it succeeds, and returns its last error after `patience`. `pause` gets the time that has
/// passed, and returns the time until the next check.
#[doc(hidden)]
pub fn poll<T, E>(
    patience: Duration,
    pause: impl Fn(Duration) -> Duration,
    mut check: impl FnMut() -> Result<T, E>,
) -> Result<T, E> {
    let began = Instant::now();
    loop {
        match check() {
            Err(_) if began.elapsed() < patience => std::thread::sleep(pause(began.elapsed())),
            outcome => return outcome,
        }
    }
}

#[track_caller]
fn give_up(patience: Duration, what: &str, complaint: &str) -> ! {
    panic!("waited {patience:?} in vain: {what}; last seen: {complaint}")
}
