//! Requests of commands to the control socket of a mount.

use crate::progress;
use qsfs_admin::last_push;
use qsfs_volume::control::{Answer, Client, ControlError, Progress, Request};

/// Sends a request, and shows the progress of the push meanwhile.
pub(crate) async fn ask_with_progress(
    verb: &str,
    client: &Client,
    request: &Request,
) -> Result<Answer, ControlError> {
    let bar = progress::push(verb);
    let answer = client
        .ask(request, |step: Progress| {
            bar.set_length(step.total_bytes);
            bar.set_position(step.done_bytes);
            bar.set_message(last_push::describe(&step));
        })
        .await;
    bar.finish_and_clear();
    answer
}
