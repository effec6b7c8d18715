//! [`Call`]: one request of a client, as it runs on a node.

use std::{
    iter,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Buf;
use fastrand::Rng;
use larder_core::{
    Answer, Error, ErrorKind, Group, Key, LockService, Node, Version,
    group::{Fill, FillTicket},
    internal::{BatchOwner, EditOrder, EditOutcome},
    lock::{Acquired, ClusterLocks, Hold, LockName, LockRequest},
    peer::Condition,
    version::HybridTime,
};
use tokio::time::{Instant, sleep};

use super::{CounterKind, LOCK_TTL_IN_USE, MarkScope, Usage, client::KeyClient, up_to_ms};
use crate::{
    check::{self, OpKind, Outcome},
    editors::{self, collection_sum},
    plan::{Backing, HARD_TIMEOUT, Scenario},
    values::parse_id,
    world::TICK,
};

/// Short timeouts let a message outlive its request, and long ones let a request outlive a takeover.
const TIMEOUTS: [Duration; 3] = [Duration::from_millis(300), Duration::from_millis(1_500), AMPLE_TIMEOUT];

/// Longer than any wait in a healthy cluster, so a request with this timeout has to succeed there.
const AMPLE_TIMEOUT: Duration = Duration::from_secs(4);

/// The most keys that a `get_many` reads besides the client's own.
const NEIGHBOURS_MAX: usize = 2;

/// An owner starts no write later than this after the request's timeout.
const LATENESS_MAX: Duration = Duration::from_millis(100);

/// Longer than most faults, so that a ticket is closed by a rule and not by its expiry.
const FILL_TIME: Duration = Duration::from_secs(5);

/// Each increment takes two bits of the sum. Further ones add nothing.
const INCREMENTS_MAX: u64 = 30;

#[derive(Clone, Copy)]
pub(super) enum Request {
    Read,
    /// The change that suits the key's [`Usage`].
    Write,
    Invalidate,
}

#[derive(Clone)]
pub(super) struct Call {
    client: Arc<KeyClient>,
    node: Node,
    group: Group,
    timeout: Duration,
}

impl Call {
    pub(super) async fn run(client: Arc<KeyClient>, node: Node, mut rng: Rng, request: Request) -> Outcome {
        // The node may have closed its ports since the client chose it.
        if !client.world.running().contains(&client.world.current_node()) {
            return Outcome::Failed;
        }
        let Ok(group) = node.group(client.group.name) else { return Outcome::Failed };
        let call = Self { client, node, group, timeout: TIMEOUTS[rng.usize(..TIMEOUTS.len())] };
        // A holder of a lock or a ticket works between its requests, and no drain waits for that.
        let (world, is_one_request) = (&call.client.world, call.client.has_plain_gets());
        let _in_flight = is_one_request.then(|| world.requests_in_flight[world.current_node()].try_read());
        match (call.client.usage, request) {
            (Usage::Lock, _) => call.lock(rng).await,
            (_, Request::Read) if !call.client.has_plain_gets() => call.get_or_fill(rng).await,
            (_, Request::Read) | (Usage::Constant, _) if rng.u8(..3) == 0 => call.get_many(rng).await,
            (_, Request::Read) | (Usage::Constant, _) => call.get().await,
            (Usage::Counter(kind), _) => call.increment(kind, rng).await,
            (Usage::Row, _) if call.client.group.is_followed() => call.commit(rng).await,
            (Usage::Row, _) => call.change_row(rng).await,
            (Usage::Register | Usage::Resident, Request::Write) => call.write(rng).await,
            (Usage::Register | Usage::Resident, Request::Invalidate) => {
                let op = if call.group.has_origin() { OpKind::Invalidate } else { OpKind::Delete };
                let invalidate = async |index| call.invalidate(index, rng).await.map(|()| Outcome::Acknowledged(None));
                call.record_write(op, invalidate).await
            }
        }
    }

    async fn get(&self) -> Outcome {
        let index = self.begin(OpKind::Get, Outcome::Failed);
        self.end_get(index, self.group.get(&self.client.key, self.timeout).await)
    }

    /// Reads the key together with up to [`NEIGHBOURS_MAX`] others, and records a get of each.
    async fn get_many(&self, mut rng: Rng) -> Outcome {
        let (neighbours, count) = (self.client.neighbours.get().into_iter().flatten(), rng.usize(..=NEIGHBOURS_MAX));
        let others = rng.choose_multiple(neighbours.filter_map(Weak::upgrade), count);
        let others = others.into_iter().map(|client| Self { client, ..self.clone() });
        let calls = iter::once(self.clone()).chain(others).map(|call| (call.begin(OpKind::Get, Outcome::Failed), call));
        let calls: Vec<_> = calls.collect();
        let keys: Vec<_> = calls.iter().map(|(_, call)| &call.client.key).collect();
        let answers = self.group.get_many(&keys, self.timeout).await;
        let answers = answers.unwrap_or_else(|error| keys.iter().map(|_| Err(error.clone())).collect());
        assert_eq!(answers.len(), keys.len());
        let outcomes = calls.iter().zip(answers).map(|((index, call), answer)| call.end_get(*index, answer));
        outcomes.collect::<Vec<_>>()[0]
    }

    async fn get_or_fill(&self, rng: Rng) -> Outcome {
        let index = self.begin(OpKind::Get, Outcome::Failed);
        match self.group.get_or_ticket(&self.client.key, FILL_TIME, self.timeout).await {
            Ok(Fill::Ticket(ticket)) => self.fill(ticket, rng).await,
            Ok(Fill::Found(answer)) => self.end_get(index, Ok(answer)),
            // Another holder's load may take all of the time.
            Err(error) if error.is_timeout() => self.end(index, Outcome::Failed, error.to_string()),
            Err(error) => self.end_get(index, Err(error)),
        }
    }

    /// If the fill is stored, its ticket was open during the whole load.
    async fn fill(&self, ticket: FillTicket, mut rng: Rng) -> Outcome {
        let (index, row) = (self.begin(OpKind::Hold, Outcome::Failed), self.client.row());
        let load_ms_max = if rng.u8(..8) == 0 { 4_000 } else { 100 };
        sleep(up_to_ms(&mut rng, load_ms_max)).await;
        let loaded = self.now();
        let (outcome, summary) = match ticket.fill(row, None).await {
            Ok(true) => (Outcome::Granted(None), String::new()),
            Ok(false) => (Outcome::ConditionFailed, String::new()),
            Err(error) => (Outcome::Failed, error.to_string()),
        };
        self.client.end(index, loaded, outcome, summary);
        outcome
    }

    async fn write(&self, mut rng: Rng) -> Outcome {
        let (key, id) = (&self.client.key, self.client.next_id());
        let (op, condition) = match rng.u8(..8) {
            _ if self.client.usage == Usage::Resident => (OpKind::Put(id), Condition::Always),
            0 => (OpKind::Delete, Condition::Always),
            1 => (OpKind::PutIfAbsent(id), Condition::IfAbsent),
            2 | 3 => match self.get().await {
                Outcome::Found(_, version) => (OpKind::PutIf(version, id), Condition::IfVersion(from_number(version))),
                _ => (OpKind::PutIfAbsent(id), Condition::IfAbsent),
            },
            // These leave most values to expire.
            5.. if self.client.ttl.is_some() => (OpKind::PutIfAbsent(id), Condition::IfAbsent),
            _ => (OpKind::Put(id), Condition::Always),
        };
        let write = async |_| {
            let version = match op {
                OpKind::Delete => self.group.delete(key, condition, self.timeout).await?,
                _ => self.group.put(key, self.client.value(id), self.client.ttl, condition, self.timeout).await?,
            };
            Ok(Outcome::Acknowledged(version.map(to_number)))
        };
        self.record_write(op, write).await
    }

    /// Changes the row, which counts as acknowledged once it is invalidated. Its ID serves as its version.
    async fn change_row(&self, rng: Rng) -> Outcome {
        let id = self.client.change_row();
        let unseen = Outcome::Unknown(self.now());
        let index = self.begin(OpKind::Put(id), unseen);
        match self.invalidate(index, rng).await {
            Ok(()) => self.end(index, Outcome::Acknowledged(Some(id.into())), String::new()),
            Err(error) => self.fail(index, unseen, &error),
        }
    }

    /// Changes a followed row, which counts as acknowledged after either form of `sync`. That may fail at any time.
    async fn commit(&self, mut rng: Rng) -> Outcome {
        let id = self.client.change_row();
        let unseen = Outcome::Unknown(self.now());
        let index = self.begin(OpKind::Put(id), unseen);
        let synced = match rng.u8(..5) {
            0 => return unseen,
            1 | 2 => self.group.sync(self.timeout).await,
            _ => self.node.sync(|_| true, 2 * self.timeout).await,
        };
        match synced {
            Ok(()) => self.end(index, Outcome::Acknowledged(Some(id.into())), String::new()),
            Err(error) => self.end(index, unseen, error.to_string()),
        }
    }

    /// Invalidates the key, its tag or its group. The last two are not ordered with writes, so they must not remove the
    /// only copy of a register.
    async fn invalidate(&self, index: usize, mut rng: Rng) -> Result<(), Error> {
        let Self { client, group, timeout, .. } = self;
        client.open_invalidation(index);
        let result = match rng.u8(..32) {
            0 if group.has_origin() && client.world.plan.scenario != Scenario::LoneFault => {
                client.note_mark(index, MarkScope::Group);
                group.invalidate_all(*timeout).await
            }
            1..12 if group.has_origin() || client.usage != Usage::Register => {
                client.note_mark(index, MarkScope::Tag);
                group.invalidate_tags(&[&client.key], *timeout).await
            }
            _ => group.invalidate(&client.key, *timeout).await,
        };
        if result.as_ref().err().map(Error::kind) != Some(ErrorKind::Indeterminate) {
            client.close_invalidation(index);
        }
        result
    }

    async fn increment(&self, kind: CounterKind, mut rng: Rng) -> Outcome {
        let id = self.client.next_id();
        let by = if id <= INCREMENTS_MAX { 1_u64 << (2 * id) } else { 0 };
        let editor = match kind {
            CounterKind::Number => return self.increment_number(by, rng.bool()).await,
            CounterKind::Script => editors::SCRIPT,
            CounterKind::LargeScript => editors::LARGE_SCRIPT,
            CounterKind::Collection => editors::COLLECTION,
        };
        let edit = async |_| {
            let key = Key::new(self.client.key.clone())?;
            let mut sum = self.group.edits().edit(&key, editor, editors::steps(by, &key), self.timeout).await?;
            Ok(Outcome::Sum(sum.get_u64()))
        };
        self.record_write(OpKind::Increment(by), edit).await
    }

    async fn increment_number(&self, by: u64, is_batched: bool) -> Outcome {
        let increment = async |_| {
            let (key, deadline) = (Key::new(self.client.key.clone())?, Instant::now() + self.timeout);
            let batched = match self.group.edits().batch_owner(key.as_bytes()).filter(|_| is_batched) {
                // This is how the Redis port sends the writes of a pipeline.
                Some(BatchOwner::Peer(owner)) => {
                    let edits = iter::once((key.as_bytes(), |steps: &mut Vec<u8>| steps.extend(by.to_be_bytes())));
                    let target = (&owner, "larder.increment");
                    self.group.edits().edit_at_peer(target, edits, EditOrder::Any, self.timeout).await.remove(0)
                }
                // A batch on this node is what `increment` makes.
                Some(BatchOwner::ThisNode) | None => EditOutcome::Skipped,
            };
            Ok(Outcome::Sum(match batched {
                EditOutcome::Done(mut sum) => sum.get_u64(),
                EditOutcome::Failed(error) => return Err(error),
                EditOutcome::Skipped => {
                    self.group.increment(&key, by as i64, None, deadline - Instant::now()).await? as u64
                }
            }))
        };
        self.record_write(OpKind::Increment(by), increment).await
    }

    async fn lock(&self, rng: Rng) -> Outcome {
        let index = self.begin(OpKind::Hold, Outcome::Failed);
        self.hold_lock(rng).await.unwrap_or_else(|error| self.fail(index, Outcome::Failed, &error))
    }

    /// Acquires the lock, and then releases it, or renews it and lets it expire. The holder outlives its node.
    async fn hold_lock(&self, mut rng: Rng) -> Result<Outcome, Error> {
        let (name, token) = (LockName::new(self.client.key.clone())?, rng.u128(..));
        let locks = ClusterLocks::new(self.node.clone(), move || Ok(token));
        let request = LockRequest::new(
            name.clone(),
            Duration::from_secs(rng.u64(1..=LOCK_TTL_IN_USE.as_secs())),
            self.timeout / 4,
        )?;
        let Acquired::Granted(grant) = locks.acquire(request).await? else { return Ok(Outcome::ConditionFailed) };
        let time_left = |hold: Hold| hold.until().since(self.node.clock().now());
        if time_left(grant.hold).is_zero() {
            return Ok(Outcome::ConditionFailed);
        }
        let granted = Outcome::Granted(Some(grant.fence));
        let index = self.begin(OpKind::Hold, granted);
        let hold_for = |time| self.client.end(index, self.now() + time, granted, String::new());
        hold_for(time_left(grant.hold));
        sleep(up_to_ms(&mut rng, 800)).await;
        if rng.u8(..4) > 0 && !time_left(grant.hold).is_zero() {
            hold_for(Duration::ZERO);
            locks.release(&name, &grant.token).await?;
        } else if let Some(hold) = locks.renew(&name, &grant.token).await?
            && !time_left(grant.hold).is_zero()
        {
            hold_for(time_left(hold));
        }
        Ok(granted)
    }

    /// Only `indeterminate`, or no response, leaves a write's outcome open, and only for the documented time.
    async fn record_write(&self, op: OpKind, write: impl AsyncFnOnce(usize) -> Result<Outcome, Error>) -> Outcome {
        let at_origin = if self.client.group.backing == Backing::Through { HARD_TIMEOUT } else { Duration::ZERO };
        let unknown = Outcome::Unknown(self.now() + self.timeout + LATENESS_MAX + at_origin + TICK);
        let index = self.begin(op, unknown);
        match write(index).await {
            Ok(outcome) => self.end(index, outcome, String::new()),
            Err(error) => match error.kind() {
                ErrorKind::VersionMismatch => self.end(index, Outcome::ConditionFailed, String::new()),
                ErrorKind::Indeterminate => self.fail(index, unknown, &error),
                _ => self.fail(index, Outcome::Failed, &error),
            },
        }
    }

    fn end_get(&self, index: usize, result: Result<Answer, Error>) -> Outcome {
        let answer = match result {
            Ok(answer) => answer,
            Err(error) => return self.fail(index, Outcome::Failed, &error),
        };
        let outcome = match (self.client.usage, &answer.value) {
            (Usage::Counter(_), None) => Outcome::Sum(0),
            (_, None) => Outcome::NotFound,
            (Usage::Counter(CounterKind::Collection), Some(value)) => Outcome::Sum(collection_sum(value)),
            (Usage::Counter(_), Some(value)) => Outcome::Sum(parse_id(value)),
            (Usage::Row | Usage::Constant, Some(value)) => Outcome::Found(parse_id(value), parse_id(value).into()),
            (_, Some(value)) => Outcome::Found(parse_id(value), answer.version.map_or(0, to_number)),
        };
        self.end(index, outcome, format!("{:?}", answer.outcome))
    }

    fn begin(&self, op: OpKind, outcome: Outcome) -> usize {
        self.client.begin(self.node.name(), op, outcome)
    }

    fn end(&self, index: usize, outcome: Outcome, summary: String) -> Outcome {
        self.client.end(index, self.now(), outcome, summary);
        outcome
    }

    fn fail(&self, index: usize, outcome: Outcome, error: &Error) -> Outcome {
        // A draining node promises nothing once it has closed its ports.
        let world = &self.client.world;
        if self.timeout == AMPLE_TIMEOUT && world.running().contains(&world.current_node()) {
            self.client.note_refusal(index);
        }
        self.end(index, outcome, error.to_string())
    }

    fn now(&self) -> Duration {
        self.client.world.now()
    }
}

fn to_number(version: Version) -> check::Version {
    (u128::from(version.reading().to_bits()) << u32::BITS) | u128::from(version.incarnation())
}

fn from_number(number: check::Version) -> Version {
    Version::new(HybridTime::from_bits((number >> u32::BITS) as u64), number as u32)
}
