//! Tests that a procedure applies each write once, even if it commits by itself.

use tokio::time::Instant;

use super::*;
use crate::sql::verdict;

/// Starts an origin whose procedures append to `written` and run `after_row` after each row. The value `bad` fails, and
/// `locked` waits for ever.
fn start(after_row: &str) -> PostgresFixture {
    let schema = format!(
        "CREATE TABLE written (id int, body text CHECK (body <> 'bad'), transaction bigint DEFAULT txid_current());
         CREATE PROCEDURE store(int, text) LANGUAGE plpgsql AS $$ BEGIN
             IF $2 = 'locked' THEN PERFORM pg_advisory_xact_lock(1); END IF;
             INSERT INTO written VALUES ($1, $2);
             {after_row}
         END $$;
         CREATE PROCEDURE store_many(int[], text[]) LANGUAGE plpgsql AS $$ BEGIN
             FOR at IN 1..cardinality($1) LOOP CALL store($1[at], $2[at]); END LOOP;
         END $$;
         SELECT pg_advisory_lock(1)"
    );
    PostgresFixture::with_config(&schema, "SELECT min(body) FROM written WHERE id = $1", |config| {
        config.upsert("CALL store($1, $2)").upsert_many("CALL store_many($1, $2)")
    })
}

/// Returns 37 puts, of which the one at `index` has the value `odd`.
fn batch_with(index: usize, odd: &str) -> Vec<Update> {
    (0..37).map(|id| put(&key(id.to_string()), if id == index { odd } else { "good" }, 1)).collect()
}

fn count_rows(postgres: &PostgresFixture) -> u64 {
    postgres.admin.run_with("SELECT FROM written WHERE id >= $1", vec![Box::new(0)])
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn batch_with_a_bad_row_applies_each_other_row_once() {
    for after_row in ["COMMIT;", "IF $1 = 30 THEN COMMIT; END IF;", ""] {
        let postgres = start(after_row);
        for bad in [36, 0, 18] {
            postgres.admin.run("DELETE FROM written");
            let results = postgres.origin.update_many(batch_with(bad, "bad")).await;
            let mut expected = ["done"; 37];
            expected[bad] = "condemned";
            assert_eq!(results.iter().map(verdict).collect::<Vec<_>>(), expected, "{after_row}");
            assert_eq!(count_rows(&postgres), 36, "{after_row}");
        }
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn procedure_that_does_not_commit_gets_the_whole_batch() {
    let postgres = start("");
    assert!(postgres.origin.update_many(batch_with(0, "good")).await.iter().all(Result::is_ok));
    let transactions = "SELECT DISTINCT transaction FROM written WHERE id >= $1";
    assert_eq!(postgres.admin.run_with(transactions, vec![Box::new(0)]), 1);
    assert_eq!(count_rows(&postgres), 37);
}

/// The flusher sends a whole batch again if it has no answer by the deadline.
#[tokio::test]
#[ignore = "needs postgres, an idle machine"]
async fn batch_that_meets_a_lock_reports_its_committed_rows_in_time() {
    let postgres = start("COMMIT;");
    let deadline = Instant::now() + Duration::from_secs(4);
    let updates = batch_with(3, "locked").into_iter().map(|update| Update { deadline, ..update }).collect();
    let results = tokio::time::timeout_at(deadline, postgres.origin.update_many(updates)).await.unwrap();
    assert!(results[..3].iter().all(Result::is_ok), "{results:?}");
    assert!(matches!(results[3], Err(UpdateError::Unknown(_))), "{results:?}");
    assert!(results[4..].iter().all(|result| verdict(result) == "held"), "{results:?}");
    assert_eq!(count_rows(&postgres), 3);
}

/// The flusher splits a batch with an unknown outcome, but would retry an unreached one whole, for ever.
#[tokio::test]
#[ignore = "needs postgres, an idle machine"]
async fn batch_that_fails_too_late_to_be_split_is_left_to_the_flusher() {
    let postgres = start("PERFORM pg_sleep(0.06);");
    let deadline = Instant::now() + Duration::from_secs(4);
    let updates = batch_with(36, "bad").into_iter().map(|update| Update { deadline, ..update }).collect();
    let results = postgres.origin.update_many(updates).await;
    assert!(results.iter().all(|result| matches!(result, Err(UpdateError::Unknown(_)))), "{results:?}");
    assert_eq!(count_rows(&postgres), 0);
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn procedure_that_misses_a_table_after_its_commit_is_not_repeated_at_once() {
    let postgres = start("COMMIT; DELETE FROM missing;");
    postgres.origin.update(put(&key("1"), "good", 1)).await.unwrap_err();
    assert_eq!(count_rows(&postgres), 1);
}
