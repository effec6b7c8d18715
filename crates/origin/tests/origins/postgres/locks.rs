//! Writes of rows that another transaction has locked.

use std::pin::pin;

use larder_testkit::poll::poll_every;

use super::*;
use crate::{behind::TIMEOUT, sql::verdict};

/// Locks the rows of `k0` to `k19`, until the returned connection commits.
fn lock_rows(written: &PostgresWriteFixture) -> Admin {
    let locker = written.0.server.admin();
    locker.run(
        "DO $$ BEGIN FOR n IN 0..19 LOOP
             EXECUTE format('INSERT INTO written VALUES (%L, ''old'', '''')', 'k' || n);
         END LOOP; END $$",
    );
    locker.run("BEGIN; SELECT FROM written FOR UPDATE");
    locker
}

fn puts(numbers: std::ops::Range<usize>) -> Vec<Update> {
    numbers.map(|number| put(&key(format!("k{number}")), "new", 1)).collect()
}

#[tokio::test]
#[ignore = "needs pgbouncer"]
async fn locked_rows_do_not_hold_back_the_rest_of_their_flush() {
    for written in [PostgresWriteFixture::in_batches(), PostgresWriteFixture::fenced_with_pooler(true)] {
        let _locker = lock_rows(&written);
        let results = timeout(TIMEOUT, written.0.origin.flush_and_confirm(puts(15..25))).await.unwrap();
        let verdicts: Vec<_> = results.into_iter().map(|result| verdict(&result.map(drop))).collect();
        assert_eq!(verdicts, [["held"; 5], ["done"; 5]].concat());
        assert_eq!(load(&written.0.origin, "k24").await.unwrap(), Loaded::value("new"));
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn writes_through_wait_for_their_locks_while_other_keys_are_served() {
    let written = PostgresWriteFixture::plain();
    let (origin, locker) = (&written.0.origin, lock_rows(&written));
    let mut waiting = pin!(join_all(puts(0..20).into_iter().map(|update| origin.update(update))));
    let others = async {
        poll_every(Duration::from_millis(5), TIMEOUT, "waiting writes", async || written.0.active_queries() >= 3).await;
        origin.update(put(&key("free"), "new", 1)).await.unwrap();
        assert_eq!(load(origin, "k0").await.unwrap(), Loaded::value("old"));
    };
    tokio::select! {
        biased;
        results = &mut waiting => panic!("the writes have given up: {results:?}"),
        served = timeout(TIMEOUT, others) => served.unwrap(),
    }
    locker.run("COMMIT");
    assert!(waiting.await.iter().all(Result::is_ok));
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn writes_that_hang_leave_connections_to_loads() {
    let written = PostgresWriteFixture::plain();
    written.inject_fault(&key("slow"), "hang");
    let hanging = join_all((0..20).map(|_| written.0.origin.update(put(&key("slow"), "v", 1))));
    tokio::select! {
        biased;
        results = hanging => panic!("{results:?}"),
        loaded = timeout(TIMEOUT, load(&written.0.origin, "k")) => {
            assert_eq!(loaded.unwrap().unwrap(), Loaded::nothing());
        }
    }
}
