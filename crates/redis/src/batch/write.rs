//! Runs the steps of one key. Reads use the value that a get has returned. Writes run in place if this node owns the
//! key and need not wait, and otherwise as a put or an edit.

use std::{sync::Arc, time::Duration};

use larder_core::{
    Answer, ErrorKind, Group, Peer,
    edit::Draft,
    internal::{KeyInPlace, batch_owner, draft_of, edit_batch, in_place},
    peer::Condition,
};
use smallvec::SmallVec;

use super::{Budget, KeySteps, Step, fail, origin_error};
use crate::{
    commands::WithOrigin,
    editor::{self, Edit, EditReplies},
    key::{KeyContext, Target},
    wire::{Protocol, Reply, Result, encode_request},
};

/// The size up to which the steps of a key share a request with other keys. Beyond that, sharing saves little.
const BATCHED_LEN_MAX: usize = 8 << 10;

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
        let mut draft = draft_of(answer);
        let mut target = Target::new(&mut draft, self.context, self.wall_ms);
        for step in steps {
            target.cost = self.budget.cost();
            let result = target.apply(step.command, step.args);
            step.reply = self.budget.admit(target.cost - self.budget.cost()).and(result).into();
        }
    }

    /// Runs the steps if this node owns their key and need not wait. Otherwise returns `false`, and has changed nothing.
    pub(super) async fn write_in_place(&self, steps: &mut KeySteps<'_, '_>) -> bool {
        let group = &self.groups[steps[0].group];
        let Some(key) = in_place(group, &steps[0].key).filter(|_| self.budget.check().is_ok()) else {
            return false;
        };
        let result = match (steps[0].put, &mut steps[..]) {
            (Some(condition), [step]) => {
                self.put_in_place(key, step, condition).map(|result| result.map(|reply| step.reply = reply))
            }
            (_, steps) => key.edit(|draft| self.apply_all(steps, draft)).await.map(|result| Ok(result?)),
        };
        match result {
            None => return false,
            Some(Ok(())) => {}
            Some(Err(error)) => fail(steps, &error),
        }
        self.budget.spend(steps.iter().map(|step| step.reply.cost()).sum());
        true
    }

    fn put_in_place(&self, key: KeyInPlace<'_>, step: &Step<'_>, condition: Condition) -> Option<Result> {
        let mut draft = Draft::new(None, None);
        let reply = self.apply(step, &mut draft).ok()?;
        Some(match key.put(draft.value()?.clone(), draft.ttl(), condition)? {
            Ok(()) => Ok(reply),
            Err(error) if error.kind() == ErrorKind::VersionMismatch => self.apply(step, &mut draft),
            Err(error) => Err(error.into()),
        })
    }

    /// Does for this node's own client what [`CommandEditor`](editor::CommandEditor) does for encoded steps.
    fn apply_all(&self, steps: &mut [&mut Step<'_>], draft: &mut Draft) -> std::result::Result<(), larder_core::Error> {
        let mut target = Target::new(draft, self.context, self.wall_ms);
        for step in steps {
            let result = match &step.script {
                Some(source) => {
                    let args =
                        SmallVec::<[_; 8]>::from_iter([&source[..]].into_iter().chain(step.args[1..].iter().copied()));
                    target.apply(step.command, &args)
                }
                None => target.apply(step.command, step.args),
            };
            step.reply = result.into();
        }
        target.finish()
    }

    /// Returns the key's owner if the steps can share a request with those of its other keys.
    pub(super) fn batch_owner(&self, steps: &KeySteps<'_, '_>) -> Option<Arc<Peer>> {
        let len: usize = steps.iter().flat_map(|step| step.args).map(|word| word.len() + WORD_OVERHEAD_LEN).sum();
        (len <= BATCHED_LEN_MAX).then(|| batch_owner(&self.groups[steps[0].group], &steps[0].key))?
    }

    /// Sends writes of one group to their owner in batches. Returns those that have to be sent alone.
    pub(super) async fn write_at_owner<'s, 'k>(
        &self,
        owner: &Arc<Peer>,
        writes: Vec<KeySteps<'s, 'k>>,
    ) -> Vec<KeySteps<'s, 'k>> {
        let (group, header) = (&self.groups[writes[0][0].group], Edit::new(self.protocol, self.wall_ms));
        let (mut writes, mut left) = (writes.into_iter(), Vec::new());
        while writes.len() > 1 && self.budget.check().is_ok() {
            let edits = encoded(writes.as_slice(), header.steps());
            let results = edit_batch(group, (owner, editor::NAME), edits, group.default_timeout()).await;
            for (results, mut steps) in results.into_iter().zip(&mut writes) {
                match results.map(|results| results.map(EditReplies)) {
                    Some(Ok(mut replies)) => steps.iter_mut().for_each(|step| step.reply = replies.next_reply()),
                    Some(Err(error)) => fail(&mut steps, &error.into()),
                    None => {
                        left.push(steps);
                        continue;
                    }
                }
                self.budget.spend(steps.iter().map(|step| step.reply.cost()).sum());
            }
        }
        left.extend(writes);
        left
    }

    /// The rarer paths are boxed, to keep the future of a plain `SET` small.
    pub(super) async fn write(&self, mut steps: KeySteps<'_, '_>) {
        let group = &self.groups[steps[0].group];
        if group.has_origin() || steps.len() == 1 && steps[0].put.is_some() {
            for step in &mut steps {
                step.reply = match (self.budget.check(), step.put) {
                    (Err(error), _) => Reply::Error(error),
                    (_, Some(condition)) => self.put(group, step, condition).await.into(),
                    (_, None) => Box::pin(self.apply_to_copy(group, step)).await.into(),
                };
                self.budget.spend(step.reply.cost());
            }
            return;
        }
        match Box::pin(self.edit(group, &steps)).await {
            Ok(mut replies) => steps.iter_mut().for_each(|step| step.reply = replies.next_reply()),
            Err(error) => fail(&mut steps, &error),
        }
        self.budget.spend(steps.iter().map(|step| step.reply.cost()).sum());
    }

    async fn edit(&self, group: &Group, steps: &KeySteps<'_, '_>) -> Result<EditReplies> {
        self.encode(Edit::new(self.protocol, self.wall_ms), steps)?.send(group, &steps[0].key).await
    }

    /// Has the owner run steps that only read. Returns them if this node has to run them instead.
    pub(super) async fn read_at_owner<'s, 'k>(&self, mut steps: KeySteps<'s, 'k>) -> Option<KeySteps<'s, 'k>> {
        let Ok(edit) = self.encode(Edit::for_reading(self.protocol, self.wall_ms), &steps) else { return Some(steps) };
        let Some(mut replies) = edit.read(&self.groups[steps[0].group], &steps[0].key).await else {
            return Some(steps);
        };
        steps.iter_mut().for_each(|step| step.reply = replies.next_reply());
        self.budget.spend(steps.iter().map(|step| step.reply.cost()).sum());
        None
    }

    fn encode(&self, mut edit: Edit, steps: &KeySteps<'_, '_>) -> Result<Edit> {
        self.budget.check()?;
        for step in steps {
            edit.push(&step.head(), &step.args[1..])?;
            if step.command.is_recent {
                edit.editor = editor::NAME;
            }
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
        // Some origins delete a value when the ttl of its put ends.
        let ttl = draft.ttl().filter(|_| !group.writes_through() && !group.writes_behind());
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

    /// Runs a step in a group with an origin. If it removes the value or shortens its life, the key is invalidated.
    async fn apply_to_copy(&self, group: &Group, step: &Step<'_>) -> Result {
        let timeout = group.default_timeout();
        let answer = match step.command.with_origin {
            WithOrigin::Load => Some(group.get(&step.key, timeout).await?),
            // If the owner doesn't say what it has, the key is invalidated, which retries and reports a failure.
            WithOrigin::Peek => group.peek(&step.key, timeout).await.unwrap_or_default(),
            WithOrigin::Put | WithOrigin::Refuse => {
                return Err(origin_error("SET with XX, GET or KEEPTTL", group.name()));
            }
        };
        let (value, ttl) = answer.map_or((None, None), |answer| (answer.value, answer.ttl_left));
        let is_known_missing = value.is_none() && step.command.name == "getex";
        let mut draft = Draft::new(value, ttl);
        let reply = self.apply(step, &mut draft)?;
        let is_shortened = draft.ttl().unwrap_or(Duration::MAX) < ttl.unwrap_or(Duration::MAX);
        if step.writes() && !is_known_missing && (draft.value().is_none() || is_shortened) {
            group.invalidate(&step.key, timeout).await?;
        }
        Ok(reply)
    }

    fn apply(&self, step: &Step<'_>, draft: &mut Draft) -> Result {
        Target::new(draft, self.context, self.wall_ms).apply(step.command, step.args)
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
