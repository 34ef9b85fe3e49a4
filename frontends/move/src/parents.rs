//! Creates the missing parents of the destination.
//!
//! Files are often private only because a directory above them is, such as a home. Each private parent of the source
//! passes its rights to the new parent of the same name, or else to the innermost new parent, which other users are
//! least likely to share. That directory is closed from the moment of its creation, so an interruption opens nothing.

use super::attributes;
use super::reporter::MoveReporter;
use anyhow::{Context as _, bail};
use std::fs::DirBuilder;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::Path;

/// The bits of a mode that let the group or others enter a directory.
const SHARED_BITS: u32 = 0o011;

pub(super) fn create(
    source: &Path,
    destination: &Path,
    reporter: &dyn MoveReporter,
) -> anyhow::Result<()> {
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
    if let Some(foreign) = foreign_parent(source, &private, destination) {
        bail!(
            "{} is a private directory of another user, who would get the private files of {}; give it to root and \
             open it for all, or choose another destination",
            foreign.display(),
            source.display()
        );
    }
    let heir_of = |parent: &Path| {
        let namesake = missing
            .iter()
            .rfind(|dir| dir.file_name() == parent.file_name());
        namesake.or(missing.first())
    };
    for dir in missing.iter().rev() {
        let mut models = private.clone();
        models.retain(|parent| heir_of(parent) == Some(dir));
        match create_like(dir, &models, reporter) {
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
        reporter.notice(&format!(
            "{} admits fewer users than {}; as after `mv`, only their own rights protect the files there",
            parent.display(),
            destination.display()
        ));
    }
    Ok(())
}

/// Returns a private parent of the destination whose owner is none of those of a source that has `private` parents. An
/// earlier move may have created it for another home.
fn foreign_parent<'a>(source: &Path, private: &[&Path], destination: &'a Path) -> Option<&'a Path> {
    let owner = |dir: &Path| dir.metadata().ok().map(|found| found.uid());
    let owners = Vec::from_iter(private.iter().chain([&source]).flat_map(|dir| owner(dir)));
    let is_foreign = |dir: &&Path| {
        owner(dir).is_some_and(|user| user != 0 && !owners.contains(&user))
            && dir
                .metadata()
                .is_ok_and(|found| found.mode() & SHARED_BITS == 0)
    };
    let parents = destination.ancestors().skip(1);
    parents.filter(|_| !private.is_empty()).find(is_foreign)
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

fn create_like(dir: &Path, models: &[&Path], reporter: &dyn MoveReporter) -> io::Result<()> {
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
    reporter.notice(&format!(
        "{} is created as a private directory, because {} is private",
        dir.display(),
        innermost.display()
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::reporter::Notices;
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn a_private_parent_passes_its_rights_to_its_namesake_or_the_innermost_new_parent() {
        for (destination, private, notice) in [
            (
                "volume/homes/anna/photos",
                Some("volume/homes/anna"),
                "is created as a private directory",
            ),
            (
                "volume/old/disk/photos",
                Some("volume/old/disk"),
                "is created as a private directory",
            ),
            ("volume/photos", None, "admits fewer users"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let path = |name: &str| dir.path().join(name);
            for (name, mode) in [
                ("", 0o755),
                ("volume", 0o755),
                ("anna", 0o700),
                ("anna/photos", 0o755),
            ] {
                fs::create_dir_all(path(name)).unwrap();
                fs::set_permissions(path(name), Permissions::from_mode(mode)).unwrap();
            }
            let notices = Notices::default();
            create(&path("anna/photos"), &path(destination), &notices).unwrap();
            let closed = Path::new(destination).ancestors().skip(1);
            let closed = closed.filter(|parent| is_private(&dir.path().join(parent)));
            assert_eq!(
                Vec::from_iter(closed),
                Vec::from_iter(private.map(Path::new))
            );
            let notices = notices.0.take();
            assert!(
                matches!(&notices[..], [only] if only.contains(notice)),
                "{notices:?}"
            );
        }
    }
}
