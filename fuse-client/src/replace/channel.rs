//! Sends messages and descriptors over a Unix socket. All calls block.
//!
//! A message is one byte with descriptors, of which the first is a file in memory that holds the JSON. So a message of
//! any size arrives whole or not at all, and the sender never waits for the receiver.

use super::messages::ReplaceMessage;
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use std::fs::File;
use std::io::{self, BufReader, ErrorKind, IoSlice, IoSliceMut, Seek, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// Room for the most descriptors that a message has.
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(4));

#[derive(Debug)]
pub(super) struct ReplaceChannel(pub(super) UnixStream);

/// Whether the error means that the other process has closed the channel.
pub(super) fn is_closed(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::BrokenPipe | ErrorKind::ConnectionReset
    )
}

pub(super) fn unexpected() -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        "the other process has sent an unexpected message",
    )
}

impl ReplaceChannel {
    pub(super) fn send(
        &self,
        message: &ReplaceMessage,
        descriptors: &[BorrowedFd<'_>],
    ) -> io::Result<()> {
        let mut text = File::from(memfd_create("qsfs-replace", MemfdFlags::CLOEXEC)?);
        text.write_all(&serde_json::to_vec(message)?)?;
        text.rewind()?;
        let all = [&[text.as_fd()], descriptors].concat();
        let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
        let mut control = SendAncillaryBuffer::new(&mut space);
        let fits = control.push(SendAncillaryMessage::ScmRights(&all));
        assert!(fits, "a message has too many descriptors");
        sendmsg(
            &self.0,
            &[IoSlice::new(&[0])],
            &mut control,
            SendFlags::NOSIGNAL,
        )?;
        Ok(())
    }

    pub(super) fn receive(&self, limit: Duration) -> io::Result<(ReplaceMessage, Vec<OwnedFd>)> {
        self.0.set_read_timeout(Some(limit))?;
        let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut byte = [0];
        let mut data = [IoSliceMut::new(&mut byte)];
        match retry_on_intr(|| recvmsg(&self.0, &mut data, &mut control, RecvFlags::CMSG_CLOEXEC)) {
            Ok(received) if received.bytes == 0 => {
                return Err(io::Error::new(
                    ErrorKind::BrokenPipe,
                    "the other process has ended",
                ));
            }
            Err(rustix::io::Errno::AGAIN) => {
                let text = format!(
                    "the other process has not answered for {} s",
                    limit.as_secs()
                );
                return Err(io::Error::new(ErrorKind::TimedOut, text));
            }
            received => received?,
        };
        let Some(RecvAncillaryMessage::ScmRights(mut descriptors)) = control.drain().next() else {
            return Err(unexpected());
        };
        let text = File::from(descriptors.next().ok_or_else(unexpected)?);
        let message = serde_json::from_reader(BufReader::new(text))?;
        Ok((message, descriptors.collect()))
    }
}
