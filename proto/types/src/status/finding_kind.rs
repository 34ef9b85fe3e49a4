//! The kinds of findings, and their names as text.

mod table;
#[cfg(test)]
mod tests;

use std::fmt;
use std::str::FromStr;
pub use table::FindingKind;

/// This version knows no finding of the given name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("no finding is called {name}")]
#[non_exhaustive]
pub struct UnknownFinding {
    name: String,
}

impl fmt::Display for FindingKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for FindingKind {
    type Err = UnknownFinding;

    fn from_str(name: &str) -> Result<Self, UnknownFinding> {
        let kind = Self::ALL.iter().find(|kind| kind.name() == name);
        kind.copied().ok_or_else(|| UnknownFinding {
            name: name.to_owned(),
        })
    }
}
