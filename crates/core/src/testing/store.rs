//! Contract tests that every writable origin's [`Store`] must pass.
//!
//! [`store_contract!`](crate::store_contract) generates one test per function. The tests read back through the origin's
//! [`Loader`], which must pass [its own suite](super::loader). Tests of faults that the [`StoreFixture`] cannot inject
//! are skipped.

use std::pin::pin;

use futures_util::{
    future::join_all,
    stream::{FuturesUnordered, StreamExt},
};
use tokio::time::{Instant, timeout_at};

use super::loader::{
    CANCEL_AFTER, CANCELLED_COUNT, HANGING_COUNT, RESPONSE_TIMEOUT, SECRET, VALUE_LEN_MAX, bytes, edge_case_keys, key,
    request,
};
use crate::{Change, Key, Loader, Store, Update, UpdateError, Value, Version, types::HybridTime};

/// Lets the tests inject write faults from outside the [`Store`]. By default it supports none.
pub trait StoreFixture {
    /// Returns the store under test.
    fn store(&self) -> &dyn Store;

    /// Returns a loader for the same origin.
    fn loader(&self) -> &dyn Loader;

    /// Makes the origin reject puts of `key` permanently, with [`SECRET`] in its error text if it has one. Returns
    /// false if unsupported.
    fn reject(&self, _key: &Key) -> bool {
        false
    }

    /// Makes puts of `key` fail temporarily, as if the origin were full or busy, with [`SECRET`] in its error text if
    /// it has one. Other keys may fail too. Returns false if unsupported.
    fn fail_temporarily(&self, _key: &Key) -> bool {
        false
    }

    /// Makes the origin disconnect during puts of `key`, leaving their outcome unknown. Returns false if unsupported.
    fn disconnect_on_put(&self, _key: &Key) -> bool {
        false
    }

    /// Makes puts of `key` hang. Returns false if unsupported.
    fn hang(&self, _key: &Key) -> bool {
        false
    }

    /// Returns true if the origin serializes writes, so that a hanging write blocks the others until it is cancelled.
    fn is_serial(&self) -> bool {
        false
    }
}

/// Returns a version that increases with `ordinal`.
#[must_use]
pub fn version(ordinal: u64) -> Version {
    // Use a realistic timestamp.
    Version::new(HybridTime::from_bits((1_750_000_000_000 + ordinal) << 16), 7)
}

/// Returns an update of `key` with the suite's default deadline.
#[must_use]
pub fn update(key: &Key, change: Change, ordinal: u64) -> Update {
    let (version, deadline) = (version(ordinal), Instant::now() + RESPONSE_TIMEOUT);
    Update { key: key.clone(), change, version, idempotency_key: None, deadline }
}

/// Returns an update that sets `key` to `value`.
#[must_use]
pub fn put(key: &Key, value: impl AsRef<[u8]>, ordinal: u64) -> Update {
    update(key, Change::Put(Value::new(value.as_ref().to_vec())), ordinal)
}

/// Returns an update that deletes `key`.
#[must_use]
pub fn delete(key: &Key, ordinal: u64) -> Update {
    update(key, Change::Delete, ordinal)
}

async fn apply(origin: &impl StoreFixture, update: Update) -> Result<(), UpdateError> {
    let deadline = update.deadline;
    timeout_at(deadline, origin.store().update(update)).await.expect("the change was not answered")
}

/// Applies an update, panicking on error.
async fn must_apply(origin: &impl StoreFixture, update: Update) {
    let key = update.key.clone();
    apply(origin, update).await.unwrap_or_else(|error| panic!("{}: {error}", key.as_bytes().escape_ascii()));
}

async fn apply_batch(origin: &impl StoreFixture, updates: Vec<Update>) -> Vec<Result<(), UpdateError>> {
    let (deadline, len) = (Instant::now() + RESPONSE_TIMEOUT, updates.len());
    let results = timeout_at(deadline, origin.store().update_many(updates)).await.expect("the batch was not answered");
    assert_eq!(results.len(), len);
    results
}

/// Reads `key` back from the origin.
async fn read_back(origin: &impl StoreFixture, key: &Key) -> Option<Vec<u8>> {
    let loaded = timeout_at(Instant::now() + RESPONSE_TIMEOUT, origin.loader().load(request(key))).await;
    let loaded = loaded.expect("the load was not answered").unwrap_or_else(|error| panic!("{key:?}: {error}"));
    bytes(&loaded.found).map(<[u8]>::to_vec)
}

fn assert_refused(result: &Result<(), UpdateError>) {
    assert!(matches!(result, Err(UpdateError::Refused(_))), "{result:?}");
}

fn assert_conflict(result: &Result<(), UpdateError>) {
    assert!(matches!(result, Err(UpdateError::Conflict)), "{result:?}");
}

fn assert_no_secret(result: &Result<(), UpdateError>) {
    let Err(error) = result else { panic!("expected an error") };
    assert!(!error.to_string().contains(SECRET) && !format!("{error:?}").contains(SECRET), "{error}");
}

/// A load returns the value that was put, and each put overwrites the previous value.
pub async fn last_put_wins(origin: &impl StoreFixture) {
    let key = key("put-over");
    for (value, ordinal) in [("first, and longer", 1), ("second", 2), ("third", 3)] {
        must_apply(origin, put(&key, value, ordinal)).await;
        assert_eq!(read_back(origin, &key).await.as_deref(), Some(value.as_bytes()));
    }
}

/// A deleted key is not found and can be written again.
pub async fn deleted_key_is_not_found(origin: &impl StoreFixture) {
    let (deleted, other) = (key("deleted"), key("not-deleted"));
    must_apply(origin, put(&deleted, "value", 1)).await;
    must_apply(origin, put(&other, "other", 2)).await;
    must_apply(origin, delete(&deleted, 3)).await;
    assert_eq!(read_back(origin, &deleted).await, None);
    assert_eq!(read_back(origin, &other).await.as_deref(), Some(&b"other"[..]));
    must_apply(origin, put(&deleted, "again", 4)).await;
    assert_eq!(read_back(origin, &deleted).await.as_deref(), Some(&b"again"[..]));
}

/// Deleting a missing key succeeds, whether or not it ever existed.
pub async fn deleting_a_missing_key_succeeds(origin: &impl StoreFixture) {
    let key = key("never-there");
    must_apply(origin, delete(&key, 1)).await;
    must_apply(origin, put(&key, "value", 2)).await;
    for ordinal in [3, 3, 4] {
        must_apply(origin, delete(&key, ordinal)).await;
        assert_eq!(read_back(origin, &key).await, None);
    }
}

/// Values of any size and content, including empty ones, are stored byte for byte.
pub async fn values_are_stored_unchanged(origin: &impl StoreFixture) {
    let mut values: Vec<Vec<u8>> =
        [0, 1, 255, 4096, 70_000, VALUE_LEN_MAX].map(|len| (0..len).map(|index| (index % 251) as u8).collect()).into();
    let texts: [&[u8]; 6] = [b"text", "\u{e9} \u{1f4a1}".as_bytes(), b"042", b"NULL", b"a\0b", b"\xff\xfe"];
    values.extend(texts.map(<[u8]>::to_vec));
    let key = key("taken");
    for (value, ordinal) in values.iter().zip(1..) {
        must_apply(origin, put(&key, value, ordinal)).await;
        assert_eq!(read_back(origin, &key).await.as_ref(), Some(value), "{} bytes", value.len());
    }
}

/// Keys with unusual bytes never alias each other. A key that the origin cannot represent is rejected.
pub async fn edge_case_keys_stay_distinct(origin: &impl StoreFixture) {
    let keys = edge_case_keys();
    let mut accepted = Vec::new();
    for key in &keys {
        let result = apply(origin, put(key, key.as_bytes(), 1)).await;
        if result.is_err() {
            assert_refused(&result);
        }
        accepted.push(result.is_ok());
    }
    assert!(accepted.contains(&true));
    for (key, accepted) in keys.iter().zip(&accepted) {
        let expected = accepted.then_some(key.as_bytes());
        assert_eq!(read_back(origin, key).await.as_deref(), expected, "{}", key.as_bytes().escape_ascii());
    }
    for (index, key) in keys.iter().enumerate() {
        must_apply(origin, delete(key, 2)).await;
        assert_eq!(read_back(origin, key).await, None, "{}", key.as_bytes().escape_ascii());
        let next = keys.get(index + 1).filter(|_| accepted.get(index + 1) == Some(&true));
        if let Some(next) = next {
            assert_eq!(read_back(origin, next).await.as_deref(), Some(next.as_bytes()), "deleted with its neighbour");
        }
    }
}

/// A rejected put changes nothing, does not leak the origin's error text, and does not affect other keys.
pub async fn rejected_put_changes_nothing(origin: &impl StoreFixture) {
    let (rejected, working) = (key("refused"), key("working"));
    must_apply(origin, put(&rejected, "before", 1)).await;
    if !origin.reject(&rejected) {
        return;
    }
    for ordinal in 2..20 {
        let result = apply(origin, put(&rejected, "after", ordinal)).await;
        assert_refused(&result);
        assert_no_secret(&result);
        assert_eq!(read_back(origin, &rejected).await.as_deref(), Some(&b"before"[..]));
        must_apply(origin, put(&working, ordinal.to_string(), ordinal)).await;
        assert_eq!(read_back(origin, &working).await, Some(ordinal.to_string().into_bytes()));
    }
}

/// A temporary failure must not be reported as a rejection, or write-behind would dead-letter the write instead of
/// retrying it.
pub async fn temporary_failure_is_not_a_rejection(origin: &impl StoreFixture) {
    let (failing, before) = (key("kept-out"), key("before"));
    must_apply(origin, put(&before, "before", 1)).await;
    if !origin.fail_temporarily(&failing) {
        return;
    }
    let mut results = vec![apply(origin, put(&failing, "value", 1)).await];
    if origin.store().update_batch_len_max() > 1 {
        let batch = vec![put(&failing, "value", 2), put(&failing, "value", 2)];
        results.extend(apply_batch(origin, batch).await);
    }
    for result in results {
        assert!(matches!(result, Err(UpdateError::Unreached(_))), "{result:?}");
        assert_no_secret(&result);
    }
    assert_eq!(read_back(origin, &failing).await, None);
    assert_eq!(read_back(origin, &before).await.as_deref(), Some(&b"before"[..]));
}

/// If the origin disconnects during an update, the outcome is reported as unknown.
pub async fn interrupted_update_has_an_unknown_outcome(origin: &impl StoreFixture) {
    let (broken, working) = (key("broken"), key("working"));
    if !origin.disconnect_on_put(&broken) {
        return;
    }
    for ordinal in 1..10 {
        let result = apply(origin, put(&broken, "value", ordinal)).await;
        assert!(matches!(result, Err(UpdateError::Unknown(_))), "{result:?}");
        assert_no_secret(&result);
        must_apply(origin, put(&working, ordinal.to_string(), ordinal)).await;
        assert_eq!(read_back(origin, &working).await, Some(ordinal.to_string().into_bytes()));
    }
}

/// Other keys can be written while updates of one key hang.
pub async fn hanging_update_does_not_block_other_keys(origin: &impl StoreFixture) {
    let (hanging, working) = (key("hanging"), key("working"));
    if origin.is_serial() || !origin.hang(&hanging) {
        return;
    }
    let hang = |ordinal| origin.store().update(put(&hanging, "never", ordinal));
    let mut changes: FuturesUnordered<_> = (1..=HANGING_COUNT as u64).map(hang).collect();
    let mut normal_put = pin!(apply(origin, put(&working, "works", 1)));
    tokio::select! {
        early = changes.next() => panic!("a hanging change was answered: {early:?}"),
        result = &mut normal_put => result.unwrap_or_else(|error| panic!("{error}")),
    }
    assert_eq!(read_back(origin, &working).await.as_deref(), Some(&b"works"[..]));
}

/// Cancelled updates release their threads, connections and locks, so later updates succeed.
pub async fn cancelled_updates_release_their_resources(origin: &impl StoreFixture) {
    let (hanging, working) = (key("hanging"), key("working"));
    if !origin.hang(&hanging) {
        return;
    }
    let deadline = Instant::now() + CANCEL_AFTER;
    let hang = |ordinal| timeout_at(deadline, origin.store().update(put(&hanging, "never", ordinal)));
    let cancelled = join_all((1..=CANCELLED_COUNT as u64).map(hang)).await;
    assert!(cancelled.iter().all(Result::is_err), "a hanging change was answered");
    must_apply(origin, put(&working, "works", 1)).await;
    assert_eq!(read_back(origin, &working).await.as_deref(), Some(&b"works"[..]));
}

/// A batch returns the same results as individual updates, in request order.
pub async fn batch_matches_individual_updates(origin: &impl StoreFixture) {
    let keys = edge_case_keys();
    for key in keys.iter().step_by(3) {
        // Ignore rejections here. Another test covers them.
        let _result = apply(origin, put(key, "before", 1)).await;
    }
    let is_deleted = |index: usize| index.is_multiple_of(3);
    let change =
        |(index, key): (usize, &Key)| if is_deleted(index) { delete(key, 2) } else { put(key, key.as_bytes(), 2) };
    let updates: Vec<Update> = keys.iter().enumerate().map(change).collect();
    let batch_len = origin.store().update_batch_len_max().min(updates.len());
    if batch_len < 2 {
        return;
    }
    let mut results = Vec::new();
    for batch in updates.chunks(batch_len) {
        match batch {
            [alone] => results.push(apply(origin, alone.clone()).await),
            batch => results.extend(apply_batch(origin, batch.to_vec()).await),
        }
    }
    assert!(results.iter().any(Result::is_ok));
    for (index, (key, result)) in keys.iter().zip(&results).enumerate() {
        if result.is_err() {
            assert_refused(result);
        }
        let expected = (result.is_ok() && !is_deleted(index)).then_some(key.as_bytes());
        assert_eq!(read_back(origin, key).await.as_deref(), expected, "{}", key.as_bytes().escape_ascii());
    }
    for (update, result) in updates.into_iter().zip(results) {
        let name = update.key.as_bytes().escape_ascii().to_string();
        assert_eq!(apply(origin, update).await.is_ok(), result.is_ok(), "{name} alone and in a batch");
    }
}

/// The rest of a batch is applied even if one update is rejected.
pub async fn rejected_update_does_not_fail_its_batch(origin: &impl StoreFixture) {
    let rejected = key("refused");
    must_apply(origin, put(&rejected, "before", 1)).await;
    let batch_len = origin.store().update_batch_len_max().min(9);
    if batch_len < 2 || !origin.reject(&rejected) {
        return;
    }
    let others: Vec<Key> = (1..batch_len).map(|index| key(format!("beside-{index}"))).collect();
    for ordinal in [0, batch_len / 2, batch_len - 1] {
        let number = 2 + ordinal as u64;
        let mut updates: Vec<Update> = others.iter().map(|key| put(key, number.to_string(), number)).collect();
        updates.insert(ordinal, put(&rejected, "after", number));
        for (index, result) in apply_batch(origin, updates).await.iter().enumerate() {
            match index == ordinal {
                true => assert_refused(result),
                false => assert!(result.is_ok(), "{result:?}"),
            }
        }
        assert_eq!(read_back(origin, &rejected).await.as_deref(), Some(&b"before"[..]));
        for other in &others {
            assert_eq!(read_back(origin, other).await, Some(number.to_string().into_bytes()), "{other:?}");
        }
    }
}

/// At a fencing origin, an update older than the stored version is a conflict and changes nothing.
pub async fn fencing_origin_rejects_older_updates(origin: &impl StoreFixture) {
    if !origin.store().fences() {
        return;
    }
    let key = key("fenced");
    must_apply(origin, put(&key, "new", 5)).await;
    for older in [put(&key, "old", 4), delete(&key, 4), put(&key, "old", 1)] {
        assert_conflict(&apply(origin, older).await);
        assert_eq!(read_back(origin, &key).await.as_deref(), Some(&b"new"[..]));
    }
    must_apply(origin, put(&key, "newer", 6)).await;
    assert_eq!(read_back(origin, &key).await.as_deref(), Some(&b"newer"[..]));
    must_apply(origin, delete(&key, 7)).await;
    assert_eq!(read_back(origin, &key).await, None);
}

/// Repeating an update with the same version succeeds, so a writer can retry after a lost response.
pub async fn updates_are_idempotent(origin: &impl StoreFixture) {
    let key = key("repeated");
    for _ in 0..3 {
        must_apply(origin, put(&key, "value", 5)).await;
        assert_eq!(read_back(origin, &key).await.as_deref(), Some(&b"value"[..]));
    }
    for _ in 0..3 {
        must_apply(origin, delete(&key, 6)).await;
        assert_eq!(read_back(origin, &key).await, None);
    }
}

/// At a fencing origin, only the outdated updates in a batch conflict. The rest are applied.
pub async fn conflicting_update_does_not_fail_its_batch(origin: &impl StoreFixture) {
    let batch_len = origin.store().update_batch_len_max();
    if !origin.store().fences() || batch_len < 2 {
        return;
    }
    let (fenced, fresh, repeated, deleted) = (key("fenced"), key("fresh"), key("again"), key("gone"));
    must_apply(origin, put(&fenced, "new", 5)).await;
    must_apply(origin, put(&repeated, "same", 3)).await;
    must_apply(origin, put(&deleted, "new", 5)).await;
    let batch = [put(&fresh, "fresh", 4), put(&fenced, "old", 4), put(&repeated, "same", 3), delete(&deleted, 4)];
    let mut results = Vec::new();
    for batch in batch.chunks(batch_len) {
        results.extend(apply_batch(origin, batch.to_vec()).await);
    }
    assert_conflict(&results[1]);
    assert_conflict(&results[3]);
    assert!(results[0].is_ok() && results[2].is_ok(), "{results:?}");
    for (key, value) in [(&fenced, "new"), (&fresh, "fresh"), (&repeated, "same"), (&deleted, "new")] {
        assert_eq!(read_back(origin, key).await.as_deref(), Some(value.as_bytes()), "{key:?}");
    }
}

/// Generates a module that runs the [store contract tests](crate::testing::store).
///
/// `$arrange` creates each test's [`StoreFixture`]. Requires tokio's `macros` and
/// `rt` features.
///
/// An attribute before `$name`, such as `#[ignore]`, applies to each test.
#[macro_export]
macro_rules! store_contract {
    ($(#[$attribute:meta])? $name:ident, $arrange:expr) => {
        mod $name {
            use super::*;
            $crate::contract_tests!(
                $crate::testing::store, cfg_attr(test, $($attribute,)? tokio::test), $arrange,
                last_put_wins
                deleted_key_is_not_found
                deleting_a_missing_key_succeeds
                values_are_stored_unchanged
                edge_case_keys_stay_distinct
                rejected_put_changes_nothing
                temporary_failure_is_not_a_rejection
                interrupted_update_has_an_unknown_outcome
                hanging_update_does_not_block_other_keys
                cancelled_updates_release_their_resources
                batch_matches_individual_updates
                rejected_update_does_not_fail_its_batch
                fencing_origin_rejects_older_updates
                updates_are_idempotent
                conflicting_update_does_not_fail_its_batch
            );
        }
    };
}
