//! Tests that a change of the catalog invalidates the queries that may depend on it.

use futures_util::future::try_join_all;

use super::*;

#[tokio::test]
#[ignore = "needs postgres"]
async fn changed_definition_invalidates_the_group() {
    let (server, admin) = start_with(
        "CREATE TYPE mood AS ENUM ('sad'); CREATE FUNCTION f(int) RETURNS int IMMUTABLE RETURN $1; CREATE SCHEMA larder;
        CREATE TABLE public.t (id int, v int, mood mood) PARTITION BY LIST (id); CREATE TABLE public.t1 PARTITION OF public.t DEFAULT;
        CREATE TABLE public.t2 (LIKE public.t); CREATE VIEW public.shown AS SELECT id, f(v), mood FROM public.t;
        CREATE PUBLICATION larder FOR ALL TABLES",
    );
    let mut feed = Feed::of(&origin(&server.url(), "SELECT * FROM shown WHERE id = $1")).await.unwrap();
    for migration in [
        "CREATE OR REPLACE FUNCTION public.f(int) RETURNS int IMMUTABLE RETURN 2 * $1",
        "CREATE OR REPLACE VIEW public.shown AS SELECT id, 1 AS f, mood FROM t",
        "ALTER TYPE mood RENAME VALUE 'sad' TO 'glad'",
        "ALTER TABLE t ATTACH PARTITION t2 FOR VALUES IN (2)",
        "ALTER TABLE t DETACH PARTITION t2",
        "ALTER TABLE t ALTER v TYPE int USING v * 100",
        "ALTER VIEW shown RENAME TO former; CREATE VIEW public.shown AS TABLE t2",
        "CREATE TABLE larder.shown (id int)",
    ] {
        admin.run(migration);
        assert_eq!(feed.sync().await.unwrap(), "all", "{migration}");
        assert_eq!(feed.sync().await.unwrap(), "", "{migration}");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn migration_invalidates_the_group_only_if_its_results_may_differ() {
    let (server, admin) = start_with(&format!("{SHOP}; CREATE ROLE visitor"));
    let mut named = Feed::after_set_up(&admin, &origin(&server.url(), LIST)).await;
    let mut starred = Feed::of(&origin(&server.url(), "SELECT * FROM products WHERE id = $1")).await.unwrap();
    for (migration, expected) in [
        ("ALTER TABLE products ADD age int", ["", "all"]),
        ("ALTER TABLE products ADD kind text NOT NULL DEFAULT 'food'", ["", "all"]),
        ("ALTER TABLE products DROP age", ["", "all"]),
        ("ALTER TABLE prices ADD note text", ["", ""]),
        ("ALTER TABLE prices DROP note", ["", ""]),
        ("BEGIN; ALTER TABLE products ADD brief int; COMMIT; ALTER TABLE products DROP brief", ["all", "all"]),
        ("GRANT SELECT ON products TO visitor", ["", ""]),
        ("CREATE INDEX ON products (name)", ["", ""]),
        ("ALTER TABLE products ADD size int; UPDATE products SET name = 'ham' WHERE id = 1", ["category:7", "1 all"]),
        ("UPDATE products SET category = 9 WHERE id = 1", ["category:7 category:9", "1"]),
        (
            "BEGIN; ALTER TABLE products ENABLE ROW LEVEL SECURITY; COMMIT; ALTER TABLE products DISABLE ROW LEVEL SECURITY",
            ["all", "all"],
        ),
        ("ALTER TABLE products ALTER name TYPE text USING upper(name)", ["all", "all"]),
        ("ALTER TABLE products RENAME name TO former; ALTER TABLE products RENAME kind TO name", ["all", "all"]),
        ("ALTER TABLE products DROP name, ADD name text", ["all", "all"]),
    ] {
        admin.run(migration);
        assert_eq!([named.sync().await.unwrap(), starred.sync().await.unwrap()], expected, "{migration}");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn change_of_what_a_query_may_use_indirectly_invalidates_the_group() {
    let (server, admin) = start_with(
        "CREATE ROLE reader LOGIN REPLICATION; CREATE ROLE tenants; ALTER ROLE reader SET search_path = tenant, public;
        ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO reader; CREATE PUBLICATION larder FOR ALL TABLES;
        CREATE FUNCTION inner_one(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT $1';
        CREATE FUNCTION outer_one(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT inner_one($1)';
        CREATE TYPE pair AS (a int, b int); CREATE TABLE shape (x int); CREATE TABLE t (id int PRIMARY KEY, doc jsonb)",
    );
    let select = "SELECT outer_one(id), to_tsvector('english', doc), jsonb_populate_record(NULL::shape, doc) FROM t WHERE id = $1";
    let mut feed = Feed::of(&origin(&url_of(&server, "reader"), select)).await.unwrap();
    for (migration, expected) in [
        ("CREATE OR REPLACE FUNCTION inner_one(int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT -$1'", "all"),
        ("ALTER TEXT SEARCH CONFIGURATION english DROP MAPPING FOR asciiword", "all"),
        ("ALTER TEXT SEARCH DICTIONARY english_stem (stopwords)", "all"),
        ("CREATE OPERATOR === (function = int4eq, leftarg = int, rightarg = int)", "all"),
        ("CREATE CAST (pair AS int) WITH INOUT", "all"),
        ("ALTER TYPE pair RENAME ATTRIBUTE a TO c", "all"),
        ("ALTER TYPE pair RENAME TO couple", "all"),
        ("ALTER TABLE shape RENAME x TO y", "all"),
        ("ALTER TABLE shape RENAME TO former; CREATE TABLE shape (z int)", "all"),
        ("CREATE SCHEMA tenant; GRANT USAGE ON SCHEMA tenant TO tenants; CREATE TABLE tenant.t (LIKE t)", "all"),
        ("GRANT tenants TO reader", "all"),
        ("CREATE TABLE other (id serial PRIMARY KEY CHECK (id > 0)); ALTER TABLE other ADD more text", ""),
        ("CREATE ROLE visitor IN ROLE tenants; DROP TABLE other", ""),
        ("CREATE TEMPORARY TABLE scratch (id int); CREATE FUNCTION pg_temp.f() RETURNS int RETURN 1", ""),
        ("CREATE TYPE pg_temp.mood AS ENUM ('sad'); CREATE TYPE pg_temp.duo AS (a int)", ""),
        ("CREATE DOMAIN pg_temp.small AS int CHECK (VALUE < 9); CREATE TYPE pg_temp.span AS RANGE (subtype = int)", ""),
    ] {
        admin.run(migration);
        assert_eq!(feed.sync().await.unwrap(), expected, "{migration}");
    }
}

/// The server does not notice that these migrations outdate a prepared statement.
#[tokio::test]
#[ignore = "needs postgres"]
async fn load_after_the_group_was_emptied_uses_no_earlier_plan() {
    let (server, admin) = start_with(
        "CREATE SCHEMA larder; CREATE TABLE public.t AS SELECT 1 AS id, 'public' AS name;
        CREATE FUNCTION public.inner_one() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN 1; END';
        CREATE FUNCTION public.outer_one() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN inner_one(); END';
        ALTER ROLE larder SET plan_cache_mode = force_generic_plan",
    );
    let origin = origin(&server.url(), "SELECT name, outer_one() AS number FROM t WHERE id = $1");
    assert_eq!(load_text(&origin, 1, "1").await, r#"[{"name":"public","number":1}]"#);
    admin.run("CREATE TABLE larder.t AS SELECT 1 AS id, 'own' AS name");
    admin.run(
        "CREATE OR REPLACE FUNCTION public.inner_one() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN 2; END'",
    );
    assert_eq!(load_text(&origin, 2, "1").await, r#"[{"name":"own","number":2}]"#);
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn load_after_the_group_was_emptied_compares_its_key_in_the_present_type() {
    let (server, admin) = start_with("CREATE EXTENSION citext; CREATE TABLE t AS SELECT 'Kim' AS name");
    let origin = origin(&server.url(), "SELECT name FROM t WHERE name = $1");
    assert_eq!(load_text(&origin, 1, "kim").await, "[]");
    admin.run("ALTER TABLE t ALTER name TYPE citext");
    assert_eq!(load_text(&origin, 2, "kim").await, r#"[{"name":"Kim"}]"#);
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn query_is_not_followed_if_its_names_mean_other_tables_to_the_listener() {
    let (server, admin) = start_with(&format!(
        "{SHOP}; CREATE PUBLICATION larder FOR ALL TABLES; CREATE SCHEMA larder; CREATE TABLE larder.prices (LIKE prices);
        CREATE ROLE listener LOGIN REPLICATION; GRANT SELECT ON ALL TABLES IN SCHEMA public TO listener"
    ));
    let origin = PostgresOrigin::new(config(&server.url(), LIST).listen_url(url_of(&server, "listener"))).unwrap();
    let error = Feed::of(&origin).await.map(drop).unwrap_err();
    assert!(error.contains("different schemas"), "{error}");
    admin.run("GRANT USAGE ON SCHEMA larder TO listener; GRANT SELECT ON larder.prices TO listener");
    Feed::of(&origin).await.unwrap();
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn only_known_versions_are_followed_and_any_other_is_named() {
    let (server, admin) = start_with(&format!(
        "{SHOP}; CREATE PUBLICATION larder FOR ALL TABLES; ALTER ROLE larder SET search_path = public, pg_catalog"
    ));
    for (version, is_known) in [(14, false), (19, true), (20, false)] {
        admin.run(&format!(
            "CREATE OR REPLACE FUNCTION public.current_setting(name text) RETURNS text
            RETURN CASE name WHEN 'server_version_num' THEN '{version}0001' ELSE pg_catalog.current_setting(name) END"
        ));
        let origin = origin(&server.url(), LIST);
        let explained = origin.explain().await.map(drop).map_err(|error| error.to_string());
        for result in [explained, Feed::of(&origin).await.map(drop)] {
            let expected =
                format!("follow needs PostgreSQL 15 to 19, but the server has version {version}: use listen instead");
            assert_eq!(result, if is_known { Ok(()) } else { Err(expected) });
        }
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn analyses_after_a_migration_stall_no_other_query_and_end_with_the_stream() {
    let (server, admin) = start_with(SHOP);
    let origins = Vec::from_iter(
        (0..20).map(|number| origin(&server.url(), &format!("SELECT name, {number} FROM products WHERE id = $1"))),
    );
    set_up(&admin, &origins[0]).await;
    let mut other = Feed::after_set_up(&admin, &origin(&server.url(), "SELECT id FROM others WHERE id = $1")).await;
    let migrated = try_join_all(origins.iter().map(Feed::of)).await.unwrap();
    let migration = server.admin();
    migration.run("BEGIN; ALTER TABLE products ADD age int; COMMIT AND CHAIN; LOCK products");
    let analysis = "pg_stat_activity WHERE wait_event_type = 'Lock'";
    wait_for_row(&admin, analysis).await;
    admin.run("INSERT INTO others VALUES (1)");
    assert_eq!(other.sync().await.unwrap(), "1");
    wait_for_row(&admin, analysis).await;

    admin.run("SELECT pg_terminate_backend(pid) FROM pg_stat_replication");
    for mut feed in migrated {
        assert!(feed.sync().await.is_err());
    }
}
