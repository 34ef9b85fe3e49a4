//! What the owner has written, and which losses each file must survive.
//!
//! This is kept from the answers that the owner has got, and never from the records of the cluster.

use crate::household::Name;
use std::collections::BTreeMap;
use std::time::SystemTime;

/// How far a file is confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Safety {
    /// Its write has failed, the owner has removed it, or more was lost than it had to survive.
    Excused,
    /// `fsync` has returned, so it survives while its writer keeps its system disk.
    Synced,
    /// `qsfs sync --allow-degraded` has returned, so it also survives while no data disk is lost.
    Pushed,
    /// It has reached its policy, or a tail at two homes.
    Protected,
}

#[derive(Debug)]
pub(crate) struct Photo {
    pub(crate) volume: Name,
    pub(crate) bytes: usize,
    /// The machine that has written it, while that has the same system disk.
    pub(crate) writer: Option<Name>,
    pub(crate) safety: Safety,
    /// When the owner first saw it pushed.
    pub(crate) pushed: Option<SystemTime>,
}

#[derive(Debug, Default)]
pub(crate) struct Album(pub(crate) BTreeMap<String, Photo>);

impl Album {
    /// Adds a photo that is not written yet, and returns its name.
    pub(crate) fn add(&mut self, volume: Name, bytes: usize) -> String {
        let name = format!("{:04}.jpg", self.0.len());
        self.0.insert(
            name.clone(),
            Photo {
                volume,
                bytes,
                writer: None,
                safety: Safety::Excused,
                pushed: None,
            },
        );
        name
    }

    pub(crate) fn photo(&mut self, name: &str) -> &mut Photo {
        self.0.get_mut(name).expect("the album has this photo")
    }

    /// The bytes of a photo, which do not compress.
    pub(crate) fn content(&self, name: &str) -> Vec<u8> {
        let mut content = vec![0; self.0[name].bytes];
        blake3::Hasher::new()
            .update(name.as_bytes())
            .finalize_xof()
            .fill(&mut content);
        content
    }

    /// The photos of a volume for which `is_wanted` holds, without the excused ones.
    pub(crate) fn names(&self, volume: Name, is_wanted: impl Fn(&Photo) -> bool) -> Vec<String> {
        let owed = self
            .0
            .iter()
            .filter(|(_, photo)| photo.volume == volume && photo.safety > Safety::Excused);
        owed.filter(|(_, photo)| is_wanted(photo))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Notes that these files were in a mount when its tail or, at the time `pushed`, a push was confirmed.
    pub(crate) fn confirm(&mut self, names: &[String], safety: Safety, pushed: Option<SystemTime>) {
        for (_, photo) in self.0.iter_mut().filter(|(name, _)| names.contains(name)) {
            if photo.safety > Safety::Excused {
                photo.safety = photo.safety.max(safety);
                photo.pushed = photo.pushed.or(pushed);
            }
        }
    }

    /// Notes that a system disk was lost, or has gone back in time.
    pub(crate) fn lose_system_disk(&mut self, machine: Name) {
        for photo in self
            .0
            .values_mut()
            .filter(|photo| photo.writer == Some(machine))
        {
            photo.writer = None;
            if photo.safety == Safety::Synced {
                photo.safety = Safety::Excused;
            }
        }
    }

    /// Notes that a data disk was lost, or has gone back in time. The cache of a writer keeps what is not protected.
    pub(crate) fn lose_data_disk(&mut self) {
        for photo in self
            .0
            .values_mut()
            .filter(|photo| photo.safety == Safety::Pushed)
        {
            photo.safety = if photo.writer.is_some() {
                Safety::Synced
            } else {
                Safety::Excused
            };
            photo.pushed = None;
        }
    }
}
