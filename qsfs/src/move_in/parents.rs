//! Creates the missing parents of the destination.
//!
//! Files are often private only because a directory above them is, such as a home. Each private parent of the source
//! passes its rights to the new parent of the same name, or else to the topmost new parent. That directory is closed
//! from the moment of its creation, so an interruption opens nothing.

use super::attributes;
use crate::output::{notice, printable};
use anyhow::Context as _;
use std::fs::DirBuilder;
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

pub(super) fn create(source: &Path, destination: &Path) -> anyhow::Result<()> {
    // Both lists begin with the innermost directory.
    let private: Vec<_> = source
        .ancestors()
        .skip(1)
        .filter(|dir| is_private(dir))
        .collect();
    let missing: Vec<_> = destination
        .ancestors()
        .skip(1)
        .take_while(|dir| !dir.exists())
        .collect();
    let heir_of = |parent: &Path| {
        let namesake = missing
            .iter()
            .rfind(|dir| dir.file_name() == parent.file_name());
        namesake.or(missing.last())
    };
    for dir in missing.iter().rev() {
        let mut models = private.clone();
        models.retain(|parent| heir_of(parent) == Some(dir));
        match create_like(dir, &models) {
            // Another move may create the same parents.
            Err(error)
                if error.kind() == ErrorKind::AlreadyExists
                    && dir.is_dir()
                    && (models.is_empty() || is_private(dir)) => {}
            created => created.with_context(|| format!("creating {}", dir.display()))?,
        }
    }
    if let Some(parent) = private.first()
        && !destination
            .ancestors()
            .chain([source])
            .any(|dir| is_as_private(dir, parent))
    {
        notice(&printable(&format!(
            "{} admits fewer users than {}; as after `mv`, only their own rights protect the files there",
            parent.display(),
            destination.display()
        )));
    }
    Ok(())
}

fn is_as_private(dir: &Path, model: &Path) -> bool {
    let is_more_open = model
        .metadata()
        .and_then(|original| attributes::is_more_open(model, &original, dir));
    matches!(is_more_open, Ok(false))
}

fn is_private(dir: &Path) -> bool {
    !attributes::is_public(dir).unwrap_or(false)
}

fn create_like(dir: &Path, models: &[&Path]) -> io::Result<()> {
    let Some((innermost, others)) = models.split_first() else {
        return DirBuilder::new().create(dir);
    };
    let original = innermost.metadata()?;
    let mut is_strictest = true;
    for other in others {
        is_strictest &= !attributes::is_more_open(other, &other.metadata()?, innermost)?;
    }
    DirBuilder::new().mode(0o700).create(dir)?;
    // The directory remains closed if no single model has all restrictions.
    attributes::copy_access(innermost, &original, dir, is_strictest)?;
    notice(&printable(&format!(
        "{} is created as a private directory, because {} is private",
        dir.display(),
        innermost.display()
    )));
    Ok(())
}
