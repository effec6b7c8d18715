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

/// The trigger stands in for a queue of transactions that outlasts a brief wait, but not a longer one.
#[tokio::test]
#[ignore = "needs postgres"]
async fn rows_for_which_others_always_queue_are_written() {
    let written = PostgresWriteFixture::new("text", false, |config| {
        config.upsert(UPSERT).upsert_many(UPSERT_MANY).connections_max(2)
    });
    written.0.admin.run(
        "CREATE FUNCTION queue() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             IF current_setting('lock_timeout')::interval < '100 ms' THEN PERFORM pg_advisory_xact_lock(1); END IF;
             RETURN NEW;
         END $$;
         CREATE TRIGGER queue BEFORE INSERT ON written FOR EACH ROW WHEN (NEW.key < 'k2') EXECUTE FUNCTION queue();
         SELECT pg_advisory_lock(1)",
    );
    for len in 1..=3 {
        let results = written.0.origin.update_many(puts(0..len)).await;
        assert_eq!(results.iter().map(verdict).collect::<Vec<_>>(), vec!["done"; len]);
    }
}

/// After its commit, the procedure meets a lock that outlasts any limit.
#[tokio::test]
#[ignore = "needs postgres"]
async fn procedure_that_commits_is_not_repeated_for_a_lock() {
    let postgres = PostgresFixture::users(|config| config.upsert("-- It commits.\nCALL store($1, $2)"));
    postgres.admin.run(
        "CREATE PROCEDURE store(int, text) LANGUAGE plpgsql AS $$ BEGIN
             UPDATE users SET body = body || '!' WHERE id = $1;
             COMMIT;
             IF $2 = 'own limit' THEN SET LOCAL lock_timeout = 1; END IF;
             IF current_setting('lock_timeout') <> '0' THEN PERFORM pg_advisory_xact_lock(1); END IF;
         END $$;
         SELECT pg_advisory_lock(1)",
    );
    let plain = PostgresConfig::new(postgres.server.url(), SELECT).upsert("CALL store($1, $2)");
    for (origin, text, expected, stored) in [
        (&PostgresOrigin::new(plain).unwrap(), "", "done", "Ada!"),
        (&postgres.origin, "", "done", "Ada!!"),
        (&postgres.origin, "own limit", "held", "Ada!!!"),
    ] {
        let result = origin.update(put(&key("42"), text, 1)).await;
        assert_eq!((verdict(&result), load(origin, "42").await.unwrap()), (expected, Loaded::value(stored)));
    }
}
