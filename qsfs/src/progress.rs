//! Progress bars on standard error, shown only on a terminal.

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use qsfs_admin::last_push;
use qsfs_volume::control::Progress;
use std::io::IsTerminal;

/// Creates a progress bar that counts bytes.
pub(crate) fn bytes(verb: &str) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(Some(0), target());
    let template = "{msg:16} [{bar:30}] {bytes}/{total_bytes} {bytes_per_sec} {eta}";
    bar.set_style(ProgressStyle::with_template(template).expect("the template is right"));
    bar.set_message(verb.to_owned());
    bar
}

/// Creates a progress bar that counts things.
pub(crate) fn items(what: &str, total: u64) -> ProgressBar {
    let bar = bytes(what);
    bar.set_length(total);
    let template = "{msg:16} [{bar:30}] {human_pos}/{human_len} {eta}";
    bar.with_style(ProgressStyle::with_template(template).expect("the template is right"))
}

/// Creates a progress bar for a push. Its message says what is left, because only the mount knows the rate.
pub(crate) fn push(verb: &str) -> ProgressBar {
    let template = "{prefix} [{bar:20}] {wide_msg}";
    let style = ProgressStyle::with_template(template).expect("the template is right");
    let bar = ProgressBar::with_draw_target(Some(0), target());
    bar.with_style(style).with_prefix(verb.to_owned())
}

/// Updates a bar of [`push`].
pub(crate) fn show_push(bar: &ProgressBar, step: &Progress) {
    bar.set_length(step.total_bytes);
    bar.set_position(step.done_bytes);
    bar.set_message(last_push::describe(step));
}

/// Creates a spinner that turns by itself. The spinner is hidden if stderr is not a terminal.
pub(crate) fn spinner(message: &str) -> ProgressBar {
    let bar = ProgressBar::with_draw_target(None, target());
    bar.set_message(message.to_owned());
    bar.enable_steady_tick(std::time::Duration::from_millis(120));
    bar
}

fn target() -> ProgressDrawTarget {
    if std::io::stderr().is_terminal() {
        ProgressDrawTarget::stderr()
    } else {
        ProgressDrawTarget::hidden()
    }
}
