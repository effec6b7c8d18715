//! Writes for which the server reports no changed row, and errors that triggers raise.

use larder_core::{Value, internal::Applied, peer::Condition};
use larder_origin::SqlFormat;

use super::*;
use crate::{behind::TIMEOUT, spellings::start, sql::verdict};

const UPDATE: &str = "UPDATE users SET body = $2 WHERE id = $1";
const UPDATE_MANY: &str = "UPDATE users SET body = v FROM unnest($1::int[], $2::text[]) AS put (k, v) WHERE id = k";
const DELETE_USER: &str = "DELETE FROM users WHERE id = $1";

fn origin(postgres: &PostgresFixture, configure: impl FnOnce(PostgresConfig) -> PostgresConfig) -> PostgresOrigin {
    PostgresOrigin::new(configure(PostgresConfig::new(postgres.server.url(), SELECT))).unwrap()
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn write_that_row_security_hides_is_refused() {
    let postgres = PostgresFixture::users(|config| config);
    postgres.admin.run(
        "CREATE ROLE clerk; GRANT ALL ON users TO clerk;
         ALTER TABLE users ADD version text DEFAULT '', ENABLE ROW LEVEL SECURITY;
         CREATE POLICY sees ON users FOR SELECT USING (true); CREATE POLICY edits ON users FOR UPDATE USING (id = 7)",
    );
    let url = format!("{} options='-c role=clerk'", postgres.server.url());
    let config = |upsert: &str| PostgresConfig::new(&url, SELECT).upsert(upsert).delete(DELETE_USER);
    for config in [
        config(UPDATE),
        config(UPDATE).upsert_many(UPDATE_MANY),
        config(UPDATE).upsert_many(UPDATE_MANY).format(SqlFormat::Row),
        config(&format!("{UPDATE} AND body IS DISTINCT FROM $2")),
        config("UPDATE users SET body = $2, version = $3 WHERE id = $1 AND version <= $3"),
    ] {
        let origin = PostgresOrigin::new(config).unwrap();
        let results = origin.update_many(vec![put(&key("42"), "Cy", 1), put(&key("7"), "Cy", 1)]).await;
        assert_eq!(results.iter().map(verdict).collect::<Vec<_>>(), ["condemned", "done"], "{origin:?}");
        assert_eq!(verdict(&origin.update(delete(&key("42"), 2)).await), "condemned");
        assert_eq!(verdict(&origin.update(delete(&key("9"), 2)).await), "done");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn statements_that_report_no_row_on_purpose_are_acknowledged() {
    let postgres = PostgresFixture::users(|config| config);
    postgres.admin.run(
        "CREATE PROCEDURE store(int, text, text DEFAULT '') LANGUAGE plpgsql AS
         'BEGIN UPDATE users SET body = $2 WHERE id = $1 AND $2 <> ''no''; COMMIT; END';
         CREATE TRIGGER same BEFORE UPDATE ON users FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()",
    );
    let ignoring = "INSERT INTO users VALUES ($1, $2) ON CONFLICT DO NOTHING";
    for (upsert, text, expected) in [
        (UPDATE, "Ada", Applied::Confirmed),
        (&format!("{UPDATE} AND body <> $2"), "Ada", Applied::Confirmed),
        (&format!("{UPDATE} AND body < $2"), "Ab", Applied::Unconfirmed),
        (ignoring, "Ada", Applied::Confirmed),
        (ignoring, "Cy", Applied::Unconfirmed),
        ("CALL store($1, $2)", "Cy", Applied::Confirmed),
        ("CALL store($1, $2, $3)", "Di", Applied::Confirmed),
        ("CALL store($1, $2)", "no", Applied::Unconfirmed),
    ] {
        let origin = origin(&postgres, |config| config.upsert(upsert));
        assert_eq!(origin.update_and_confirm(put(&key("42"), text, 1)).await.unwrap(), expected, "{upsert} {text}");
    }
    let rows = origin(&postgres, |config| config.upsert(UPDATE).format(SqlFormat::Row));
    rows.update(put(&key("7"), "Bo", 1)).await.unwrap();
}

/// A statement trigger stands in for the other writer. It inserts the row after the `UPDATE` has looked for it.
#[tokio::test]
#[ignore = "needs postgres"]
async fn update_that_misses_a_new_row_is_repeated() {
    let postgres = PostgresFixture::users(|config| config);
    postgres.admin.run(
        "CREATE FUNCTION race() RETURNS trigger LANGUAGE plpgsql AS
         'BEGIN INSERT INTO users VALUES (9, ''theirs'') ON CONFLICT DO NOTHING; RETURN NULL; END';
         CREATE TRIGGER race AFTER UPDATE ON users EXECUTE FUNCTION race()",
    );
    for (format, len) in [(SqlFormat::Value, 1), (SqlFormat::Row, 1), (SqlFormat::Value, 2)] {
        postgres.admin.run("DELETE FROM users WHERE id = 9");
        let origin = origin(&postgres, |config| config.upsert(UPDATE).upsert_many(UPDATE_MANY).format(format));
        let updates = ["9", "7"][..len].iter().map(|name| put(&key(name), "ours", 1)).collect();
        assert!(origin.flush_and_confirm(updates).await.iter().all(Result::is_ok));
        assert_eq!(load(&postgres.origin, "9").await.unwrap(), Loaded::value("ours"));
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn trigger_that_skips_a_row_or_raises_its_own_code_refuses_the_write() {
    let postgres = PostgresFixture::users(|config| config.upsert(UPDATE).upsert_many(UPDATE_MANY));
    postgres.admin.run(
        "CREATE FUNCTION veto() RETURNS trigger LANGUAGE plpgsql AS
         'BEGIN IF NEW.body = ''skip'' THEN RETURN NULL; END IF; RAISE USING ERRCODE = NEW.body; END';
         CREATE TRIGGER veto BEFORE UPDATE ON users FOR EACH ROW WHEN (OLD.id = 42) EXECUTE FUNCTION veto()",
    );
    for text in ["skip", "45000", "U0001", "38000"] {
        let results = postgres.origin.update_many(vec![put(&key("42"), text, 1), put(&key("7"), text, 1)]).await;
        assert_eq!(results.iter().map(verdict).collect::<Vec<_>>(), ["condemned", "done"], "{text}");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn procedure_that_fails_after_its_commit_leaves_no_old_value_cached() {
    let postgres = PostgresFixture::users(|config| config);
    postgres.admin.run(
        "CREATE PROCEDURE store(int, text) LANGUAGE plpgsql AS
         'BEGIN UPDATE users SET body = $2 WHERE id = $1; COMMIT; RAISE USING ERRCODE = $2; END'",
    );
    let nodes = start(None, || origin(&postgres, |config| config.upsert("/* Commits. */ CALL store($1, $2)"))).await;
    assert_eq!(nodes[0].get("42").await.unwrap(), "Ada");
    for code in ["U0001", "23505", "55P03"] {
        nodes[0].group.put("42", Value::from(code), None, Condition::Always, TIMEOUT).await.unwrap_err();
        assert_eq!(nodes[0].get("42").await.unwrap(), code);
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn row_of_a_batch_that_skips_another_is_written_once() {
    let postgres = PostgresFixture::users(|config| config.upsert(UPDATE).upsert_many(UPDATE_MANY));
    postgres.admin.run(
        "CREATE FUNCTION append() RETURNS trigger LANGUAGE plpgsql AS
         'BEGIN NEW.body = OLD.body || NEW.body; RETURN NEW; END';
         CREATE TRIGGER append BEFORE UPDATE ON users FOR EACH ROW EXECUTE FUNCTION append()",
    );
    let results = postgres.origin.update_many(vec![put(&key("42"), "!", 1), put(&key("9"), "!", 1)]).await;
    assert_eq!(results.iter().map(verdict).collect::<Vec<_>>(), ["done", "premature"]);
    assert_eq!(load(&postgres.origin, "42").await.unwrap(), Loaded::value("Ada!"));
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn batch_that_calls_a_procedure_is_no_conflict() {
    let written = PostgresWriteFixture::new("bytea", false, |config| {
        config.upsert(FENCED_UPSERT).upsert_many("CALL store($1, $2, $3)")
    });
    written
        .0
        .admin
        .run(&format!("CREATE PROCEDURE store(bytea[], bytea[], text[]) LANGUAGE sql AS '{FENCED_UPSERT_MANY}'"));
    let results = written.0.origin.flush_and_confirm(vec![put(&key("a"), "v", 1), put(&key("b"), "v", 1)]).await;
    assert_eq!(results.into_iter().map(Result::unwrap).collect::<Vec<_>>(), [Applied::Confirmed; 2]);
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn repeated_put_of_a_value_that_is_cast_is_acknowledged() {
    let tables = "CREATE TABLE t (k int PRIMARY KEY, at timestamptz); INSERT INTO t VALUES (1, '2025-03-04 05:06Z');
        CREATE TRIGGER same BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()";
    let (select, cast) = ("SELECT at::text FROM t WHERE k = $1", "$2::text::timestamptz");
    let postgres = PostgresFixture::new(tables, select);
    for upsert in [
        format!("UPDATE t SET at = {cast} WHERE k = $1"),
        format!("INSERT INTO t VALUES ($1, {cast}) ON CONFLICT (k) DO UPDATE SET at = excluded.at"),
    ] {
        let origin = PostgresOrigin::new(PostgresConfig::new(postgres.server.url(), select).upsert(upsert)).unwrap();
        origin.update(put(&key("1"), "2025-03-04T05:06:00Z", 1)).await.unwrap();
    }
}
