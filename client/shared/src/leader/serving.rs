//! Serves the connections of the mounts.

use super::lock_queue::{LockQueue, LockRequest};
use super::{Leader, MemberLink};
use crate::connection::{self, Connection, ConnectionError, Receiver, Sender, Side};
use crate::protocol::{
    Answer, BULK_KEEPALIVE, Hello, KNOWS_MARKS, Reply, Request, ToLeader, ToMount, UPLOAD_BYTES_MAX,
};
use futures::StreamExt;
use qsfs_fs::namespace::MountId;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc};

/// The limit on the connections that have not proven the key yet. Further connections are closed at once.
const UNPROVEN_MAX: usize = 256;
/// The time within which a connection must prove the key.
const PROOF_WAIT_MAX: Duration = Duration::from_secs(30);

type Outcome<T = ()> = Result<T, ConnectionError>;

impl Leader {
    pub(super) async fn accept_connections(self: &Arc<Self>) {
        let unproven = Arc::new(Semaphore::new(UNPROVEN_MAX));
        let mut streams = self.host.accept(self.epoch);
        while let Some(stream) = streams.next().await {
            let Ok(permit) = Arc::clone(&unproven).try_acquire_owned() else {
                continue;
            };
            let (key, epoch) = (self.host.key(), self.epoch);
            self.spawn_connection(async move {
                let _permit = permit;
                let mut connection = connection::secure(stream, Side::Leader, key, epoch).await?;
                Ok((connection.1.receive().await?, connection))
            });
        }
    }

    /// Returns a connection to this leader for its own mount.
    pub(crate) fn connect_locally(self: &Arc<Self>) -> Connection<ToLeader, ToMount> {
        let (mounts_end, mut connection) = connection::local();
        self.spawn_connection(async move { Ok((connection.1.receive().await?, connection)) });
        mounts_end
    }

    /// Serves the connection that `opening` yields together with its first message.
    fn spawn_connection(
        self: &Arc<Self>,
        opening: impl Future<Output = Outcome<(ToLeader, Connection<ToMount, ToLeader>)>>
        + Send
        + 'static,
    ) {
        let leader = Arc::clone(self);
        let serving = async move {
            let opened = tokio::time::timeout(PROOF_WAIT_MAX, opening).await;
            let outcome = match opened.unwrap_or(Err(ConnectionError::Silent)) {
                Ok((ToLeader::Hello(hello), connection)) => {
                    leader.serve_control(hello, connection).await
                }
                Ok((ToLeader::Attach(mount, link), connection)) => {
                    leader.serve_bulk(mount, link, connection).await
                }
                Ok(_) => Err(ConnectionError::malformed("it does not begin a connection")),
                Err(error) => Err(error),
            };
            if let Err(error) = outcome {
                tracing::debug!(%error, "a connection of a shared mount has ended");
            }
        };
        tokio::spawn(self.stopped.clone().run_until_cancelled_owned(serving));
    }

    async fn serve_control(
        self: &Arc<Self>,
        hello: Hello,
        (mut sender, receiver): Connection<ToMount, ToLeader>,
    ) -> Outcome {
        let (outbox, messages) = mpsc::unbounded_channel();
        let applied = hello.applied;
        let (link, welcome) = match self.admit(hello, outbox).await {
            Ok(admitted) => admitted,
            Err(refusal) => return sender.send(ToMount::Refused(refusal)).await,
        };
        let _close = link.closed.drop_guard_ref();
        let sending = async {
            sender.send(ToMount::Welcome(welcome)).await?;
            self.send_messages(link.mount, sender, messages, applied)
                .await
        };
        let outcome = tokio::select! {
            biased;
            () = link.closed.cancelled() => Ok(()),
            outcome = sending => outcome,
            outcome = self.receive_messages(&link, receiver, None) => outcome,
        };
        link.staged.lock().clear();
        outcome
    }

    async fn serve_bulk(
        self: &Arc<Self>,
        mount: MountId,
        number: u64,
        (mut sender, receiver): Connection<ToMount, ToLeader>,
    ) -> Outcome {
        let link = self.link_of(mount, number).ok_or(ConnectionError::Closed)?;
        let _close = link.closed.drop_guard_ref();
        let (replies, mut waiting) = mpsc::channel(1);
        let sending = async {
            while let Some(reply) = waiting.recv().await {
                sender.send(reply).await?;
            }
            Ok(())
        };
        tokio::select! {
            biased;
            () = link.closed.cancelled() => Ok(()),
            outcome = sending => outcome,
            outcome = self.receive_messages(&link, receiver, Some(&replies)) => outcome,
        }
    }

    /// Sends the records after `sent`, what is settled, and the messages of the outbox. A message follows the records
    /// that existed before it: a mount that gets a lock or a read lease must know of all earlier operations.
    async fn send_messages(
        &self,
        mount: MountId,
        mut sender: Sender<ToMount>,
        mut outbox: mpsc::UnboundedReceiver<ToMount>,
        mut sent: u64,
    ) -> Outcome {
        let mut records_due = self.records_due.subscribe();
        let mut settled = self.settled.subscribe();
        let mut announced = 0;
        let mut messages = Vec::new();
        loop {
            messages.extend(std::iter::from_fn(|| outbox.try_recv().ok()));
            let settled_now = settled.borrow_and_update().for_mount(mount);
            let last = self.recent.newest();
            while sent < last
                && let Some((first, records)) = self.recent.after(sent)
            {
                sent = first + records.len() as u64 - 1;
                sender.send(ToMount::Records(first, records)).await?;
            }
            if settled_now > announced {
                announced = settled_now;
                sender.send(ToMount::Settled(settled_now)).await?;
            }
            for message in std::mem::take(&mut messages) {
                sender.send(message).await?;
            }
            tokio::select! {
                biased;
                Some(message) = outbox.recv() => messages.push(message),
                _ = records_due.changed() => {}
                _ = settled.changed() => {}
            }
        }
    }

    /// Handles the messages of one connection in their order. `bulk_replies` is set for the bulk connection.
    async fn receive_messages(
        self: &Arc<Self>,
        link: &Arc<MemberLink>,
        mut receiver: Receiver<ToLeader>,
        bulk_replies: Option<&mpsc::Sender<ToMount>>,
    ) -> Outcome {
        let mut uploaded = Vec::new();
        // The mount itself notices when the control connection fails.
        let silence_max = bulk_replies.map_or(Duration::MAX, |_| BULK_KEEPALIVE + self.ttl);
        loop {
            let message = receiver.receive_within(silence_max).await?;
            self.update_member(link, |_| ());
            match message {
                ToLeader::Ping(orphans) => self.grant_read_lease(link, orphans),
                ToLeader::KeepAlive => {}
                ToLeader::KnowsQuestions => link.questions.allow(),
                ToLeader::OwnerAnswer(number, answer) => link.questions.deliver(number, answer),
                ToLeader::KnowsDelegations => link.delegations.allow(),
                ToLeader::Delegation(number, answer) => link.delegations.deliver(number, answer),
                ToLeader::Offer(offer) => {
                    self.update_member(link, |member| member.offer = offer);
                }
                ToLeader::Received(sequence) => {
                    self.update_member(link, |member| {
                        member.received = member.received.max(sequence)
                    });
                    self.advance();
                }
                ToLeader::Upload(data) if uploaded.len() + data.len() <= UPLOAD_BYTES_MAX => {
                    if uploaded.is_empty() {
                        self.host.prepare_push();
                    }
                    uploaded.extend_from_slice(&data);
                }
                ToLeader::Request(number, Request::Stage(lengths)) => {
                    self.stage(link, number, std::mem::take(&mut uploaded), lengths);
                }
                ToLeader::Request(
                    number,
                    Request::Read {
                        datafile,
                        offset,
                        bytes,
                    },
                ) => {
                    let answer = self.read(datafile, offset, bytes);
                    let reply = ToMount::Reply(
                        number,
                        Reply {
                            sequence: 0,
                            answer,
                        },
                    );
                    let replies = bulk_replies.ok_or(ConnectionError::malformed(
                        "a read needs the bulk connection",
                    ))?;
                    replies
                        .send(reply)
                        .await
                        .map_err(|_| ConnectionError::Closed)?;
                }
                ToLeader::Request(number, request) => self.handle(link, number, request).await,
                ToLeader::Cancel(number) => {
                    link.staged.lock().remove(&number);
                    self.change_locks(link, |locks| locks.cancel(link, number));
                }
                ToLeader::Holds(lock) => {
                    self.change_locks(link, |locks| locks.confirm(link.mount, lock))
                }
                ToLeader::Hello(_) | ToLeader::Attach(..) | ToLeader::Upload(_) => {
                    return Err(ConnectionError::malformed(
                        "it is out of place, or too long",
                    ));
                }
            }
        }
    }

    async fn handle(self: &Arc<Self>, link: &Arc<MemberLink>, number: u64, request: Request) {
        let answer = match request {
            Request::Call { slot, number, call } => {
                let answer = self.execute(link, (slot, number), &call, None).await;
                self.settle_now();
                answer
            }
            Request::Lock(lock, mode) => {
                let request = LockRequest {
                    link: Arc::clone(link),
                    number,
                    lock,
                    mode,
                    since: self.host.now(),
                };
                return self.change_locks(link, |locks| locks.add(request));
            }
            Request::Unlock(range) => {
                self.change_locks(link, |locks| locks.unlock(link.mount, range));
                return link.answer(number, Answer::Done(0));
            }
            Request::Settle => {
                self.settle_now();
                Answer::Done(KNOWS_MARKS)
            }
            Request::Command(command) => {
                return self.answer_later(link, number, async move |leader, _| {
                    Answer::Data(leader.host.run_command(command).await)
                });
            }
            // The queued operations that the call waits for may arrive after it.
            Request::CallBehind {
                slot,
                number: call_number,
                call,
                order,
            } => {
                return self.answer_later(link, number, async move |leader, link| {
                    leader
                        .execute(&link, (slot, call_number), &call, Some(&order))
                        .await
                });
            }
            Request::Recall(roots, expired) => {
                return self.answer_later(link, number, async move |leader, _| {
                    leader.recall(&roots, expired).await
                });
            }
            Request::AskOwner(question) => {
                return self.answer_later(link, number, async move |leader, _| {
                    leader.ask_owner(question).await
                });
            }
            Request::Delegation(root, time) => {
                return self.answer_later(link, number, async move |leader, _| {
                    let granted = leader.ask_for_delegation(root, time).await;
                    granted.map_or(Answer::Done(0), Answer::Delegation)
                });
            }
            Request::Leave => match self.remove_member(link).await {
                Ok(()) => Answer::Done(0),
                Err(_) => Answer::Again,
            },
            Request::Pause => {
                self.pause_member(link);
                Answer::Done(0)
            }
            Request::Stage(_) | Request::Read { .. } => Answer::failed(libc::EINVAL),
        };
        self.reply(link, number, answer);
    }

    /// Answers a request in a task of its own, so that the next messages need not wait for it.
    fn answer_later<W: Future<Output = Answer> + Send + 'static>(
        self: &Arc<Self>,
        link: &Arc<MemberLink>,
        number: u64,
        work: impl FnOnce(Arc<Self>, Arc<MemberLink>) -> W,
    ) {
        let work = work(Arc::clone(self), Arc::clone(link));
        let (leader, link) = (Arc::clone(self), Arc::clone(link));
        tokio::spawn(link.closed.clone().run_until_cancelled_owned(async move {
            let answer = work.await;
            leader.settle_now();
            leader.reply(&link, number, answer);
        }));
    }

    /// Sends an answer that holds once all operations so far are settled.
    fn reply(&self, link: &MemberLink, number: u64, answer: Answer) {
        link.answer_after(self.applied(), number, answer);
    }

    /// Changes the locks unless the link has ended, because the next link has replaced the locks of the mount.
    fn change_locks(&self, link: &MemberLink, change: impl FnOnce(&mut LockQueue)) {
        let mut state = self.state.lock();
        if !link.closed.is_cancelled() {
            change(&mut state.locks);
        }
        drop(state);
        self.advance();
    }
}
