//! Findings that are sent to a webhook or a command.
