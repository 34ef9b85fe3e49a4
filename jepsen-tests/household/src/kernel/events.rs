//! Tells the scheduler which descriptors have become ready.

use super::ThreadId;
use super::mounts::MountId;
use mio::unix::SourceFd;
use mio::{Interest, Poll, Token};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

/// Who is interested in a descriptor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    Thread(ThreadId),
    Connection(u64),
    Mount(MountId),
}

impl Source {
    fn token(self) -> u64 {
        match self {
            Self::Thread(id) => id.0 * 3,
            Self::Connection(id) => id * 3 + 1,
            Self::Mount(id) => id.0 * 3 + 2,
        }
    }

    fn of(token: u64) -> Self {
        match token % 3 {
            0 => Self::Thread(ThreadId(token / 3)),
            1 => Self::Connection(token / 3),
            _ => Self::Mount(MountId(token / 3)),
        }
    }
}

pub(super) struct Events {
    epoll: Poll,
    found: mio::Events,
}

impl Events {
    pub(super) fn new() -> Self {
        Self {
            epoll: Poll::new().expect("creating an epoll"),
            found: mio::Events::with_capacity(1024),
        }
    }

    /// Reports each change of one of the simulator's own sockets, until that is closed.
    pub(super) fn watch_changes(&self, socket: &impl AsRawFd, source: Source) {
        self.watch(socket, PollFlags::POLLIN | PollFlags::POLLOUT, source);
    }

    /// Reports when a descriptor becomes ready. A duplicate must be given to [`Self::forget`] before it is closed.
    pub(super) fn watch(&self, descriptor: &impl AsRawFd, wanted: PollFlags, source: Source) {
        let interest =
            match [PollFlags::POLLIN, PollFlags::POLLOUT].map(|event| wanted.contains(event)) {
                [true, true] => Interest::READABLE | Interest::WRITABLE,
                [false, true] => Interest::WRITABLE,
                [_, false] => Interest::READABLE,
            };
        let token = Token(usize::try_from(source.token()).expect("ids are small"));
        let registry = self.epoll.registry();
        registry
            .register(&mut SourceFd(&descriptor.as_raw_fd()), token, interest)
            .expect("watching a descriptor");
    }

    pub(super) fn forget(&self, descriptor: &impl AsRawFd) {
        let registry = self.epoll.registry();
        registry
            .deregister(&mut SourceFd(&descriptor.as_raw_fd()))
            .expect("the descriptor is watched");
    }

    /// Returns what has become ready, in an order that does not depend on Linux.
    pub(super) fn ready(&mut self) -> Vec<Source> {
        self.epoll
            .poll(&mut self.found, Some(Duration::ZERO))
            .expect("asking an epoll");
        let mut sources: Vec<Source> = self
            .found
            .iter()
            .map(|event| Source::of(event.token().0 as u64))
            .collect();
        sources.sort_unstable();
        sources.dedup();
        sources
    }
}

/// Whether a descriptor has one of these events now, or has failed or was hung up.
pub(super) fn is_ready(descriptor: impl AsFd, wanted: PollFlags) -> bool {
    poll(
        &mut [PollFd::new(descriptor.as_fd(), wanted)],
        PollTimeout::ZERO,
    ) == Ok(1)
}
