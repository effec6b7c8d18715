//! [`KeyClient`]: sends the requests of one key to the nodes, and records them.

use std::{
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use fastrand::Rng;
use larder_core::{Key, Value, store::Tags};
use parking_lot::Mutex;

use super::{
    KeyHistory, MarkScope, Usage,
    requests::{Call, Request},
};
use crate::{
    check::{OpKind, Operation, Outcome, WriteId},
    plan::{Backing, GroupPlan, LARGE_VALUE_LEN},
    values::padded,
    world::World,
};

pub(super) struct KeyClient {
    pub(super) world: Arc<World>,
    pub(super) group: GroupPlan,
    pub(super) key: String,
    pub(super) usage: Usage,
    /// The ttl of every put.
    pub(super) ttl: Option<Duration>,
    /// The group's other keys that a `get_many` can read with this one.
    pub(super) neighbours: OnceLock<Vec<Weak<Self>>>,
    state: Mutex<ClientState>,
}

struct ClientState {
    operations: Vec<Operation>,
    refusals: Vec<usize>,
    marks: Vec<(usize, MarkScope)>,
    open_invalidations: Vec<usize>,
    last_id: WriteId,
    rng: Rng,
}

impl KeyClient {
    pub(super) fn new(
        world: &Arc<World>,
        group: GroupPlan,
        key: String,
        usage: Usage,
        ttl: Option<Duration>,
    ) -> Arc<Self> {
        let state = Mutex::new(ClientState {
            operations: Vec::new(),
            refusals: Vec::new(),
            marks: Vec::new(),
            open_invalidations: Vec::new(),
            last_id: 0,
            rng: world.rng(),
        });
        let client =
            Arc::new(Self { world: world.clone(), group, key, usage, ttl, neighbours: OnceLock::new(), state });
        // A row exists from the start, because "not found" has no tag to invalidate.
        if matches!(usage, Usage::Row | Usage::Constant) {
            client.begin("origin", OpKind::Put(client.change_row()), Outcome::Acknowledged(None));
        }
        client
    }

    pub(super) async fn send(self: &Arc<Self>, node: usize, request: Request) -> Outcome {
        let (client, rng) = (self.clone(), self.state.lock().rng.fork());
        let call = self.world.call(node, move |node| Call::run(client, node, rng, request));
        call.await.unwrap_or(Outcome::Failed)
    }

    pub(super) async fn send_to_any(self: &Arc<Self>, request: Request) -> Outcome {
        let Some(node) = self.state.lock().rng.choice(self.world.running()) else { return Outcome::Failed };
        self.send(node, request).await
    }

    /// Records the start of an operation, with the `outcome` that stands if its node dies. Returns its index.
    pub(super) fn begin(&self, node: &str, op: OpKind, outcome: Outcome) -> usize {
        let (began, operations) = (self.world.now(), &mut self.state.lock().operations);
        operations.push(Operation { node: node.into(), op, began, ended: began, outcome, summary: String::new() });
        operations.len() - 1
    }

    pub(super) fn end(&self, index: usize, ended: Duration, outcome: Outcome, summary: String) {
        let operation = &mut self.state.lock().operations[index];
        (operation.ended, operation.outcome, operation.summary) = (ended, outcome, summary);
    }

    pub(super) fn note_refusal(&self, index: usize) {
        self.state.lock().refusals.push(index);
    }

    pub(super) fn note_mark(&self, index: usize, mark: MarkScope) {
        self.state.lock().marks.push((index, mark));
    }

    pub(super) fn open_invalidation(&self, index: usize) {
        self.state.lock().open_invalidations.push(index);
    }

    pub(super) fn close_invalidation(&self, index: usize) {
        self.state.lock().open_invalidations.retain(|open| *open != index);
    }

    /// Returns the latest row whose invalidation has an unknown outcome, and was accepted by a node that has not failed.
    pub(super) fn owed_row(&self) -> Option<WriteId> {
        let state = self.state.lock();
        let open = state.open_invalidations.iter().map(|index| &state.operations[*index]);
        let owed = open.filter(|it| !self.world.has_lost_backlog(&it.node, it.began));
        owed.filter_map(|it| it.op.written_value()?).max()
    }

    /// Returns whether a read is a plain get, and neither asks for a fill ticket nor acquires a lock.
    pub(super) fn has_plain_gets(&self) -> bool {
        self.usage != Usage::Lock && (self.usage != Usage::Row || self.group.backing != Backing::None)
    }

    pub(super) fn next_id(&self) -> WriteId {
        let mut state = self.state.lock();
        state.last_id += 1;
        state.last_id
    }

    /// Returns the value for a write. Its tag is the key's name.
    pub(super) fn value(&self, id: WriteId) -> Value {
        // A few values are large enough to travel on their own, but too few to fill the group.
        let is_large = self.key.ends_with(['0', '1']) && id.is_multiple_of(2);
        let len = match self.usage {
            Usage::Resident => self.world.plan.residents.value_len,
            _ if is_large && self.world.plan.has_large_values(self.group) => LARGE_VALUE_LEN,
            _ => 0,
        };
        if self.group.is_followed() {
            return padded(id, len);
        }
        padded(id, len).with_tags(Tags::from_names([&self.key]).unwrap_or_default())
    }

    /// Changes the key's row without telling Larder.
    pub(super) fn change_row(&self) -> WriteId {
        let id = self.next_id();
        self.world.origin.change(self.group.name, self.key.as_bytes(), self.value(id));
        if let (true, Ok(key)) = (self.group.is_followed(), Key::new(self.key.clone())) {
            self.world.database.commit(self.group.name, key);
        }
        id
    }

    pub(super) fn row(&self) -> Value {
        self.value(self.state.lock().last_id)
    }

    pub(super) fn history(&self, has_recovered: bool) -> KeyHistory {
        let state = self.state.lock();
        KeyHistory {
            group: self.group,
            key: self.key.clone(),
            usage: self.usage,
            ttl: self.ttl,
            operations: state.operations.clone(),
            refusals: state.refusals.clone(),
            marks: state.marks.clone(),
            open_invalidations: state.open_invalidations.clone(),
            has_recovered,
        }
    }
}
