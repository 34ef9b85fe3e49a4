//! Turns a step into small ones that are one request of the kernel each. A crash may end the history after any request,
//! so the state after each one must be known.

use crate::soak::model::ExpectedTree;
use crate::soak::plan::{FILLER, FilePlace, SoakStep};

/// Sizes and offsets stay below this, so that every mount can be read whole after each event.
const BYTES_MAX: u64 = 96 << 10;
/// The kernel may split a write at the end of its first page.
const PAGE_BYTES: u64 = 4_096;

/// The small steps. The caller first creates the directory of [`target`], which is a request too.
pub(super) fn requests(step: &SoakStep, tree: &ExpectedTree) -> Vec<SoakStep> {
    let empty = |file| SoakStep::Truncate { file, bytes: 0 };
    let size = |file| {
        tree.file(file)
            .map_or(0, |file| tree.contents(file).bytes())
    };
    let mut step = step.clone();
    let (first, rest) = match step {
        // Events kill mounts, and the volume is never full.
        SoakStep::Kill { .. } | SoakStep::Append { file: FILLER, .. } => return Vec::new(),
        SoakStep::RemoveDirectory { directory } => {
            let files = tree.files().map(|(file, _)| file);
            let files = files.filter(|file| file.directory == directory);
            let removals = files.map(|file| SoakStep::Remove { file });
            return removals.chain([step]).collect();
        }
        SoakStep::Write {
            file,
            offset,
            bytes,
            seed,
        } => (empty(file), write(file, offset % BYTES_MAX, bytes, seed)),
        SoakStep::Append { file, bytes, seed } => {
            (empty(file), write(file, size(file), bytes, seed))
        }
        SoakStep::Replace { file, bytes, seed } => {
            return [vec![empty(file)], write(file, 0, bytes, seed)].concat();
        }
        SoakStep::Publish { file, bytes, seed } => {
            let bytes = bytes % BYTES_MAX;
            let seed = seed * 2;
            let publish = SoakStep::Publish { file, bytes, seed };
            return vec![SoakStep::Remove { file }, publish];
        }
        SoakStep::Truncate {
            file,
            ref mut bytes,
        } => {
            *bytes %= BYTES_MAX;
            (empty(file), vec![step])
        }
        SoakStep::Copy {
            to,
            ref mut from_offset,
            ref mut offset,
            ..
        } => {
            *from_offset %= BYTES_MAX;
            *offset %= BYTES_MAX;
            (empty(to), vec![step])
        }
        SoakStep::PunchHole { ref mut offset, .. } => {
            *offset %= BYTES_MAX;
            return vec![step];
        }
        _ => return vec![step],
    };
    let is_new = target(&first).is_some_and(|file| tree.file(file).is_none());
    is_new.then_some(first).into_iter().chain(rest).collect()
}

fn write(file: FilePlace, offset: u64, bytes: u64, seed: u64) -> Vec<SoakStep> {
    let bytes = bytes % BYTES_MAX;
    let first = bytes.min(offset.next_multiple_of(PAGE_BYTES) - offset);
    let parts = [
        (offset, first, seed * 2),
        (offset + first, bytes - first, seed * 2 + 1),
    ];
    let parts = parts.into_iter().filter(|(_, bytes, _)| *bytes > 0);
    let part = |(offset, bytes, seed)| SoakStep::Write {
        file,
        offset,
        bytes,
        seed,
    };
    parts.map(part).collect()
}

/// The name that a small step may create.
pub(super) fn target(step: &SoakStep) -> Option<FilePlace> {
    match *step {
        SoakStep::Truncate { file, .. } | SoakStep::Publish { file, .. } => Some(file),
        SoakStep::Link { to, .. } | SoakStep::Rename { to, .. } => Some(to),
        _ => None,
    }
}
