//! A test proxy that withholds selected messages from a node.

use std::{
    future::{pending, ready},
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
};

use futures_util::future::BoxFuture;
use larder_core::{
    ErrorKind, PeerService, Version,
    behind::RecordsReply,
    claim::{ControlCall, ControlMessage, ControlReply},
    internal::WatchCall,
    peer::{PeerResponse, PeerWrite, ReceivedGet},
};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::*;

/// Wraps a node's service and withholds all gets and selected control calls. Their senders never get a response.
pub(crate) struct MessageFilter {
    service: Arc<dyn PeerService>,
    should_withhold: fn(&ControlCall) -> bool,
    is_disabled: AtomicBool,
    rejection: Mutex<Option<Error>>,
    call_count: AtomicUsize,
    withheld: Mutex<Vec<ControlMessage>>,
    next_page: Mutex<Option<oneshot::Receiver<()>>>,
    next_write_delay: Mutex<Option<Duration>>,
    /// The longest stall in milliseconds, and the source of the stalls.
    stalls: Mutex<Option<(u64, fastrand::Rng)>>,
}

impl MessageFilter {
    pub(crate) fn install(cluster: &Cluster, index: usize, should_withhold: fn(&ControlCall) -> bool) -> Arc<Self> {
        let service = cluster.nodes[index].service(Protocol::Grpc);
        let this = Arc::new(Self {
            service,
            should_withhold,
            is_disabled: AtomicBool::new(false),
            rejection: Mutex::default(),
            call_count: AtomicUsize::new(0),
            withheld: Mutex::default(),
            next_page: Mutex::default(),
            next_write_delay: Mutex::default(),
            stalls: Mutex::default(),
        });
        cluster.network.add(cluster.nodes[index].name().clone(), this.clone());
        this
    }

    /// Lets all further messages through.
    pub(crate) fn disable(&self) {
        self.is_disabled.store(true, Ordering::Relaxed);
    }

    /// Rejects the selected calls instead, with an error that names no refusal.
    pub(crate) fn reject(&self) {
        self.reject_with(Error::new(ErrorKind::Invalid, "unknown call"));
    }

    pub(crate) fn reject_with(&self, error: Error) {
        *self.rejection.lock() = Some(error);
    }

    /// Lets all further messages through, but delays each control call and its reply, so that they overtake each other.
    pub(crate) fn stall(&self, ms_max: u64, rng: fastrand::Rng) {
        self.disable();
        *self.stalls.lock() = Some((ms_max, rng));
    }

    async fn wait_out_stall(&self) {
        let ms = self.stalls.lock().as_mut().map(|(ms_max, rng)| rng.u64(..*ms_max));
        if let Some(ms) = ms {
            tokio::time::sleep(Duration::from_millis(ms)).await;
        }
    }

    /// Delays the node's next reply that contains write-behind records until the returned sender is used or dropped.
    pub(crate) fn hold_next_page(&self) -> oneshot::Sender<()> {
        let (sender, receiver) = oneshot::channel();
        *self.next_page.lock() = Some(receiver);
        sender
    }

    /// Lets the next write arrive after `delay`. Its sender learns at once that the outcome is unknown.
    pub(crate) fn delay_next_write(&self, delay: Duration) {
        *self.next_write_delay.lock() = Some(delay);
    }

    async fn forward(&self, request: ControlMessage) -> Result<ControlReply, Error> {
        self.wait_out_stall().await;
        let reply = self.service.control(request).await;
        self.wait_out_stall().await;
        let reply = reply?;
        let has_records = matches!(&reply, ControlReply::Records(RecordsReply::Page(page)) if !page.records.is_empty());
        let held = self.next_page.lock().take_if(|_| has_records);
        if let Some(held) = held {
            let _released = held.await;
        }
        Ok(reply)
    }

    /// Returns the number of control calls sent to the node, including withheld ones, but not the periodic ones about
    /// locks.
    pub(crate) fn call_count(&self) -> usize {
        self.call_count.load(Ordering::Relaxed)
    }

    pub(crate) fn withheld_count(&self) -> usize {
        self.withheld.lock().len()
    }

    /// Delivers the withheld control calls to the node.
    pub(crate) async fn deliver(&self) {
        self.try_to_deliver().await.unwrap();
    }

    /// Delivers only the first withheld call, and returns the reply.
    pub(crate) async fn deliver_first(&self) -> ControlReply {
        let first = self.withheld.lock().remove(0);
        self.service.control(first).await.unwrap()
    }

    /// Like [`Self::deliver`], but stops at a call that the node refuses.
    pub(crate) async fn try_to_deliver(&self) -> Result<(), Error> {
        let withheld = std::mem::take(&mut *self.withheld.lock());
        assert!(!withheld.is_empty());
        for request in withheld {
            self.service.control(request).await?;
        }
        Ok(())
    }
}

impl PeerService for MessageFilter {
    fn serve_get(&self, question: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        if self.is_disabled.load(Ordering::Relaxed) { self.service.serve_get(question) } else { Box::pin(pending()) }
    }

    fn write(&self, request: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        let Some(delay) = self.next_write_delay.lock().take() else { return self.service.write(request) };
        let service = self.service.clone();
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            service.write(request).await
        });
        Box::pin(ready(Err(Error::new(ErrorKind::Indeterminate, "the connection broke"))))
    }

    fn control(&self, request: ControlMessage) -> BoxFuture<'_, Result<ControlReply, Error>> {
        if !matches!(request.call, ControlCall::Watch(WatchCall::Promise | WatchCall::Survey)) {
            self.call_count.fetch_add(1, Ordering::Relaxed);
        }
        if self.is_disabled.load(Ordering::Relaxed) || !(self.should_withhold)(&request.call) {
            return Box::pin(self.forward(request));
        }
        if let Some(error) = self.rejection.lock().clone() {
            return Box::pin(ready(Err(error)));
        }
        self.withheld.lock().push(request);
        Box::pin(pending())
    }
}
