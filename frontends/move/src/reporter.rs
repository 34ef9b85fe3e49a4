//! How a move tells its user what happens.

use qsfs_volume::control::Progress;

/// Receives the messages and the progress of a move.
pub trait MoveReporter {
    /// Receives a remark, such as the reason for which a path stays. The names in it may have control characters.
    fn notice(&self, text: &str);

    /// Asks the user, and returns whether the move shall go on. It does if nobody is there to answer.
    fn confirm(&self, _question: &str) -> std::io::Result<bool> {
        Ok(true)
    }

    /// Receives the progress of the push of a batch, and `None` when the wait for it has ended.
    fn storing(&self, progress: Option<&Progress>);
}

/// Keeps the remarks for a test.
#[cfg(test)]
#[derive(Default)]
pub(crate) struct Notices(pub(crate) std::cell::RefCell<Vec<String>>);

#[cfg(test)]
impl MoveReporter for Notices {
    fn notice(&self, text: &str) {
        self.0.borrow_mut().push(text.to_owned());
    }

    fn storing(&self, _: Option<&Progress>) {}
}
