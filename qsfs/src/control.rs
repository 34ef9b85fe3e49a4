//! Requests of commands to the control socket of a mount.

use crate::progress;
use qsfs_volume::control::requests::Call;
use qsfs_volume::control::{Client, ControlError};

/// Sends a request, and shows the progress of the push meanwhile.
pub(crate) async fn call_with_progress<C: Call>(
    verb: &str,
    client: &Client,
    request: C,
) -> Result<C::Output, ControlError> {
    let bar = progress::push(verb);
    let answer = client
        .call_with_progress(request, |step| progress::show_push(&bar, &step))
        .await;
    bar.finish_and_clear();
    answer
}
