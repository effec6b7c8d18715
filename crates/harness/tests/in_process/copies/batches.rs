//! A batch of writes commits in place, and waits once for its copies (P11, K1).

use bytes::{Buf, BufMut, Bytes};
use futures_util::FutureExt;
use larder_core::{claim::EditCall, internal::EditOrder, stats::WriteResult};

use super::*;
use crate::edit_batches::{Replace, edit_at_owner, replace_here};

/// Shorter than the time after which a silent holder is replaced.
const SHORT_TIMEOUT: Duration = SECOND;

const ONE: &[u8] = &1_i64.to_be_bytes();

/// Returns keys of node 0 whose copies are on nodes 1 and 2 in turn.
fn keys_with_both_holders(cluster: &Cluster, count: usize) -> Vec<String> {
    let held_by = |holder| keys().filter(move |key| cluster.owner(key) == 0 && cluster.stand_in(key) == holder);
    let keys = Vec::from_iter(held_by(1).zip(held_by(2)).flat_map(<[_; 2]>::from).take(count));
    assert_eq!(keys.len(), count);
    keys
}

#[tokio::test(start_paused = true)]
async fn batch_takes_one_round_trip_to_its_holders_and_survives_its_owner() {
    let cluster = start(with_copies(3)).await;
    let keys = keys_with_both_holders(&cluster, 20);
    let edits = Vec::from_iter(keys.iter().map(|key| (&**key, ONE)));
    let began = Instant::now();
    let outcomes = edit_at_owner(&cluster.groups[1], "larder.increment", &edits, EditOrder::Any, TIMEOUT).await;
    assert_eq!(outcomes, vec![Some(Ok(Bytes::from(ONE))); 20]);
    assert!(began.elapsed() <= Duration::from_millis(4), "{:?}", began.elapsed());
    crash_and_unlist(&cluster, 0);
    assert_each(&cluster, 1, keys, Some("1")).await;
}

#[tokio::test(start_paused = true)]
async fn silent_holder_fails_only_its_own_writes_of_a_batch() {
    let cluster = start(with_copies(3)).await;
    let keys = keys_with_both_holders(&cluster, 4);
    let edits = Vec::from_iter(keys.iter().map(|key| (&**key, ONE)));
    cluster.hold(2);
    let outcomes = edit_at_owner(&cluster.groups[1], "larder.increment", &edits, EditOrder::Any, SHORT_TIMEOUT).await;
    let (done, unknown) = (Some(Ok(Bytes::from(ONE))), Some(Err(ErrorKind::Indeterminate)));
    assert_eq!(outcomes, [done.clone(), unknown.clone(), done, unknown]);
    let writes = |result| cluster.groups[0].stats().writes.of(result).sum();
    assert_eq!((writes(WriteResult::Ok), writes(WriteResult::Indeterminate)), (2, 2));
}

/// An older requester repeats each part whose field does not begin with the byte 1, unless the reply has the wrong
/// number of fields.
#[tokio::test(start_paused = true)]
async fn older_requester_does_not_take_an_unconfirmed_write_for_a_skipped_one() {
    let cluster = start(with_copies(3)).await;
    let mut steps = Vec::new();
    for key in keys_with_both_holders(&cluster, 2) {
        for field in [key.as_bytes(), ONE] {
            steps.put_u32(field.len() as u32);
            steps.put(field);
        }
    }
    cluster.hold(2);
    let call = ControlCall::Edit(EditCall {
        group: "g".into(),
        key: Key::new("larder.increment").unwrap(),
        editor: "larder.batch".into(),
        steps: steps.into(),
        deadline: Instant::now() + SHORT_TIMEOUT,
    });
    let reply = call_as(&cluster, 1, 0, call).await;
    let ControlReply::Edit(mut reply) = reply else { panic!("{reply:?}") };
    let mut field_count = 0;
    while reply.has_remaining() {
        let len = reply.get_u32();
        reply.advance(len as usize);
        field_count += 1;
    }
    assert_ne!(field_count, 2);
}

#[tokio::test(start_paused = true)]
async fn cancelled_batch_still_copies_what_it_has_written() {
    let cluster = start(with_copies(3)).await;
    let key = cluster.key_owned_by(0);
    cluster.put(0, &key, "old").await.unwrap();
    // A batch yields after a slow edit, before it has told the holders.
    let mut edits = [Replace { run_time: Duration::from_millis(1), ..Replace::new(&key, "new") }];
    assert!(replace_here(&cluster.groups[0], &mut edits).now_or_never().is_none());
    sleep(Duration::from_millis(10)).await;
    crash_and_unlist(&cluster, 0);
    assert_eq!(cluster.read(1, &key).await.as_deref(), Some("new"));
}
