//! Tests the explanation, and that its statements can't harm the application.

use larder_testkit::servers::postgres::psql;

use super::*;

const SELECT: &str = "SELECT v FROM t WHERE id = $1";

/// Runs a query's statements one by one, as `psql` does even after an error. Returns the first error.
async fn set_up_as(server: &PostgresServer, user: &str, select: &str) -> Option<String> {
    let statements = Explanation::setup_sql([&origin(&server.url(), select).explain().await.unwrap()]);
    let (checks, calls) = statements.split_once("END $setup$;").unwrap();
    let client = connect(&url_of(server, user)).await;
    let mut first_error = client.batch_execute(&format!("{checks}END $setup$")).await.err();
    for call in calls.lines() {
        first_error = first_error.or(client.batch_execute(call).await.err());
    }
    first_error.map(|error| error.as_db_error().unwrap().message().to_owned())
}

async fn hazards(feed: &mut Feed) -> Vec<QueryHazard> {
    feed.sync().await.unwrap();
    feed.hazards.clone()
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn explanation_names_what_each_table_invalidates_and_what_is_missing() {
    let (server, admin) =
        start_with(&format!("{SHOP}; ALTER TABLE products DROP CONSTRAINT products_pkey, REPLICA IDENTITY FULL"));
    let origin = origin(&server.url(), LIST);
    let told = origin.explain().await.unwrap().to_string();
    for sentence in [
        "A change to public.products invalidates the keys whose {category} is its category.",
        "An update counts only if it changes one of: category, id, name.",
        "whose {currency} is its currency, and whose {category} is found in public.products by its product.",
        "A lookup lacks an index on public.products (id).",
        "is not published",
    ] {
        assert!(told.contains(sentence), "{told}");
    }
    set_up(&admin, &origin).await;
    assert!(!origin.explain().await.unwrap().to_string().contains("not followed"));
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn statements_only_add_and_can_be_run_again() {
    let (server, admin) = start_with(&format!("{SHOP}; CREATE PUBLICATION larder FOR TABLE others"));
    let origin = origin(&server.url(), LIST);
    let mut feed = Feed::after_set_up(&admin, &origin).await;
    set_up(&admin, &origin).await;
    assert_eq!(feed.sync().await.unwrap(), "");
    assert_eq!(count(&admin, "pg_publication_tables"), 3);
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn later_migrations_leave_the_updates_of_a_followed_table_working() {
    let (server, admin) = start_with("CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1)");
    set_up(&admin, &origin(&server.url(), "SELECT id FROM t WHERE v = $1")).await;
    admin.run("ALTER TABLE t ADD w int GENERATED ALWAYS AS (v + 1) STORED");
    admin.run("CREATE PUBLICATION whole FOR TABLE t; CREATE PUBLICATION narrow FOR TABLE t (id)");
    assert_eq!(psql(&server.url(), "UPDATE t SET v = 2").as_deref(), Some("UPDATE 1"));
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn owner_needs_no_superuser_and_a_missing_privilege_leaves_nothing_half_done() {
    let (server, admin) = start_with(&format!("{SHOP}; CREATE ROLE app LOGIN; ALTER TABLE prices OWNER TO app"));
    for (cause, grant) in [
        ("GRANT CREATE ON DATABASE postgres TO app", "GRANT CREATE ON DATABASE postgres TO app"),
        ("only the owner of products", "ALTER TABLE products OWNER TO app; CREATE PUBLICATION larder"),
        ("only the owner of the publication", "DROP PUBLICATION larder"),
    ] {
        let publications = count(&admin, "pg_publication");
        let error = set_up_as(&server, "app", LIST).await.unwrap();
        assert!(error.contains(cause), "{error}");
        assert_eq!([count(&admin, "pg_publication"), count(&admin, "pg_publication_rel")], [publications, 0]);
        admin.run(grant);
    }
    for _ in 0..2 {
        assert_eq!(set_up_as(&server, "app", LIST).await, None);
    }
    Feed::of(&origin(&server.url(), LIST)).await.unwrap();
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn later_partition_needs_no_second_run_if_it_inherits_a_key() {
    let (server, admin) = start_with("");
    for (key, expected) in [("PRIMARY KEY", Some("2")), ("", None)] {
        admin.run(&format!(
            "DROP TABLE IF EXISTS t; CREATE TABLE t (id int {key}, v int) PARTITION BY LIST (id);
            CREATE TABLE t1 PARTITION OF t FOR VALUES IN (1); ALTER TABLE t1 REPLICA IDENTITY FULL"
        ));
        let mut feed = Feed::after_set_up(&admin, &origin(&server.url(), SELECT)).await;
        admin.run("CREATE TABLE t2 PARTITION OF t FOR VALUES IN (2); INSERT INTO t VALUES (2, 0)");
        assert_eq!(feed.sync().await.is_ok(), expected.is_some(), "{key}");
        admin.run("UPDATE t SET v = 1");
        if let Some(keys) = expected {
            assert_eq!(feed.sync().await.unwrap(), keys);
        }
    }
}

/// Holding one partition while it waits for another, the set-up could deadlock with the application.
#[tokio::test]
#[ignore = "needs postgres"]
async fn set_up_keeps_writers_out_of_only_one_partition_at_a_time() {
    let (server, admin) = start_with(
        "CREATE TABLE t (id int PRIMARY KEY, v int) PARTITION BY LIST (id);
        CREATE TABLE t1 PARTITION OF t FOR VALUES IN (1); CREATE TABLE t2 PARTITION OF t FOR VALUES IN (2)",
    );
    let writer = server.admin();
    writer.run("BEGIN; INSERT INTO t2 VALUES (2)");
    let write_meanwhile = async {
        wait_for_row(&admin, "pg_locks WHERE NOT granted").await;
        writer.run("LOCK ONLY t, t1 IN ROW EXCLUSIVE MODE NOWAIT; COMMIT");
    };
    assert_eq!(tokio::join!(set_up_as(&server, "larder", SELECT), write_meanwhile).0, None);
    admin.run("ALTER PUBLICATION larder DROP TABLE t");
    assert_eq!(count(&admin, "pg_publication_tables"), 0);
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn partitioned_table_is_published_whoever_owns_or_has_published_its_partitions() {
    let (server, admin) = start_with(
        "CREATE ROLE app LOGIN; CREATE TABLE t (id int PRIMARY KEY, v int) PARTITION BY LIST (id);
        CREATE TABLE t1 PARTITION OF t DEFAULT PARTITION BY LIST (id); CREATE TABLE t11 PARTITION OF t1 DEFAULT;
        CREATE PUBLICATION larder; ALTER TABLE t OWNER TO app; ALTER PUBLICATION larder OWNER TO app",
    );
    let error = set_up_as(&server, "app", "SELECT v FROM t11 WHERE id = $1").await.unwrap();
    assert!(error.contains("only the owner of t11"), "{error}");
    assert_eq!(set_up_as(&server, "app", SELECT).await, None);
    Feed::of(&origin(&server.url(), SELECT)).await.unwrap();

    admin.run("ALTER PUBLICATION larder SET TABLE t1");
    admin.run("BEGIN; INSERT INTO t VALUES (1)");
    assert_eq!(set_up_as(&server, "app", SELECT).await, None);
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn table_without_a_key_is_refused_although_its_inserts_are_published() {
    let (server, _admin) =
        start_with("CREATE TABLE t (id int, v int); CREATE PUBLICATION larder FOR TABLE t WITH (publish = 'insert')");
    let error = origin(&server.url(), SELECT).check().await.unwrap_err();
    assert!(error.message().contains("primary key"), "{error}");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn set_up_lets_a_publication_from_an_older_server_have_generated_columns() {
    let (server, admin) = start_with(
        "CREATE TABLE t (id int, v int); ALTER TABLE t REPLICA IDENTITY FULL; CREATE PUBLICATION larder FOR TABLE t",
    );
    set_up(&admin, &origin(&server.url(), SELECT)).await;
    admin.run("ALTER TABLE t ADD w int GENERATED ALWAYS AS (v) STORED");
    assert_eq!(psql(&server.url(), "UPDATE t SET v = 1").as_deref(), Some("UPDATE 0"));
    let told = explanation(&server.url(), "SELECT w FROM t WHERE id = $1").await;
    assert!(told.contains("Every update may count, because the query uses a generated column."), "{told}");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn role_that_may_not_read_a_table_is_told_what_to_grant() {
    let (server, _admin) = start_with("CREATE TABLE t (id int PRIMARY KEY, v int); CREATE ROLE reader LOGIN");
    let error = origin(&url_of(&server, "reader"), SELECT).explain().await.unwrap_err().to_string();
    assert!(error.contains("table t") && error.contains("GRANT SELECT"), "{error}");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn publication_with_other_options_works_or_the_message_names_the_option() {
    let (server, admin) = start_with(
        "CREATE TABLE t (id int PRIMARY KEY, v int) PARTITION BY LIST (id); CREATE TABLE t1 PARTITION OF t DEFAULT;
        INSERT INTO t VALUES (1, 1)",
    );
    for (publication, option) in [
        ("FOR TABLES IN SCHEMA public", None),
        ("FOR TABLE t1 (id)", None),
        ("WITH (publish_via_partition_root)", None),
        ("FOR ALL TABLES WITH (publish_via_partition_root)", Some("publish_via_partition_root = false")),
        ("FOR TABLE t WITH (publish_via_partition_root)", Some("publish_via_partition_root = false")),
    ] {
        admin.run(&format!("DROP PUBLICATION IF EXISTS larder; CREATE PUBLICATION larder {publication}"));
        let origin = origin(&server.url(), SELECT);
        set_up(&admin, &origin).await;
        match (Feed::of(&origin).await, option) {
            (Ok(mut feed), None) => {
                admin.run("UPDATE t SET v = v + 1");
                assert_eq!(feed.sync().await.unwrap(), "1", "{publication}");
            }
            (Err(error), Some(option)) => assert!(error.contains(option), "{error}"),
            (feed, _) => panic!("{publication}: {:?}", feed.map(drop)),
        }
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn table_without_a_usable_key_is_refused_until_its_owner_has_decided() {
    let (server, admin) = start_with("CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1)");
    let earlier_statements = Explanation::setup_sql([&origin(&server.url(), SELECT).explain().await.unwrap()]);
    for migration in [
        "DROP CONSTRAINT t_pkey",
        "ADD PRIMARY KEY (id) DEFERRABLE",
        "DROP CONSTRAINT t_pkey, ADD w int GENERATED ALWAYS AS (id) STORED PRIMARY KEY",
    ] {
        admin.run(&format!("ALTER TABLE t {migration}"));
        let error = origin(&server.url(), SELECT).check().await.unwrap_err();
        assert!(["primary key", "REPLICA IDENTITY FULL"].iter().all(|it| error.message().contains(it)), "{error}");
        assert_eq!(psql(&server.url(), &earlier_statements), None);
        admin.run("UPDATE t SET v = 2");
    }
    admin.run("ALTER TABLE t DROP w, REPLICA IDENTITY FULL");
    let mut feed = Feed::after_set_up(&admin, &origin(&server.url(), SELECT)).await;
    admin.run("UPDATE t SET v = 3");
    assert_eq!(feed.sync().await.unwrap(), "1");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn reset_of_a_full_identity_is_offered_only_where_updates_survive_it() {
    let (server, admin) = start_with("");
    for (schema, is_offered) in [
        ("(id int PRIMARY KEY, v int)", true),
        ("(id int, v int)", false),
        ("(id int PRIMARY KEY DEFERRABLE, v int)", false),
        ("(id int PRIMARY KEY, v int); CREATE PUBLICATION other FOR TABLE t WHERE (v > 0)", false),
    ] {
        admin.run(&format!("DROP TABLE IF EXISTS t; CREATE TABLE t {schema}; ALTER TABLE t REPLICA IDENTITY FULL"));
        let told = explanation(&server.url(), SELECT).await;
        let offer = ["ALTER TABLE public.t REPLICA IDENTITY DEFAULT", "0.2.0", "Another consumer", "USING INDEX"];
        assert_eq!(offer.map(|words| told.contains(words)), [is_offered; 4], "{told}");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn hazard_is_reported_exactly_while_the_server_refuses_updates() {
    let (server, admin) = start_with("CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1)");
    let mut feed = Feed::after_set_up(&admin, &origin(&server.url(), SELECT)).await;
    assert_eq!(hazards(&mut feed).await, []);
    let reset = "run ALTER TABLE public.t REPLICA IDENTITY DEFAULT";
    for (migration, cure) in [
        ("CREATE PUBLICATION other FOR TABLE t (id)", None),
        ("ALTER TABLE t REPLICA IDENTITY FULL", Some(reset)),
        ("ALTER PUBLICATION other SET TABLE t WHERE (v > 0)", None),
        ("ALTER TABLE t REPLICA IDENTITY DEFAULT", Some("remove that WHERE")),
        ("ALTER PUBLICATION other SET TABLE t (v)", Some("publish that column")),
        ("ALTER PUBLICATION other SET (publish = 'insert')", None),
        ("ALTER TABLE t REPLICA IDENTITY NOTHING", Some(reset)),
        ("ALTER TABLE t REPLICA IDENTITY DEFAULT, DROP CONSTRAINT t_pkey", Some("give it a primary key")),
        ("DROP PUBLICATION other; ALTER TABLE t ADD PRIMARY KEY (id), REPLICA IDENTITY FULL", None),
        (
            "CREATE PUBLICATION other FOR ALL TABLES; ALTER TABLE t ADD w int GENERATED ALWAYS AS (v) STORED",
            has_version(&admin, 18).then_some("ALTER PUBLICATION other SET (publish_generated_columns = stored)"),
        ),
    ] {
        admin.run(migration);
        assert_eq!(psql(&server.url(), "UPDATE t SET v = 1").is_none(), cure.is_some(), "{migration}");
        match (&hazards(&mut feed).await[..], cure) {
            ([], None) => {}
            ([QueryHazard::UpdatesRefused(hazard)], Some(cure)) => assert!(hazard.contains(cure), "{hazard}"),
            (hazards, _) => panic!("{migration}: {hazards:?}"),
        }
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn hazard_is_reported_while_no_policy_shows_the_role_a_row() {
    let (server, admin) = start_with(
        "CREATE TABLE t (id int PRIMARY KEY, v int); CREATE VIEW owned AS TABLE t; ALTER TABLE t ENABLE ROW LEVEL SECURITY;
        CREATE ROLE app; CREATE POLICY of_app ON t TO app USING (true);
        CREATE ROLE reader LOGIN REPLICATION; GRANT SELECT ON t, owned TO reader; CREATE PUBLICATION larder FOR TABLE t",
    );
    let url = url_of(&server, "reader");
    assert!(!explanation(&url, "SELECT v FROM owned WHERE id = $1").await.contains("Row security applies"));
    assert!(explanation(&url, SELECT).await.contains("no policy lets Larder's role read a row of public.t"));
    let mut feed = Feed::after_set_up(&admin, &origin(&url, SELECT)).await;
    assert!(matches!(&hazards(&mut feed).await[..], [QueryHazard::RowsHidden(_)]));
    admin.run("GRANT app TO reader");
    assert_eq!(hazards(&mut feed).await, []);
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn names_stay_text_in_the_explanation_and_the_statements() {
    let (table, column) = ("\"a\u{1b}[2J\n$setup$ $$ '\\\"", "\"b\u{202e}\"");
    let (server, admin) = start_with(&format!("CREATE TABLE {table} (id int PRIMARY KEY, {column} int)"));
    let origin = origin(&server.url(), &format!("SELECT id FROM {table} WHERE {column} = $1"));
    let explanation = origin.explain().await.unwrap();
    for text in [explanation.to_string(), Explanation::setup_sql([&explanation])] {
        assert!(!text.contains(['\u{1b}', '\u{202e}']) && !text.contains("J\n"), "{text}");
    }
    let mut feed = Feed::after_set_up(&admin, &origin).await;
    admin.run(&format!("INSERT INTO {table} VALUES (1, 1)"));
    assert_eq!(feed.sync().await.unwrap(), "1");
}
