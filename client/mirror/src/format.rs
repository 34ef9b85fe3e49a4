//! The names and contents of the files of a mirror. It does no I/O.
//!
//! ```text
//! qsfs-VOLUMEID/objects/XX/NAME   one for each datafile, and two for a journal or a checkpoint
//!               lists/HASH        the names of about a thousand datafiles with file contents, twice
//!               states/NAME       the journals and the lists of one state, twice; and the marks of copiers
//! ```

pub(crate) mod catalog;
pub(crate) mod object;
pub(crate) mod state;

pub(crate) const OBJECTS_DIR: &str = "objects";
pub(crate) const LISTS_DIR: &str = "lists";
pub(crate) const STATES_DIR: &str = "states";
pub(crate) const README_FILE: &str = "README.txt";
pub(crate) const FORMAT_FILE: &str = "qsfs-format.md";
/// A mirror carries no program that reads it, because whoever keeps the mirror could make that program steal the kit.
pub(crate) const FORMAT_PAGE: &str = include_str!("../../../docs/internals/format.md");

/// Returns the name of the directory with the mirror of a volume.
pub(crate) fn volume_dir(volume: qsfs_zstor::id::VolumeId) -> String {
    format!("qsfs-{volume}")
}

/// Returns the text for somebody who finds the mirror.
pub(crate) fn readme(volume: &str) -> String {
    format!(
        "This is an encrypted copy of the QSFS volume {volume}. Only the recovery kit of that volume opens it.\n\
         \n\
         To get the files back, give the directory above this one, or s3://BUCKET/PREFIX, as TARGET:\n\
         \n\
         \x20   qsfs extract --kit {volume}.kit --from TARGET --to restored\n\
         \n\
         `qsfs recover mirror TARGET --kit {volume}.kit` with your new disks makes a whole cluster of it instead.\n\
         \n\
         Do not remove or change single files here, because the states share them. To give up the copy, remove this\n\
         whole directory. If QSFS itself cannot be had any more, {FORMAT_FILE} tells a programmer how to read it.\n"
    )
}

#[cfg(test)]
mod tests;
