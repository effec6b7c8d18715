//! [`SimWire`]: a simulated network and origin. Each message waits here until the explorer delivers, drops or
//! duplicates it.

use std::sync::{
    Arc,
    atomic::{AtomicU64, AtomicUsize, Ordering},
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};

use super::NODES;
use crate::{
    Change, Error, LoadError, LoadRequest, Loaded, Loader, Member, NodeIdentity, PeerClient, PeerService, Store,
    Transport, Update, UpdateError, Value, Version,
    message::{
        ControlCall, ControlMessage, ControlReply, PeerError, PeerResponse, PeerWrite, ReceivedGet, TicketOp, WriteOp,
    },
    ports::transport::{Requester, SendDecision},
};

/// A message or origin operation that the explorer can schedule.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct WireStep {
    pub(super) kind: WireStepKind,
    /// The index of the sending node.
    pub(super) from: usize,
    /// The index of the receiving node.
    pub(super) to: usize,
    /// A description of the contents, used in traces and to compare states.
    pub(super) text: String,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum WireStepKind {
    /// A get request is written to the link.
    Send,
    /// A request reaches its node.
    Request,
    /// A request that may be duplicated reaches its node.
    Repeatable,
    /// The second copy of a duplicated request reaches its node.
    Duplicate,
    /// A response reaches the requester.
    Response,
    /// A load returns the row that it read earlier.
    Load,
    /// A write is applied at the origin.
    Write,
}

/// The explorer's decision for a pending step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WireAction {
    Deliver,
    Drop,
    Duplicate,
}

struct PendingWireStep {
    step: WireStep,
    id: u64,
    action_tx: oneshot::Sender<WireAction>,
}

/// The optional kinds of step that the explorer schedules. If disabled, they proceed immediately.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct WireIntercepts {
    pub(super) sends: bool,
    pub(super) claims: bool,
}

pub(super) struct SimWire {
    pending: Mutex<Vec<PendingWireStep>>,
    next_id: AtomicU64,
    services: Mutex<[Option<Arc<dyn PeerService>>; NODES]>,
    /// How many times each node has restarted.
    incarnations: Mutex<[u64; NODES]>,
    /// With `None`, every step proceeds immediately.
    intercepts: Mutex<Option<WireIntercepts>>,
    /// Every value that the origin's row has had. The last is the current one.
    history: Mutex<Vec<String>>,
    /// How many times the row was read.
    load_count: AtomicUsize,
    carries_claims: bool,
}

impl SimWire {
    pub(super) fn new(carries_claims: bool) -> Arc<Self> {
        Arc::new(Self {
            pending: Mutex::default(),
            next_id: AtomicU64::new(0),
            services: Mutex::default(),
            incarnations: Mutex::default(),
            intercepts: Mutex::default(),
            history: Mutex::default(),
            load_count: AtomicUsize::new(0),
            carries_claims,
        })
    }

    pub(super) fn intercept(&self, intercepts: WireIntercepts) {
        *self.intercepts.lock() = Some(intercepts);
    }

    pub(super) fn serve(&self, index: usize, service: Arc<dyn PeerService>) {
        self.services.lock()[index] = Some(service);
    }

    /// Stops intercepting and delivers all pending steps.
    pub(super) fn release(&self) {
        *self.intercepts.lock() = None;
        for pending in std::mem::take(&mut *self.pending.lock()) {
            let _ignored = pending.action_tx.send(WireAction::Deliver);
        }
    }

    /// Disconnects all nodes.
    pub(super) fn close(&self) {
        *self.services.lock() = Default::default();
    }

    pub(super) fn clear_history(&self) {
        self.history.lock().clear();
        self.load_count.store(0, Ordering::Relaxed);
    }

    pub(super) fn load_count(&self) -> usize {
        self.load_count.load(Ordering::Relaxed)
    }

    /// Sets the origin's row and returns the new value's index in the history.
    pub(super) fn change_row(&self, value: &str) -> usize {
        let mut rows = self.history.lock();
        rows.push(value.to_owned());
        rows.len() - 1
    }

    /// Returns the index of `value` in the row's history.
    pub(super) fn history_index(&self, value: &str) -> Option<usize> {
        self.history.lock().iter().position(|row| row == value)
    }

    pub(super) fn history(&self) -> Vec<String> {
        self.history.lock().clone()
    }

    pub(super) fn incarnation(&self, index: usize) -> u64 {
        self.incarnations.lock()[index]
    }

    /// Crashes a node, dropping its loads, its unsent requests and all responses to or from it. Requests that it
    /// already sent stay in flight.
    pub(super) fn crash(&self, index: usize) {
        self.incarnations.lock()[index] += 1;
        self.services.lock()[index] = None;
        let mut pending = self.pending.lock();
        let is_lost = |pending: &PendingWireStep| match pending.step.kind {
            WireStepKind::Send | WireStepKind::Load => pending.step.from == index,
            WireStepKind::Response => pending.step.from == index || pending.step.to == index,
            WireStepKind::Request | WireStepKind::Repeatable | WireStepKind::Duplicate | WireStepKind::Write => false,
        };
        for lost in pending.extract_if(.., |pending| is_lost(pending)) {
            let _ignored = lost.action_tx.send(WireAction::Drop);
        }
    }

    /// Returns the pending steps in an order that does not depend on their arrival.
    pub(super) fn pending_steps(&self) -> Vec<(u64, WireStep)> {
        let mut pending = self.pending.lock();
        pending.retain(|pending| !pending.action_tx.is_closed());
        let mut steps: Vec<(WireStep, u64)> =
            pending.iter().map(|pending| (pending.step.clone(), pending.id)).collect();
        steps.sort();
        steps.into_iter().map(|(step, id)| (id, step)).collect()
    }

    pub(super) fn resolve(&self, id: u64, action: WireAction) {
        let mut pending = self.pending.lock();
        if let Some(at) = pending.iter().position(|pending| pending.id == id) {
            let _ignored = pending.remove(at).action_tx.send(action);
        }
    }

    async fn submit(&self, incarnation: u64, step: WireStep) -> WireAction {
        if *self.incarnations.lock().get(step.from).unwrap_or(&incarnation) != incarnation {
            return WireAction::Drop;
        }
        let intercepts = *self.intercepts.lock();
        let is_intercepted = intercepts.is_some_and(|intercepts| match step.kind {
            WireStepKind::Send => intercepts.sends,
            _ => intercepts.claims || !is_about_claims(&step.text),
        });
        if !is_intercepted {
            return WireAction::Deliver;
        }
        let (tx, rx) = oneshot::channel();
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.pending.lock().push(PendingWireStep { step, id, action_tx: tx });
        // The sender is only dropped once the explorer is done with this sequence.
        rx.await.unwrap_or(WireAction::Drop)
    }
}

fn is_about_claims(text: &str) -> bool {
    text.starts_with("claim") || text.starts_with("confirm")
}

/// Connects one incarnation of a node to its peers and the origin.
#[derive(Clone)]
pub(super) struct WirePort {
    pub(super) wire: Arc<SimWire>,
    pub(super) index: usize,
    pub(super) incarnation: u64,
}

impl WirePort {
    async fn submit(&self, kind: WireStepKind, to: usize, text: String) -> WireAction {
        self.wire.submit(self.incarnation, WireStep { kind, from: self.index, to, text }).await
    }

    /// Reads the row now, and returns it when the explorer says so.
    pub(super) async fn read_row(&self) -> Result<Value, LoadError> {
        self.wire.load_count.fetch_add(1, Ordering::Relaxed);
        let row = self.wire.history.lock().last().cloned().unwrap_or_default();
        match self.submit(WireStepKind::Load, self.index, row.clone()).await {
            WireAction::Drop => Err(Error::origin("the node is gone").into()),
            WireAction::Deliver | WireAction::Duplicate => Ok(Value::from(row)),
        }
    }
}

impl Transport for WirePort {
    fn name(&self) -> &'static str {
        "wire"
    }

    fn supports_claims(&self) -> bool {
        self.wire.carries_claims
    }

    fn set_identity(&self, _node: Arc<NodeIdentity>) {}

    fn link(&self, member: &Member) -> Result<Arc<dyn PeerClient>, Error> {
        Ok(Arc::new(WireLink { port: self.clone(), to: node_index(&member.name) }))
    }
}

pub(super) fn name(index: usize) -> Arc<str> {
    format!("n{index}").into()
}

fn node_index(name: &str) -> usize {
    (0..NODES).find(|index| *super::wire::name(*index) == *name).expect("one of the nodes")
}

struct WireLink {
    port: WirePort,
    to: usize,
}

type ServiceFuture<T> = BoxFuture<'static, Result<T, Error>>;

impl WireLink {
    /// Sends a request in its own task, so that it is still served if the requester cancels.
    async fn exchange<T: Send + 'static>(
        &self,
        deadline: Instant,
        text: Option<String>,
        kind: WireStepKind,
        serve: impl Fn(Arc<dyn PeerService>) -> ServiceFuture<T> + Send + Sync + 'static,
        describe: impl Fn(&Result<T, PeerError>) -> String + Send + 'static,
    ) -> Result<T, PeerError> {
        let (tx, rx) = oneshot::channel();
        let (port, to) = (self.port.clone(), self.to);
        tokio::spawn(async move {
            let lost = || PeerError::interrupted("the link broke");
            let is_intercepted = text.is_some();
            let text = text.unwrap_or_default();
            let serve = Arc::new(serve);
            if is_intercepted {
                match port.submit(kind, to, text.clone()).await {
                    WireAction::Deliver => {}
                    WireAction::Drop => return drop(tx.send(Err(lost()))),
                    WireAction::Duplicate => {
                        let (port, serve, text) = (port.clone(), serve.clone(), text.clone());
                        tokio::spawn(async move {
                            let action = port.submit(WireStepKind::Duplicate, to, text).await;
                            let service = port.wire.services.lock()[to].clone();
                            if let Some(service) = service.filter(|_| action == WireAction::Deliver) {
                                // The response to a duplicate is discarded.
                                drop(serve(service).await);
                            }
                        });
                    }
                }
            }
            let (service, incarnation) = (port.wire.services.lock()[to].clone(), port.wire.incarnation(to));
            let Some(service) = service else { return drop(tx.send(Err(lost()))) };
            let answer = serve(service).await.map_err(PeerError::Remote);
            if is_intercepted {
                let text = format!("{text}: {}", describe(&answer));
                let step = WireStep { kind: WireStepKind::Response, from: to, to: port.index, text };
                if port.wire.submit(incarnation, step).await == WireAction::Drop {
                    return drop(tx.send(Err(lost())));
                }
            }
            drop(tx.send(answer));
        });
        match timeout_at(deadline, rx).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => Err(PeerError::interrupted("the link broke")),
            Err(_) => Err(PeerError::TimedOut),
        }
    }
}

impl PeerClient for WireLink {
    fn send_get(self: Arc<Self>, mut requester: Box<dyn Requester>) {
        tokio::spawn(async move {
            let request = requester.request().clone();
            let text = format!("get {:?}", request.role);
            if self.port.submit(WireStepKind::Send, self.port.index, text.clone()).await == WireAction::Drop {
                return requester.on_response(Err(PeerError::not_sent("the link broke")), None);
            }
            let SendDecision::Send(deadline) = requester.before_send(None) else { return };
            let (group, key, asked_as) = (request.group, request.key, request.role);
            let name = Some(name(self.port.index));
            let serve = move |service: Arc<dyn PeerService>| -> ServiceFuture<PeerResponse> {
                let (requester, group, key) = (name.clone(), group.clone(), key.clone());
                let request = ReceivedGet { asker: requester, group, key, asked_as, deadline };
                Box::pin(async move { service.serve_get(request).await })
            };
            let answer = self.exchange(deadline, Some(text), WireStepKind::Request, serve, describe_response).await;
            requester.on_response(answer, None);
        });
    }

    fn write(&self, request: PeerWrite) -> BoxFuture<'_, Result<Option<Version>, PeerError>> {
        let op = match &request.op {
            WriteOp::Put { value, .. } => text(Some(value)),
            WriteOp::Delete => "nothing".to_owned(),
            WriteOp::Invalidate { ends_guard } => format!("invalidate {ends_guard}"),
        };
        let (op, deadline) = (format!("{op} {:?}", request.condition), request.deadline);
        let serve = move |service: Arc<dyn PeerService>| -> ServiceFuture<Option<Version>> {
            let request = request.clone();
            Box::pin(async move { service.write(request).await })
        };
        let summary =
            |summary: &Result<Option<Version>, PeerError>| format!("{:?}", summary.as_ref().map_err(describe_error));
        Box::pin(self.exchange(deadline, Some(format!("write {op}")), WireStepKind::Request, serve, summary))
    }

    fn control(&self, request: ControlMessage, deadline: Instant) -> BoxFuture<'_, Result<ControlReply, PeerError>> {
        let text = match &request.call {
            ControlCall::Claim(claim) => Some(format!("claim {:?} {}", claim.term, claim.is_polite)),
            ControlCall::Confirm { term, .. } => Some(format!("confirm {term:?}")),
            ControlCall::Revoke { .. } => Some("revoke".to_owned()),
            ControlCall::Raise { .. } => Some("raise".to_owned()),
            ControlCall::Ticket(call) => Some(match call.op {
                TicketOp::Reject(_) => unreachable!("these clients can read every value"),
                TicketOp::Acquire { .. } => "acquire".to_owned(),
                TicketOp::Abandon(id) => format!("abandon {id:?}"),
            }),
            // The timing of other calls does not affect the invariants, so they are not intercepted.
            _ => None,
        };
        let serve = move |service: Arc<dyn PeerService>| -> ServiceFuture<ControlReply> {
            let request = request.clone();
            Box::pin(async move { service.control(request).await })
        };
        let summary = |summary: &Result<ControlReply, PeerError>| match summary {
            Ok(ControlReply::Claimed(answers, carried)) => {
                let answers: Vec<_> = answers.iter().map(|(_, answer)| answer).collect();
                format!("{answers:?} {} {}", carried.guards.len(), !carried.leases_left.is_zero())
            }
            Ok(ControlReply::Ticket(reply)) => format!("{reply:?}"),
            Ok(_) => "done".to_owned(),
            Err(error) => describe_error(error),
        };
        Box::pin(self.exchange(deadline, text, WireStepKind::Repeatable, serve, summary))
    }

    fn probe(&self, _deadline: Instant) -> BoxFuture<'_, Result<(), PeerError>> {
        let is_up = self.port.wire.services.lock()[self.to].is_some();
        let probed = if is_up { Ok(()) } else { Err(PeerError::not_sent("the node is down")) };
        Box::pin(std::future::ready(probed))
    }
}

impl Loader for WirePort {
    fn load(&self, _request: LoadRequest) -> BoxFuture<'_, Result<Loaded, LoadError>> {
        Box::pin(async move { self.read_row().await.map(Loaded::value) })
    }
}

impl Store for WirePort {
    fn update(&self, update: Update) -> BoxFuture<'_, Result<(), UpdateError>> {
        Box::pin(async move {
            let Change::Put(value) = &update.change else { return Err(UpdateError::refused("only puts")) };
            let value = text(Some(value));
            self.submit(WireStepKind::Write, self.index, value.clone()).await;
            self.wire.change_row(&value);
            Ok(())
        })
    }
}

pub(super) fn text(value: Option<&Value>) -> String {
    value.map_or_else(|| "nothing".to_owned(), |value| String::from_utf8_lossy(value).into_owned())
}

fn describe_error(error: &PeerError) -> String {
    match error {
        PeerError::Remote(error) | PeerError::Unexplained(error) => format!("{:?}", error.kind()),
        PeerError::TimedOut => "late".to_owned(),
        PeerError::Unreachable { .. } => "unreachable".to_owned(),
    }
}

fn describe_response(answer: &Result<PeerResponse, PeerError>) -> String {
    match answer {
        Ok(PeerResponse::Found { value, meta, lease }) => {
            let version = meta.map(|meta| meta.version);
            format!("{} {version:?} {}", text(value.as_ref()), lease.is_some())
        }
        Ok(PeerResponse::NotOwner { to, .. }) => format!("not me but {to:?}"),
        Ok(PeerResponse::NotHeld) => "not held".to_owned(),
        Err(error) => describe_error(error),
    }
}
