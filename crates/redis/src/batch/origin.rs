//! Runs the commands that remove a key or change its expiry in a group with an origin.
//!
//! The cached value is only a copy there. If the group writes, its clients may mean the origin's key instead, as when
//! they release a lock. So such a command either reaches the origin or fails, unless the configuration says that the
//! copy is meant. One that fails invalidates all the same.

use std::time::Duration;

use larder_core::{
    ErrorKind, Group, Outcome,
    internal::{Draft, RedisDel},
    peer::Condition,
};

use super::{Step, origin_error, write::StepRunner};
use crate::{
    commands::WithOrigin,
    wire::{Reply, ReplyError, Result},
};

/// How often a removal reads its key again because another client has written it meanwhile.
const REMOVAL_ATTEMPTS_MAX: usize = 8;

impl StepRunner<'_> {
    /// Runs a step that is not a put.
    pub(super) async fn apply_with_origin(&self, group: &Group, step: &Step<'_>) -> Result {
        let is_removal = matches!(step.command.name, "del" | "unlink" | "getdel");
        if is_removal && writes(group) && group.config().redis_del == Some(RedisDel::Delete) {
            return self.delete_at_origin(group, step).await;
        }
        let reply = self.apply_to_copy(group, step).await?;
        refusal(group, step).map_or(Ok(reply), Err)
    }

    /// Runs a step on a copy of the value. If it removes that or shortens its life, the key is invalidated.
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

    /// Deletes the version that it has read, so that only one of several clients learns that it has removed the value.
    async fn delete_at_origin(&self, group: &Group, step: &Step<'_>) -> Result {
        let timeout = group.default_timeout();
        let returns_value = step.command.name == "getdel";
        for attempt in 1..=REMOVAL_ATTEMPTS_MAX {
            let answer = match group.get(&step.key, timeout).await {
                Ok(answer) => answer,
                // The origin may still delete a value that is too large or may not be read.
                Err(error) if !returns_value && error.is_about_one_key() => {
                    group.delete(&step.key, Condition::Always, timeout).await?;
                    return Ok(Reply::Integer(1));
                }
                Err(error) => return Err(error.into()),
            };
            let exists = answer.value.is_some();
            // A cached "not found" may be outdated, and a value that is not cached has no lasting version.
            let is_cached = answer.ttl_left != Some(Duration::ZERO) || matches!(answer.outcome, Outcome::Stale { .. });
            let can_claim = exists && is_cached && attempt < REMOVAL_ATTEMPTS_MAX;
            let reply = self.apply(step, &mut Draft::new(answer.value, None))?;
            if returns_value && !exists {
                return Ok(reply);
            }
            let version = answer.version.filter(|_| returns_value || can_claim);
            match group.delete(&step.key, version.map_or(Condition::Always, Condition::IfVersion), timeout).await {
                Ok(_) => return Ok(reply),
                Err(error) if error.kind() == ErrorKind::VersionMismatch => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err("ERR GETDEL has deleted nothing, because the value keeps changing or is not cached: try again, or see \
             larder status"
            .into())
    }
}

/// Fails if a put has an expiry that the group's origin would outlive.
pub(super) fn check_expiry(group: &Group, ttl: Option<Duration>) -> Result<()> {
    if ttl.is_none() || !writes(group) || group.origin().writes_expiry_through() {
        return Ok(());
    }
    let name = group.name();
    Err(format!(
        "ERR the origin of the group '{name}' would keep the key after its expiry: send SET without one, or write \
         through to a Redis origin with write_ttl = true"
    )
    .into())
}

fn writes(group: &Group) -> bool {
    group.origin().writes_through() || group.cache().writes_behind()
}

/// Returns the error for a step that has reached only the copy, if its client may rely on more.
fn refusal(group: &Group, step: &Step<'_>) -> Option<ReplyError> {
    let advice = match step.command.name {
        "getdel" if writes(group) => "set its redis_del to \"delete\", or use GET and DEL".to_owned(),
        "getdel" => "the next GETDEL would return the value again, so use GET and DEL".to_owned(),
        "del" | "unlink" if writes(group) && group.config().redis_del.is_none() => {
            format!("set groups.{}.redis_del to \"delete\" or \"invalidate\"", group.name())
        }
        "getex" if step.args.len() == 1 => return None,
        "getex" | "expire" | "pexpire" | "expireat" | "pexpireat" if writes(group) => {
            if group.origin().writes_expiry_through() { "use DEL, or SET with EX" } else { "use DEL" }.to_owned()
        }
        _ => return None,
    };
    let (command, name) = (step.command.name.to_uppercase(), group.name());
    Some(format!("ERR {command} has not changed the key at the origin of the group '{name}': {advice}").into())
}
