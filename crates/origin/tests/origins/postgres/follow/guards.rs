//! Each test forces the order of events in which one guard is needed.

use super::*;

pub(super) async fn set_standby_names(admin: &Admin, names: &str) {
    admin.run(&format!("ALTER SYSTEM SET synchronous_standby_names = '{names}'"));
    admin.run("SELECT pg_reload_conf()");
    wait_for_row(admin, &format!("current_setting('synchronous_standby_names') names WHERE names = '{names}'")).await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn query_whose_result_can_change_by_itself_is_refused() {
    let (server, admin) = start_with(SHOP);
    admin.run(
        "CREATE FUNCTION price(int) RETURNS int STABLE RETURN (SELECT min(cents) FROM prices WHERE product = $1);
        CREATE FUNCTION add(int, int) RETURNS int STABLE RETURN $1 + price($2);
        CREATE AGGREGATE total(int) (sfunc = add, stype = int);
        CREATE VIEW recent AS SELECT id FROM products WHERE now() > '2020-01-01';
        CREATE VIEW live AS SELECT id FROM products WHERE 'now'::text::date > '2020-01-01';
        CREATE MATERIALIZED VIEW frozen AS TABLE products; CREATE UNLOGGED TABLE scratch (id int); CREATE SEQUENCE counter;
        CREATE FUNCTION days_since(day date, today date DEFAULT now(), weight float8 DEFAULT 1.0) RETURNS int
            IMMUTABLE RETURN today - day;
        CREATE FUNCTION since(day date, start date DEFAULT '2020-01-01', step float8 DEFAULT 1.0) RETURNS int
            IMMUTABLE RETURN day - start;
        CREATE TYPE stamped AS (number int, at timestamptz); CREATE VIEW launched AS SELECT 'today'::date AS day",
    );
    for (select, cause) in [
        ("SELECT CURRENT_DATE FROM products", "reads the clock"),
        ("SELECT id FROM recent", "reads the clock with now()"),
        ("SELECT 'Today 08:00'::timestamp FROM products", "reads the clock with 'today'"),
        ("SELECT 'now()'::timestamptz FROM products", "reads the clock with 'now'"),
        ("SELECT 'é', timestamp '08:00 (tomorrow)' FROM products", "reads the clock with 'tomorrow'"),
        ("SELECT '{2020-01-01,yesterday}'::date[] FROM products", "reads the clock with 'yesterday'"),
        ("SELECT '{[today,)}'::datemultirange FROM products", "reads the clock with 'today'"),
        ("SELECT '(1,now)'::stamped FROM products", "reads the clock with 'now'"),
        ("SELECT $$now$$::date FROM products", "may read the clock"),
        (r"SELECT E'n\157w'::date FROM products", "may read the clock"),
        ("SELECT 'n'\n'ow'::date FROM products", "may read the clock"),
        ("SELECT name::date FROM products", "parses text as a date"),
        ("SELECT jsonb_populate_record(NULL::stamped, name::jsonb) FROM products", "parses text as a date"),
        ("SELECT at FROM products, jsonb_to_record(name::jsonb) AS parsed (at date)", "parses text as a date"),
        ("SELECT '08:00+01'::timetz AT TIME ZONE 'Europe/Oslo' FROM products", "calls timezone()"),
        ("SELECT 'now'::text::date FROM products", "reads the clock with 'now'"),
        ("SELECT id FROM live", "reads the clock with 'now'"),
        ("SELECT days_since('2020-01-01') FROM products", "reads the clock with now()"),
        ("SELECT random() FROM products", "calls random()"),
        ("SELECT price(id) FROM products", "calls price()"),
        ("SELECT total(id) FROM products", "calls add()"),
        ("SELECT xmin FROM products", "system column"),
        ("SELECT id FROM products TABLESAMPLE SYSTEM (5)", "random sample"),
        ("SELECT id FROM frozen", "materialized view"),
        ("SELECT id FROM scratch", "unlogged"),
        ("SELECT last_value FROM counter, products", "sequence"),
        ("SELECT relname FROM pg_class, products", "system catalog"),
    ] {
        let error = origin(&server.url(), &format!("{select} WHERE id = $1")).check().await.unwrap_err();
        assert!(error.message().contains(cause), "{select}: {error}");
    }
    let harmless = "SELECT id || name, to_char(views, '9'), CURRENT_USER, jsonb_build_object('at', 'now'),
        '2020-01-01'::date, NULL::date AS never, since(day), days_since(day, day, 1), to_date(name, 'YYYY') FROM products, launched WHERE id = $1";
    assert_eq!(origin(&server.url(), harmless).check().await, Ok(true));
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn equality_that_is_not_what_the_plan_prints_narrows_nothing() {
    let (server, admin) = start_with(
        r#"CREATE TABLE t (id int PRIMARY KEY, a int, "b c" int, code varchar) PARTITION BY LIST (id);
        CREATE TABLE t1 PARTITION OF t DEFAULT; CREATE VIEW shown AS SELECT id, a FROM t"#,
    );
    let swap = r#"ALTER TABLE t RENAME a TO former; ALTER TABLE t RENAME "b c" TO a"#;
    let operator =
        "CREATE FUNCTION alike(varchar, varchar) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN true; END';
        CREATE OPERATOR = (function = alike, leftarg = varchar, rightarg = varchar)";
    for (migration, select, narrows) in [
        ("", r#"SELECT id FROM t AS x (id, other) WHERE "b c" = $1"#, true),
        ("", r#"SELECT id FROM t AS x (id, "b c", other) WHERE "b c" = $1"#, false),
        ("", "SELECT id FROM shown WHERE a = $1", true),
        (swap, "SELECT id FROM shown WHERE a = $1", false),
        ("", "SELECT a FROM shown WHERE id = $1", true),
        ("ALTER TABLE t ADD q_1 int", "SELECT u FROM (SELECT * FROM t AS x (q, q)) AS y (u, v) WHERE v = $1", false),
        ("", "SELECT id FROM t WHERE code = $1", true),
        (operator, "SELECT id FROM t WHERE code = $1", false),
    ] {
        admin.run(migration);
        let told = explanation(&server.url(), select).await;
        assert_eq!(told.contains("invalidates the keys whose"), narrows, "{select}: {told}");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn query_is_not_followed_while_changes_could_be_missed() {
    let (server, admin) = start_with(SHOP);
    let origin = origin(&server.url(), LIST);
    for (change, cause, repair) in [
        (
            "ALTER TABLE prices RENAME TO former; CREATE TABLE prices (LIKE former INCLUDING ALL)",
            "public.prices is not published",
            "",
        ),
        ("ALTER PUBLICATION larder SET (publish = 'insert')", "SET (publish = ", "DROP PUBLICATION larder"),
        ("ALTER PUBLICATION larder SET TABLE prices, products WHERE (id > 1)", "only some rows", ""),
    ] {
        let mut feed = Feed::after_set_up(&admin, &origin).await;
        admin.run(change);
        for error in [feed.sync().await.unwrap_err(), Feed::of(&origin).await.map(drop).unwrap_err()] {
            assert!(error.contains(cause), "{change}: {error}");
        }
        poll_until(TIMEOUT, "the slot's end", async || count(&admin, "pg_replication_slots") == 0).await;
        admin.run(repair);
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn change_is_reported_only_once_it_is_visible() {
    let (server, admin) = start_with(SHOP);
    let mut feed = Feed::after_set_up(&admin, &origin(&server.url(), LIST)).await;
    set_standby_names(&admin, "absent").await;
    let writer = connect(&server.url()).await;
    // The checkpointer makes commits wait, and may read the setting later than this session.
    let mut write = Box::pin(async {
        loop {
            writer.batch_execute("UPDATE products SET views = views + 1 WHERE id = 1").await.unwrap();
        }
    });
    let waiting = "pg_stat_activity WHERE wait_event = 'SyncRep'";
    tokio::select! { _ = &mut write => {}, () = wait_for_row(&admin, waiting) => {} }
    let other = connect(&server.url()).await;
    let delete = tokio::spawn(async move { other.batch_execute("DELETE FROM products WHERE id = 2").await });
    wait_for_row(&admin, &format!("{waiting} AND query LIKE 'DELETE%'")).await;

    assert!(timeout(Duration::from_millis(500), feed.sync()).await.is_err(), "an invisible commit was confirmed");
    set_standby_names(&admin, "").await;
    delete.await.unwrap().unwrap();
    assert_eq!(feed.sync().await.unwrap(), "category:8");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn stream_never_becomes_a_synchronous_standby() {
    let (server, admin) = start_with(SHOP);
    let origin = origin(&server.url(), LIST);
    let mut feed = Feed::after_set_up(&admin, &origin).await;
    set_standby_names(&admin, "*").await;
    for error in [feed.sync().await.unwrap_err(), Feed::of(&origin).await.map(drop).unwrap_err()] {
        assert!(error.contains("synchronous_standby_names"), "{error}");
    }
    poll_until(TIMEOUT, "the stream's end", async || count(&admin, "pg_stat_replication") == 0).await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn stream_ends_if_an_invisible_commit_may_be_waiting_for_it() {
    let (server, admin) = start_with(SHOP);
    let mut feed = Feed::after_set_up(&admin, &origin(&server.url(), LIST)).await;
    set_standby_names(&admin, "absent").await;
    let writer = connect(&server.url()).await;
    tokio::spawn(async move { while writer.batch_execute("UPDATE products SET name = name || '!'").await.is_ok() {} });
    wait_for_row(&admin, "pg_stat_activity WHERE wait_event = 'SyncRep'").await;
    wait_for_row(&admin, "pg_stat_activity WHERE query SIMILAR TO 'SELECT (pg_current_snapshot|current_setting)%'")
        .await;
    set_standby_names(&admin, "*").await;
    let error = feed.sync().await.unwrap_err();
    assert!(error.contains("synchronous_standby_names"), "{error}");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn value_from_another_search_path_is_not_cached_until_that_is_followed() {
    let (server, admin) =
        start_with(&format!("{SHOP}; CREATE SCHEMA v2; CREATE TABLE v2.prices (LIKE prices INCLUDING ALL)"));
    let origin = origin(&server.url(), LIST);
    origin
        .query_feed()
        .unwrap()
        .cache_only_from(Feed::after_set_up(&admin, &origin).await.subscription.stream.server());
    admin.run("ALTER ROLE larder SET search_path = v2, public");
    admin.run("SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE application_name = 'larder'");
    assert_eq!(origin.check().await, Ok(true));
    assert_eq!(load(&origin, "7:EUR:0").await.unwrap().ttl, Some(Duration::ZERO));
    let error = Feed::of(&origin).await.map(drop).unwrap_err();
    assert!(error.contains("v2.prices is not published"), "{error}");
}

/// The price's lookup sees the product only in its new category, so the old one must be invalidated by the move.
#[tokio::test]
#[ignore = "needs postgres"]
async fn confirmation_waits_for_the_move_that_a_lookup_has_seen() {
    let (server, admin) = start_with(SHOP);
    let mut feed = Feed::after_set_up(&admin, &origin(&server.url(), LIST)).await;
    feed.sync().await.unwrap();
    // The feed runs on this thread, so it reads none of this before it is asked to confirm.
    admin.run("UPDATE prices SET cents = 9 WHERE product = 1");
    admin.run("BEGIN; LOCK products; UPDATE products SET category = 9 WHERE id = 1");
    let observer = server.admin();
    let commit_during_lookup = async {
        wait_for_row(&observer, "pg_locks WHERE NOT granted").await;
        admin.run("COMMIT");
    };
    let (scopes, ()) = tokio::join!(feed.sync(), commit_during_lookup);
    assert_eq!(scopes.unwrap(), "category:7 category:9 category:9,currency:EUR");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn failed_lookup_invalidates_the_group() {
    let (server, admin) = start_with(SHOP);
    let mut feed = Feed::after_set_up(&admin, &origin(&server.url(), LIST)).await;
    admin.run("UPDATE prices SET cents = 9");
    admin.run("BEGIN; LOCK products");
    assert_eq!(feed.sync().await.unwrap(), "all");
}
