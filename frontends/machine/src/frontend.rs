//! What a set-up needs from the program around it: a user to talk to, signals, and the parsers of other commands.

use crate::services::Service;
use tokio::sync::mpsc;

/// The program that runs a set-up.
pub trait Frontend: Send + Sync {
    /// Shows a result, which ends with a line break.
    fn print(&self, text: &str) -> anyhow::Result<()>;

    /// Shows the plan of a change that was carried out.
    fn print_applied(&self, plan: &str) -> anyhow::Result<()>;

    /// Shows a line that is no result, such as a warning.
    fn notice(&self, text: &str);

    /// Returns the user's answer, or `None` if it is empty or nobody can be asked.
    fn ask(&self, question: &str) -> anyhow::Result<Option<String>>;

    /// Returns why the command of a mount or a gateway would refuse these options, if it would.
    fn refusal_of_options(&self, service: Service, words: &[String]) -> Option<String>;

    /// Keeps the signals that stop a process from killing it, and returns a channel with a message for each.
    fn stop_signals(&self) -> anyhow::Result<mpsc::Receiver<()>>;
}

/// A frontend without a terminal, which accepts all options and keeps the notices.
#[cfg(test)]
#[derive(Default)]
pub(crate) struct RecordingFrontend(pub(crate) parking_lot::Mutex<Vec<String>>);

#[cfg(test)]
impl Frontend for RecordingFrontend {
    fn print(&self, _: &str) -> anyhow::Result<()> {
        Ok(())
    }

    fn print_applied(&self, _: &str) -> anyhow::Result<()> {
        Ok(())
    }

    fn notice(&self, text: &str) {
        self.0.lock().push(text.to_owned());
    }

    fn ask(&self, _: &str) -> anyhow::Result<Option<String>> {
        Ok(None)
    }

    fn refusal_of_options(&self, _: Service, _: &[String]) -> Option<String> {
        None
    }

    fn stop_signals(&self) -> anyhow::Result<mpsc::Receiver<()>> {
        Ok(mpsc::channel(1).1)
    }
}
