//! The agent's side of a session with the leader.

use super::AgentSession;
use super::connection::until_replaced;
use super::retry::OpenNode;
use crate::api::{AgentOrder, AgentReport, MetadError};
use crate::check_in::{AGENT_CHECK_IN_AFTER, CheckIns};
use crate::process::AGENT_REPORT_INTERVAL;
use crate::repeats::LastReport;
use crate::round_trip::until;
use crate::server::{CallError, SESSION_QUEUE_MAX};
use crate::wire::{Wire, error_of, pb};
use futures::StreamExt;
use futures::stream;
use qsfs_zstor::id::AgentId;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

/// Silence after which the session checks whether its connection still works. A working connection is never silent for
/// so long, because the agent's reports or check-ins are answered more often.
const QUIET: Duration = AGENT_REPORT_INTERVAL.saturating_add(Duration::from_millis(500));
/// Silence after which the leader counts as gone on a fast network.
const SILENCE_MAX: Duration = Duration::from_secs(6);

pub(super) async fn open(
    at: OpenNode,
    agent: AgentId,
    check_ins: Arc<CheckIns>,
) -> Result<AgentSession, Status> {
    let OpenNode { node, open } = at;
    let mut stub = open.stub.stub.clone();
    let frame = |kind, checks_in| pb::SessionFrame {
        kind: Some(kind),
        checks_in,
    };
    let (reports, receiver) = mpsc::channel::<AgentReport>(SESSION_QUEUE_MAX);
    let first = frame(pb::session_frame::Kind::Open(agent.to_wire()), false);
    // When the session ends, the channel of the reports is closed too.
    let ended = CancellationToken::new();
    let guard = ended.clone().drop_guard();
    let mut last = open.stub.hello.knows_repeats.then(LastReport::default);
    let mut checked_in = Instant::now();
    let rest = ReceiverStream::new(receiver)
        .map(move |report| {
            let checks_in = checked_in.elapsed() >= AGENT_CHECK_IN_AFTER;
            if checks_in {
                checked_in = Instant::now();
            }
            let kind = match &mut last {
                Some(last) => last.shorten(report.to_wire()),
                None => pb::session_frame::Kind::Report(report.to_wire()),
            };
            frame(kind, checks_in)
        })
        .take_until(ended.cancelled_owned());
    let frames = stream::once(std::future::ready(first)).chain(rest);
    let orders = stub.agent_session(frames).await?.into_inner();
    let (sender, receiver) = mpsc::channel(SESSION_QUEUE_MAX);
    tokio::spawn(async move {
        let _ended = guard;
        let given_up = || open.activity.silent_since() + SILENCE_MAX + open.round_trip.allowance();
        tokio::select! {
            () = forward_orders(orders, &sender, &check_ins) => {}
            _ = until(given_up, until_replaced(&node, &open, QUIET)) => {
                node.forget(&open);
                let silent = MetadError::Unreachable("the session broke: the leader is silent".into());
                // If the channel has no room for the reason, closing it still tells the agent that the session has
                // ended.
                drop(sender.try_send(Err(silent)));
            }
        }
    });
    Ok((reports, receiver))
}

/// Forwards orders until one side closes. An invalid order ends the session, because it would be lost otherwise.
async fn forward_orders(
    mut orders: Streaming<pb::AgentOrder>,
    sender: &mpsc::Sender<Result<AgentOrder, MetadError>>,
    check_ins: &CheckIns,
) {
    loop {
        let order = tokio::select! {
            order = orders.message() => order,
            () = sender.closed() => return,
        };
        let (order, last) = match order {
            Ok(None) => return,
            Ok(Some(pb::AgentOrder {
                kind: None,
                log_index: Some(index),
            })) => {
                check_ins.confirm(index);
                continue;
            }
            Ok(Some(order)) => match AgentOrder::from_wire(order) {
                Ok(order) => (Ok(order), false),
                Err(error) => {
                    let text = format!("metad sent an invalid order: {error}");
                    (Err(MetadError::Unreachable(text)), true)
                }
            },
            Err(status) => match error_of(&status) {
                Some(CallError::NotLeader { .. }) => return,
                Some(CallError::Refused(error) | CallError::Decided(error)) => (Err(error), true),
                None => {
                    let text = format!("the session broke: {}", status.message());
                    (Err(MetadError::Unreachable(text)), true)
                }
            },
        };
        if sender.send(order).await.is_err() || last {
            return;
        }
    }
}
