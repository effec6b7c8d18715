//! Runs the steps of one key. Reads use the value that a get has returned. Writes run in a batch on the key's owner. A
//! write runs alone, as a put or an edit, if it has to wait for other writes or for an origin, or is large.

use std::sync::Arc;

use larder_core::{
    Answer, ErrorKind, Group, Peer,
    internal::{BatchOwner, Draft, EditOrder, EditOutcome, EditOutcomes, LocalEdit},
    peer::Condition,
};
use smallvec::SmallVec;

use super::{Budget, KeySteps, Step, fail, origin::check_expiry, origin_error};
use crate::{
    editor::{self, Edit, EditReplies},
    key::{KeyContext, Target},
    transit::wait_for_room,
    wire::{Protocol, Reply, ReplyError, Result, encode_request},
};

/// How many keys are offered to a batch at once. It takes no more.
const BATCHED_KEYS_MAX: usize = 256;

/// The size up to which the steps of a key share a request with other keys. Beyond that, sharing saves little.
const BATCHED_LEN_MAX: usize = 8 << 10;

/// The size up to which a simple write runs so quickly that a whole batch of them need not watch the time.
const BRIEF_LEN_MAX: usize = 512;

/// About how many bytes RESP adds to a word.
const WORD_OVERHEAD_LEN: usize = 8;

pub(super) struct StepRunner<'a> {
    pub(super) groups: &'a [Group],
    pub(super) budget: &'a Budget<'a>,
    pub(super) context: &'a KeyContext,
    pub(super) protocol: Protocol,
    pub(super) wall_ms: i64,
}

impl StepRunner<'_> {
    #[inline]
    pub(super) fn read(&self, answer: Answer, steps: &mut [&mut Step<'_>]) {
        let mut draft = Draft::of_answer(answer);
        let mut target = Target::new(&mut draft, self.context, self.wall_ms);
        for step in steps {
            target.cost = self.budget.cost();
            let result = target.apply(step.command, step.args);
            step.reply = self.budget.admit(target.cost - self.budget.cost()).and(result).into();
        }
    }

    /// Returns the key's owner if the steps can share a batch with those of its other keys.
    pub(super) fn batch_owner(&self, steps: &KeySteps<'_, '_>, order: EditOrder) -> Option<BatchOwner> {
        let group = &self.groups[steps[0].group];
        let owner = group.edits().batch_owner(&steps[0].key)?;
        if owner == BatchOwner::ThisNode {
            return Some(owner);
        }
        // As an edit, a put that fails would get another error, or wait for its key's copy without being a conflict.
        // That is still better than a round trip for each put, which it would take to keep their order.
        let is_conditional_put = order == EditOrder::Any && put_condition(steps) == Some(Condition::IfAbsent);
        (!is_conditional_put && request_len(steps) <= BATCHED_LEN_MAX.min(group.config().value_len_max))
            .then_some(owner)
    }

    /// Runs the first of `writes`, which have one group and one owner, as a batch. Returns how many it has dealt with,
    /// and the indexes of those that have had no effect and must run alone.
    pub(super) async fn write_batch(
        &self,
        owner: &BatchOwner,
        writes: &mut [KeySteps<'_, '_>],
        order: EditOrder,
    ) -> (usize, Vec<usize>) {
        let outcomes = match owner {
            _ if self.budget.check().is_err() => EditOutcomes::from([EditOutcome::Skipped]),
            BatchOwner::ThisNode => self.write_here(writes, order).await,
            // The owner makes a batch of a single write too, and need not send it back if it has to wait.
            BatchOwner::Peer(_) if writes.len() == 1 => EditOutcomes::from([EditOutcome::Skipped]),
            BatchOwner::Peer(peer) => Box::pin(self.write_at_peer(peer, writes, order)).await,
        };
        let (count, mut alone) = (outcomes.len(), Vec::new());
        for (index, (outcome, steps)) in outcomes.into_iter().zip(writes).enumerate() {
            match outcome {
                EditOutcome::Done(()) => {}
                EditOutcome::Failed(error) => fail(steps, &self.edit_failure(steps, error)),
                EditOutcome::Skipped => alone.push(index),
            }
        }
        (count, alone)
    }

    async fn write_here(&self, writes: &mut [KeySteps<'_, '_>], order: EditOrder) -> EditOutcomes {
        let group = &self.groups[writes[0][0].group];
        let mut edits = SmallVec::<_, 16>::new();
        for steps in writes.iter_mut().take(BATCHED_KEYS_MAX) {
            edits.push(OwnEdit { runner: self, steps });
        }
        group.edits().edit_here(&mut edits, order, group.default_timeout()).await
    }

    /// Runs writes of one group in one step, if this node has all of that group and they need not wait.
    pub(super) async fn write_all_here(&self, writes: &mut [KeySteps<'_, '_>]) -> EditOutcome {
        let group = &self.groups[writes[0][0].group];
        let mut edits = SmallVec::<_, 16>::new();
        for steps in writes {
            edits.push(OwnEdit { runner: self, steps });
        }
        group.edits().edit_all_here(&mut edits, group.default_timeout()).await
    }

    async fn write_at_peer(&self, peer: &Arc<Peer>, writes: &mut [KeySteps<'_, '_>], order: EditOrder) -> EditOutcomes {
        let (group, header) = (&self.groups[writes[0][0].group], Edit::new(self.protocol, self.wall_ms));
        let edits = encoded(writes, header.steps());
        let outcomes = group.edits().edit_at_peer((peer, editor::NAME), edits, order, group.default_timeout()).await;
        let decode = |(outcome, steps): (_, &mut KeySteps<'_, '_>)| match outcome {
            EditOutcome::Done(results) => {
                let mut replies = EditReplies::new(results);
                steps.iter_mut().for_each(|step| step.reply = replies.next_reply());
                self.spend_replies(steps);
                EditOutcome::Done(())
            }
            EditOutcome::Failed(error) => EditOutcome::Failed(error),
            EditOutcome::Skipped => EditOutcome::Skipped,
        };
        outcomes.into_iter().zip(writes).map(decode).collect()
    }

    /// Runs the steps outside a batch. The rarer paths are boxed, to keep the future of a plain `SET` small.
    pub(super) async fn write_alone(&self, steps: &mut KeySteps<'_, '_>) {
        let group = &self.groups[steps[0].group];
        let _room = match wait_for_room(self.budget.server, (group, &steps[0].key), request_len(steps)).await {
            Ok(room) => room,
            Err(error) => return fail(steps, &error),
        };
        if group.has_origin() || put_condition(steps).is_some() {
            for step in steps {
                step.reply = match (self.budget.check(), step.put) {
                    (Err(error), _) => Reply::Error(error),
                    (_, Some(condition)) => self.put(group, step, condition).await.into(),
                    (_, None) => Box::pin(self.apply_with_origin(group, step)).await.into(),
                };
                self.budget.spend(step.reply.cost());
            }
            return;
        }
        match Box::pin(self.edit(group, steps)).await {
            Ok(mut replies) => steps.iter_mut().for_each(|step| step.reply = replies.next_reply()),
            Err(error) => fail(steps, &error),
        }
        self.spend_replies(steps);
    }

    fn spend_replies(&self, steps: &KeySteps<'_, '_>) {
        self.budget.spend(steps.iter().map(|step| step.reply.cost()).sum());
    }

    async fn edit(&self, group: &Group, steps: &KeySteps<'_, '_>) -> Result<EditReplies> {
        let edit = self.encode(Edit::new(self.protocol, self.wall_ms), steps)?;
        edit.send(group, &steps[0].key).await.map_err(|error| self.edit_failure(steps, error))
    }

    /// A script whose outcome is unknown may have had messages.
    fn edit_failure(&self, steps: &KeySteps<'_, '_>, error: larder_core::Error) -> ReplyError {
        if error.kind() == ErrorKind::Indeterminate && steps.iter().any(|step| step.script.is_some()) {
            self.budget.server.relay.note_lost_reply();
        }
        error.into()
    }

    /// Has the owner run steps that only read. Returns them if this node has to run them instead.
    pub(super) async fn read_at_owner<'s, 'k>(&self, mut steps: KeySteps<'s, 'k>) -> Option<KeySteps<'s, 'k>> {
        let Ok(edit) = self.encode(Edit::for_reading(self.protocol, self.wall_ms), &steps) else { return Some(steps) };
        let Some(mut replies) = edit.read(&self.groups[steps[0].group], &steps[0].key).await else {
            return Some(steps);
        };
        steps.iter_mut().for_each(|step| step.reply = replies.next_reply());
        self.spend_replies(&steps);
        None
    }

    fn encode(&self, mut edit: Edit, steps: &KeySteps<'_, '_>) -> Result<Edit> {
        self.budget.check()?;
        for step in steps {
            edit.push(&step.head(), &step.args[1..])?;
        }
        Ok(edit)
    }

    /// Runs the step on a missing key, and puts the result.
    async fn put(&self, group: &Group, step: &Step<'_>, condition: Condition) -> Result {
        let mut draft = Draft::new(None, None);
        let reply = self.apply(step, &mut draft)?;
        let Some(value) = draft.value().cloned() else {
            // The expiry is in the past.
            return Box::pin(self.put_expired(group, step)).await;
        };
        let ttl = draft.ttl();
        check_expiry(group, ttl)?;
        match group.put(&step.key, value, ttl, condition, group.default_timeout()).await {
            Ok(_) => Ok(reply),
            // The draft has a value by now, so this gives the reply for an existing key.
            Err(error) if error.kind() == ErrorKind::VersionMismatch => self.apply(step, &mut draft),
            Err(error) => Err(error.into()),
        }
    }

    async fn put_expired(&self, group: &Group, step: &Step<'_>) -> Result {
        if group.has_origin() {
            return Err(origin_error("SET with an expiry in the past", group.name()));
        }
        let mut edit = Edit::new(self.protocol, self.wall_ms);
        edit.push(&[step.command.name.as_bytes()], step.args)?;
        Ok(edit.send(group, &step.key).await?.next_reply())
    }

    pub(super) fn apply(&self, step: &Step<'_>, draft: &mut Draft) -> Result {
        Target::new(draft, self.context, self.wall_ms).apply(step.command, step.args)
    }
}

/// The steps of a key that this node owns. This does for the node's own client what
/// [`CommandEditor`](editor::CommandEditor) does for encoded steps.
struct OwnEdit<'w, 's, 'k> {
    runner: &'w StepRunner<'w>,
    steps: &'w mut KeySteps<'s, 'k>,
}

impl LocalEdit for OwnEdit<'_, '_, '_> {
    fn key(&self) -> &[u8] {
        &self.steps[0].key
    }

    fn may_run(&self) -> bool {
        self.runner.budget.check_memory().is_ok()
    }

    fn is_brief(&self) -> bool {
        let [step] = &self.steps[..] else { return false };
        let costs_what_it_sends = step.put.is_some()
            || matches!(step.command.name, "incr" | "decr" | "incrby" | "decrby" | "hset" | "hincrby");
        costs_what_it_sends && request_len(self.steps) <= BRIEF_LEN_MAX
    }

    fn put_condition(&self) -> Option<Condition> {
        put_condition(self.steps)
    }

    fn apply(&mut self, draft: &mut Draft) -> std::result::Result<(), larder_core::Error> {
        let mut target = Target::new(draft, self.runner.context, self.runner.wall_ms);
        for step in self.steps.iter_mut() {
            let result = match &step.script {
                Some(source) => {
                    let words = [&source[..]].into_iter().chain(step.args[1..].iter().copied());
                    target.apply(step.command, &SmallVec::<_, 8>::from_iter(words))
                }
                None => target.apply(step.command, step.args),
            };
            step.reply = result.into();
        }
        self.runner.spend_replies(self.steps);
        target.finish()
    }
}

fn request_len(steps: &KeySteps<'_, '_>) -> usize {
    steps.iter().flat_map(|step| step.args).map(|word| word.len() + WORD_OVERHEAD_LEN).sum()
}

/// Returns the condition of the put that equals all steps of a key, if there is such a put.
fn put_condition(steps: &KeySteps<'_, '_>) -> Option<Condition> {
    match &steps[..] {
        [step] => step.put,
        _ => None,
    }
}

/// Returns each key with a function that encodes its steps.
fn encoded<'w>(
    writes: &'w [KeySteps<'_, '_>],
    header: &'w [u8],
) -> impl Iterator<Item = (&'w [u8], impl FnOnce(&mut Vec<u8>) + Send)> + Send {
    writes.iter().map(move |steps| {
        let encode = move |buffer: &mut Vec<u8>| {
            buffer.extend_from_slice(header);
            steps.iter().for_each(|step| encode_request(buffer, &step.head(), &step.args[1..]));
        };
        (&*steps[0].key, encode)
    })
}
