//! [`MessageFilter`]: faults that depend on what a message says.

use std::{
    collections::BTreeMap,
    future::{pending, ready},
    sync::Arc,
    time::Duration,
};

use fastrand::Rng;
use futures_util::future::BoxFuture;
use larder_core::{
    Error, ErrorKind, PeerService, Value, Version,
    claim::{ControlCall, ControlMessage, ControlReply},
    internal::{BackupOp, EntryPage, MoveOp, MoveReply, PageRequest, WatchCall},
    peer::{PeerResponse, PeerWrite, ReceivedGet, ServeResult},
    trace::TraceHeaders,
};
use parking_lot::Mutex;
use tokio::{
    sync::{oneshot, watch},
    time::sleep,
};

type CallSelector = fn(&ControlCall) -> bool;
type ReplySelector = fn(&ControlReply) -> bool;

/// Stands between a node and the requests of its peers. It lets everything through until the test says otherwise.
pub struct MessageFilter {
    service: Arc<dyn PeerService>,
    state: Mutex<FilterState>,
    holds_responses: watch::Sender<bool>,
    holds_pages: watch::Sender<bool>,
}

#[derive(Default)]
struct FilterState {
    /// The calls to withhold, for each sender or else for all.
    selectors: BTreeMap<Option<Arc<str>>, CallSelector>,
    rejection: Option<Error>,
    withheld: Vec<ControlMessage>,
    next_held_reply: Option<(ReplySelector, oneshot::Receiver<Error>)>,
    next_write_delay: Option<Duration>,
    page_delay: Option<Duration>,
    /// The longest stall in milliseconds, and the source of the stalls.
    stalls: Option<(u64, Rng)>,
    call_count: usize,
    paged_len: usize,
}

impl FilterState {
    fn selector(&self, sender: Option<&Arc<str>>) -> Option<CallSelector> {
        self.selectors.get(&sender.cloned()).or(self.selectors.get(&None)).copied()
    }
}

impl MessageFilter {
    pub(super) fn new(service: Arc<dyn PeerService>) -> Arc<Self> {
        let state = Mutex::default();
        Arc::new(Self {
            service,
            state,
            holds_responses: watch::Sender::new(false),
            holds_pages: watch::Sender::new(false),
        })
    }

    pub(super) fn withhold(&self, sender: Option<Arc<str>>, is_selected: CallSelector) {
        let mut state = self.state.lock();
        state.selectors.insert(sender, is_selected);
        state.rejection = None;
    }

    /// Withholds no further messages. The senders of those that were withheld never get a response.
    pub fn disable(&self) {
        self.state.lock().selectors.clear();
    }

    /// Rejects the selected calls instead of withholding them, with an error that names no refusal.
    pub fn reject(&self) {
        self.reject_with(Error::new(ErrorKind::Invalid, "unknown call"));
    }

    /// Like [`reject`](Self::reject), with this error.
    pub fn reject_with(&self, error: Error) {
        self.state.lock().rejection = Some(error);
    }

    /// Returns how many control calls are withheld.
    #[must_use]
    pub fn withheld_count(&self) -> usize {
        self.state.lock().withheld.len()
    }

    /// Delivers the withheld control calls to the node.
    pub async fn deliver(&self) {
        self.try_to_deliver().await.expect("the node accepts the calls");
    }

    /// Like [`deliver`](Self::deliver), but stops at a call that the node refuses.
    ///
    /// # Errors
    ///
    /// The node's refusal.
    pub async fn try_to_deliver(&self) -> Result<(), Error> {
        let withheld = std::mem::take(&mut self.state.lock().withheld);
        assert!(!withheld.is_empty(), "no call was withheld");
        for request in withheld {
            self.service.control(request).await?;
        }
        Ok(())
    }

    /// Delivers only the first withheld call, and returns the reply.
    pub async fn deliver_first(&self) -> ControlReply {
        let first = self.state.lock().withheld.remove(0);
        self.service.control(first).await.expect("the node accepts the call")
    }

    /// Delays each control call and its reply at random, so that they overtake each other.
    pub fn stall(&self, ms_max: u64, rng: Rng) {
        self.state.lock().stalls = Some((ms_max, rng));
    }

    /// Lets the node answer gets, but keeps its responses in transit.
    pub fn hold_responses(&self) {
        self.holds_responses.send_replace(true);
    }

    /// Delivers the responses that were [held](Self::hold_responses).
    pub fn release_responses(&self) {
        self.holds_responses.send_replace(false);
    }

    /// Lets the node fill the pages with which its values move, but keeps them in transit. Reads of single keys pass.
    pub fn hold_pages(&self) {
        self.holds_pages.send_replace(true);
    }

    /// Delivers the pages that were [held](Self::hold_pages), and returns once they have been stored.
    pub async fn release_pages(&self) {
        self.holds_pages.send_replace(false);
        sleep(Duration::from_millis(1)).await;
    }

    /// Lets each page of a copy that the node receives, and each request for a page of a move, arrive after `delay`.
    pub fn delay_pages(&self, delay: Duration) {
        self.state.lock().page_delay = Some(delay);
    }

    /// Keeps the next selected reply in transit until the returned sender is dropped, or sends an error in its place.
    #[must_use]
    pub fn hold_next_reply(&self, is_selected: ReplySelector) -> oneshot::Sender<Error> {
        let (sender, receiver) = oneshot::channel();
        self.state.lock().next_held_reply = Some((is_selected, receiver));
        sender
    }

    /// Lets the next write arrive after `delay`. Its sender learns at once that the outcome is unknown.
    pub fn delay_next_write(&self, delay: Duration) {
        self.state.lock().next_write_delay = Some(delay);
    }

    /// Returns how many control calls were sent to the node since this was last asked. That includes the withheld ones,
    /// but not the periodic ones about locks and the quorum.
    pub fn take_call_count(&self) -> usize {
        std::mem::take(&mut self.state.lock().call_count)
    }

    /// Returns the bytes of whole values in the pages of copies that the node has received, and of moves that it has sent.
    #[must_use]
    pub fn paged_len(&self) -> usize {
        self.state.lock().paged_len
    }

    fn count_page(&self, page: &EntryPage) {
        let values = page.entries.iter().filter_map(|entry| entry.value.as_ref());
        self.state.lock().paged_len += values.map(Value::len).sum::<usize>();
    }

    fn affects_gets(&self) -> bool {
        *self.holds_responses.borrow() || !self.state.lock().selectors.is_empty()
    }

    fn serve_one_by_one(self: Arc<Self>, requests: impl Iterator<Item = ReceivedGet>) -> Vec<ServeResult> {
        let defer = |request| {
            let this = self.clone();
            ServeResult::Later(Box::pin(async move { this.serve_get(request).await }))
        };
        requests.map(defer).collect()
    }

    async fn wait_out_stall(&self) {
        let ms = self.state.lock().stalls.as_mut().map(|(ms_max, rng)| rng.u64(..*ms_max));
        if let Some(ms) = ms {
            sleep(Duration::from_millis(ms)).await;
        }
    }

    async fn forward(&self, request: ControlMessage) -> Result<ControlReply, Error> {
        let is_fetch = matches!(request.call, ControlCall::Move { op: MoveOp::Fetch(_, PageRequest::Next { .. }), .. });
        let mut has_values = is_fetch;
        if let ControlCall::Backup { op: BackupOp::Update(update), .. } = &request.call {
            self.count_page(&update.page);
            has_values = !update.page.entries.is_empty();
        }
        let page_delay = self.state.lock().page_delay.filter(|_| has_values);
        if let Some(delay) = page_delay {
            sleep(delay).await;
        }
        self.wait_out_stall().await;
        let reply = self.service.control(request).await;
        self.wait_out_stall().await;
        let reply = reply?;
        if let ControlReply::Move(MoveReply::Page(page, _)) = &reply {
            self.count_page(page);
            if is_fetch && !page.entries.is_empty() {
                wait_while(&self.holds_pages).await;
            }
        }
        let held = self.state.lock().next_held_reply.take_if(|(is_selected, _)| is_selected(&reply));
        let Some((_, release)) = held else { return Ok(reply) };
        release.await.map_or(Ok(reply), Err)
    }
}

async fn wait_while(is_held: &watch::Sender<bool>) {
    // This cannot fail, because the filter owns the sender.
    drop(is_held.subscribe().wait_for(|is_held| !is_held).await);
}

impl PeerService for MessageFilter {
    fn serve_get(&self, request: ReceivedGet) -> BoxFuture<'_, Result<PeerResponse, Error>> {
        if self.state.lock().selector(request.asker.as_ref()).is_some() {
            return Box::pin(pending());
        }
        Box::pin(async {
            let response = self.service.serve_get(request).await;
            wait_while(&self.holds_responses).await;
            response
        })
    }

    fn serve_batch(self: Arc<Self>, requests: Vec<ReceivedGet>) -> Vec<ServeResult> {
        if self.affects_gets() {
            return self.serve_one_by_one(requests.into_iter());
        }
        self.service.clone().serve_batch(requests)
    }

    fn serve_traced_batch(self: Arc<Self>, requests: Vec<(ReceivedGet, Option<TraceHeaders>)>) -> Vec<ServeResult> {
        if self.affects_gets() {
            return self.serve_one_by_one(requests.into_iter().map(|(request, _)| request));
        }
        self.service.clone().serve_traced_batch(requests)
    }

    fn write(&self, request: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, Error>> {
        let Some(delay) = self.state.lock().next_write_delay.take() else { return self.service.write(request) };
        let service = self.service.clone();
        tokio::spawn(async move {
            sleep(delay).await;
            service.write(request).await
        });
        Box::pin(ready(Err(Error::new(ErrorKind::Indeterminate, "the connection broke"))))
    }

    fn control(&self, request: ControlMessage) -> BoxFuture<'_, Result<ControlReply, Error>> {
        let mut state = self.state.lock();
        let is_periodic = matches!(
            request.call,
            ControlCall::Vouch { .. } | ControlCall::Watch(WatchCall::Promise | WatchCall::Survey)
        );
        state.call_count += usize::from(!is_periodic);
        if !state.selector(Some(&request.from)).is_some_and(|is_selected| is_selected(&request.call)) {
            return Box::pin(self.forward(request));
        }
        if let Some(error) = state.rejection.clone() {
            return Box::pin(ready(Err(error)));
        }
        state.withheld.push(request);
        Box::pin(pending())
    }
}
