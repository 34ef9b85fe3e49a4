//! Tells which paths below a directory have changed since some position.
//!
//! From the first question on, the namespace keeps its newest events in memory. They name only inodes and directory
//! entries, so that operations stay cheap. The paths are found when the events are read, in the tree as it is then.
//! A directory that is created or removed stands for all that is below it, because it may have been moved.

mod known_paths;

pub use known_paths::KnownPaths;

use super::{Action, Ino, Namespace, NamespaceError, Operation, RenameMode};
use std::collections::{HashSet, VecDeque};
use std::fmt;
use std::str::FromStr;

/// The number of events that are kept. Each takes about 80 bytes.
const EVENTS_MAX: usize = 1 << 18;

/// A directory, and a name in it.
type Place = (Ino, Box<[u8]>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Event {
    Created(Place),
    /// The name now leads to a file that was elsewhere.
    MovedTo(Place),
    Removed(Place),
    Modified(Ino),
}

/// The newest events, each with the number of its operation.
#[derive(Debug)]
pub(super) struct Feed {
    /// Tells this feed from those of other processes and histories.
    id: u64,
    /// All events after this operation are kept.
    complete_after: u64,
    newest_position: u64,
    events: VecDeque<(u64, Event)>,
}

impl Feed {
    fn add(&mut self, sequence: u64, event: Event) {
        // The many writes to a file between two positions are one event.
        self.events
            .pop_back_if(|(at, last)| *at > self.newest_position && *last == event);
        self.events.push_back((sequence, event));
        if self.events.len() > EVENTS_MAX {
            self.complete_after = self.events.pop_front().map_or(0, |(sequence, _)| sequence);
        }
    }
}

/// How far a reader has got. It holds for one directory, and for as long as the process of the mount runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FeedPosition {
    feed: u64,
    directory: Ino,
    sequence: u64,
}

impl FeedPosition {
    /// Returns the number of the last operation that the reader knows of.
    pub const fn sequence(self) -> u64 {
        self.sequence
    }
}

impl fmt::Display for FeedPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:x}-{:x}-{:x}",
            self.feed, self.directory.0, self.sequence
        )
    }
}

/// A text is no [`FeedPosition`].
#[derive(Debug, thiserror::Error)]
#[error("this is not a position that `qsfs watch` has printed")]
pub struct PositionError;

impl FromStr for FeedPosition {
    type Err = PositionError;

    fn from_str(text: &str) -> Result<Self, PositionError> {
        let text = text.trim_matches(|letter: char| letter.is_whitespace() || letter == '\u{feff}');
        let numbers = text
            .split('-')
            .map(|part| u64::from_str_radix(part, 16).ok());
        match numbers.collect::<Option<Vec<_>>>().as_deref() {
            Some(&[feed, directory, sequence]) => Ok(Self {
                feed,
                directory: Ino(directory),
                sequence,
            }),
            _ => Err(PositionError),
        }
    }
}

/// What has happened to a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathEvent {
    /// The path leads to a new file, or to one that was elsewhere.
    Created,
    /// The contents or the attributes have changed.
    Modified,
    /// The path was removed, or its file was moved away.
    Removed,
}

/// Paths, relative to a directory and in the order of their changes.
type PathEvents = Vec<(PathEvent, Vec<u8>)>;

impl Namespace {
    /// Adds the events of an operation. The caller holds the lock of the operations.
    pub(super) fn note_in_feed(&self, operation: &Operation) {
        let mut feed = self.feed.lock();
        let Some(feed) = feed.as_mut().filter(|_| !self.shows_snapshot()) else {
            return;
        };
        let sequence = operation.sequence;
        let place = |parent: &Ino, name: &[u8]| (*parent, name.into());
        for action in operation.actions() {
            let event = match action {
                // A file without a name has this name within the operation that creates it.
                Action::Create { name, .. } if name == b"/" => break,
                Action::Create { parent, name, .. } | Action::Link { parent, name, .. } => {
                    Event::Created(place(parent, name))
                }
                Action::Unlink { parent, name, .. } | Action::Rmdir { parent, name } => {
                    Event::Removed(place(parent, name))
                }
                Action::Rename {
                    parent,
                    name,
                    new_parent,
                    new_name,
                    mode,
                    ..
                } => {
                    feed.add(
                        sequence,
                        match mode {
                            RenameMode::Exchange => Event::MovedTo(place(parent, name)),
                            _ => Event::Removed(place(parent, name)),
                        },
                    );
                    Event::MovedTo(place(new_parent, new_name))
                }
                // Reading a file is no change.
                Action::SetAttr {
                    mode: None,
                    uid: None,
                    gid: None,
                    size: None,
                    mtime: None,
                    ..
                } => continue,
                Action::SetAttr { ino, .. }
                | Action::Write { ino, .. }
                | Action::Punch { ino, .. }
                | Action::SetXattr { ino, .. }
                | Action::RemoveXattr { ino, .. }
                | Action::SetFlags { ino, .. }
                | Action::Share { to: ino, .. } => Event::Modified(*ino),
                Action::BeginRestore { .. } | Action::ContinueRestore | Action::RestartRestore => {
                    feed.events.clear();
                    feed.complete_after = sequence;
                    continue;
                }
                _ => continue,
            };
            feed.add(sequence, event);
        }
    }

    /// Ends all positions, because the rows are replaced.
    pub(super) fn break_feed(&self) {
        *self.feed.lock() = None;
    }

    /// Returns the present position for a directory. Events are kept from now on. A feed that begins here gets the id
    /// `random`.
    #[doc(hidden)]
    pub fn feed_position(&self, directory: Ino, random: u64) -> FeedPosition {
        self.while_locked(|| {
            let sequence = self.applied_sequence();
            let begin = || Feed {
                id: random,
                complete_after: sequence,
                newest_position: sequence,
                events: VecDeque::new(),
            };
            let mut feed = self.feed.lock();
            let feed = feed.get_or_insert_with(begin);
            feed.newest_position = sequence;
            FeedPosition {
                feed: feed.id,
                directory,
                sequence,
            }
        })
    }

    /// Returns the changes between two positions, or `None` if they are not known. Blocking.
    #[doc(hidden)]
    pub fn read_feed(
        &self,
        (since, position): (FeedPosition, FeedPosition),
        known: &mut KnownPaths,
    ) -> Result<Option<PathEvents>, NamespaceError> {
        let is_continued = |feed: &&Feed| {
            (feed.id, position.feed, position.directory)
                == (since.feed, since.feed, since.directory)
                && (feed.complete_after..=position.sequence).contains(&since.sequence)
        };
        let events = self.feed.lock().as_ref().filter(is_continued).map(|feed| {
            let after = |last| {
                feed.events
                    .partition_point(|(sequence, _)| *sequence <= last)
            };
            let events = feed
                .events
                .range(after(since.sequence)..after(position.sequence));
            events.map(|(_, event)| event.clone()).collect::<Vec<_>>()
        });
        let changes = events.map(|events| {
            known.learn(self, (since, position), &events)?;
            self.changes_of(&events, known)
        });
        changes.transpose()
    }

    fn changes_of(
        &self,
        events: &[Event],
        known: &mut KnownPaths,
    ) -> Result<PathEvents, NamespaceError> {
        let mut changes = Vec::new();
        // The reader looks at a path only after the whole page has happened, so one mention of it is enough.
        let mut mentioned = HashSet::new();
        for event in events {
            let (kind, paths) = match event {
                Event::Created(place) | Event::MovedTo(place) => {
                    (PathEvent::Created, Vec::from_iter(known.path(self, place)?))
                }
                Event::Removed(place) => {
                    (PathEvent::Removed, Vec::from_iter(known.path(self, place)?))
                }
                Event::Modified(ino) => (PathEvent::Modified, known.paths_of(self, *ino)?),
            };
            for path in paths {
                if mentioned.insert(path.clone()) || kind != PathEvent::Modified {
                    changes.push((kind, path));
                }
            }
        }
        Ok(changes)
    }
}
