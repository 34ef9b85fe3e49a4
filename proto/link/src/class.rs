//! The classes of traffic, which determine what is sent first.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// The urgency of a transfer. More urgent classes compare as smaller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Class {
    /// Small requests and the tail, for which a remote `fsync` waits.
    Urgent,
    /// A read for which a program waits.
    Read,
    /// The push of new data from a client to the backends.
    Push,
    /// Data that a program will probably read soon.
    ReadAhead,
    /// Repairs, compaction, checks and backups.
    Background,
}

impl Class {
    /// All classes, the most urgent one first. `class as usize` is the index in this list.
    pub const ALL: [Self; 5] = [
        Self::Urgent,
        Self::Read,
        Self::Push,
        Self::ReadAhead,
        Self::Background,
    ];

    /// The name by which a client tells a server the class of a connection.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Urgent => "urgent",
            Self::Read => "read",
            Self::Push => "push",
            Self::ReadAhead => "read-ahead",
            Self::Background => "background",
        }
    }

    /// Looks up a class by its name, ignoring case.
    pub fn named(name: &[u8]) -> Option<Self> {
        let mut all = Self::ALL.into_iter();
        all.find(|class| class.name().as_bytes().eq_ignore_ascii_case(name))
    }
}

/// The class of a connection, which can be changed while the connection is in use. Clones share the value.
#[derive(Debug, Clone)]
pub struct SharedClass {
    index: Arc<AtomicUsize>,
    has_reverse_queue: Arc<AtomicBool>,
}

impl SharedClass {
    /// Creates a shared value that starts as `class`.
    pub fn new(class: Class) -> Self {
        Self {
            index: Arc::new(AtomicUsize::new(class as usize)),
            has_reverse_queue: Arc::default(),
        }
    }

    /// Returns the class that was set last.
    pub fn get(&self) -> Class {
        Class::ALL[self.index.load(Ordering::Relaxed)]
    }

    /// Changes the class for all clones.
    pub fn set(&self, class: Class) {
        self.index.store(class as usize, Ordering::Relaxed);
    }

    /// Declares that the peer forwards what it receives. Its acknowledgements then wait in the queue of its uplink,
    /// which lengthens the round trip but is no reason to send less.
    pub fn expect_reverse_queue(&self) {
        self.has_reverse_queue.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_reverse_queue(&self) -> bool {
        self.has_reverse_queue.load(Ordering::Relaxed)
    }
}
