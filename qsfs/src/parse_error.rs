//! The error of the parsers for the values of options.

/// Says what is wrong with a value and how to write it. clap puts the name of the option in front.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ParseError(String);

impl ParseError {
    pub(crate) fn new(text: impl ToString) -> Self {
        Self(text.to_string())
    }
}
