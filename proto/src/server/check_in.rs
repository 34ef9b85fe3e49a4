//! The leader's side of [check-ins](crate::check_in).

use super::accept::ConnectedPeer;
use super::{Consistency, MetadService};
use crate::api::ProcessReport;
use crate::check_in::DatedReport;
use crate::wire::pb;
use futures::stream::{self, Stream};
use futures::{FutureExt as _, StreamExt as _};
use std::future::ready;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// The newest report that the service has accepted on one connection.
#[derive(Debug, Default)]
pub(super) struct ConnectionReport(Mutex<Option<AcceptedReport>>);

#[derive(Debug)]
struct AcceptedReport {
    report: DatedReport,
    /// Whether it repeats the report before it. Repeating the counters of a busy process would distort their rates.
    is_idle: bool,
}

impl ConnectionReport {
    /// Runs `answering`, which passes the report to the service, and keeps the report if that succeeds.
    pub(super) async fn keep<T, E>(
        &self,
        report: ProcessReport,
        answering: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        // Meanwhile, no check-in may replace the new report by the former one.
        let former = self.lock().take();
        let is_idle = former.is_some_and(|former| former.report.is_repeated_by(&report));
        let report = DatedReport::new(report);
        let answer = answering.await?;
        *self.lock() = Some(AcceptedReport { report, is_idle });
        Ok(answer)
    }

    fn lock(&self) -> MutexGuard<'_, Option<AcceptedReport>> {
        // A panic under the lock cannot leave the state inconsistent.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Repeats the report of an idle process, and returns the index of the log. The caller must have confirmed that this
/// node leads. It never waits, because it must not delay the renewal of a lease.
pub(super) fn answer(service: &dyn MetadService, caller: &ConnectedPeer) -> Option<u64> {
    let peer = caller.peer.as_ref()?;
    let name = caller.name.as_deref().unwrap_or(&peer.subject);
    let kept = caller.report.lock();
    let report = kept.as_ref().filter(|kept| kept.is_idle)?.report.repeated();
    let repeating = service.directory()?.report(peer, name, report);
    repeating.now_or_never()?.ok()?;
    let fresh = service.barrier(Consistency::Stale).now_or_never()?.ok()?;
    Some(fresh.applied)
}

/// Adds the answers to an agent's check-ins to its orders. The stream ends with the orders.
pub(super) fn with_answers(
    orders: impl Stream<Item = pb::AgentOrder>,
    check_ins: mpsc::Receiver<()>,
    service: Arc<dyn MetadService>,
    caller: ConnectedPeer,
) -> impl Stream<Item = pb::AgentOrder> {
    let answers = ReceiverStream::new(check_ins).filter_map(move |()| {
        let service = Arc::clone(&service);
        let caller = caller.clone();
        async move {
            service.report_barrier().await.ok()?;
            Some(pb::AgentOrder {
                kind: None,
                log_index: Some(answer(&*service, &caller)?),
            })
        }
    });
    let orders = orders.map(Some).chain(stream::once(ready(None)));
    stream::select(orders, answers.map(Some)).scan((), |(), order| ready(order))
}
