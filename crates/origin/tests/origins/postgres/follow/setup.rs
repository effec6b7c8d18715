//! Tests the explanation, and that its statements can't harm the application.

use larder_testkit::servers::postgres::psql;

use super::*;

const SELECT: &str = "SELECT v FROM t WHERE id = $1";

fn has_full_identity(admin: &Admin) -> bool {
    count(admin, "pg_class WHERE relname = 't' AND relreplident = 'f'") == 1
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn explanation_names_what_each_table_invalidates_and_what_is_missing() {
    let (server, admin) = start_with(&format!("{SHOP}; ALTER TABLE products DROP CONSTRAINT products_pkey"));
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
async fn table_whose_updates_would_fail_keeps_its_identity() {
    let (server, admin) = start_with("");
    let is_18 = count(&admin, "current_setting('server_version_num') number WHERE number::int >= 180000") == 1;
    let origin = origin(&server.url(), SELECT);
    let generated = "w int GENERATED ALWAYS AS (v + 1) STORED";
    let mut cases = vec![
        ("CREATE TABLE t (id int, v int)".to_owned(), true),
        ("CREATE TABLE t (id int PRIMARY KEY, v int); CREATE PUBLICATION other FOR TABLE t (id)".to_owned(), false),
        (
            "CREATE TABLE root (id int PRIMARY KEY, v int) PARTITION BY LIST (id); CREATE TABLE t PARTITION OF root DEFAULT;
            CREATE PUBLICATION other FOR TABLE root (id) WITH (publish_via_partition_root)"
                .to_owned(),
            false,
        ),
        (format!("CREATE TABLE t (id int PRIMARY KEY, v int, {generated}); CREATE PUBLICATION other FOR TABLE t"), !is_18),
    ];
    cases.extend(
        is_18.then(|| ("CREATE TABLE t (id int PRIMARY KEY, v int, w int GENERATED ALWAYS AS (v))".to_owned(), false)),
    );
    for (schema, is_full) in cases {
        admin.run(&format!(
            "DROP TABLE IF EXISTS root, t; DROP PUBLICATION IF EXISTS other; {schema}; INSERT INTO t VALUES (1, 1)"
        ));
        let mut feed = Feed::after_set_up(&admin, &origin).await;
        assert_eq!(has_full_identity(&admin), is_full, "{schema}");
        admin.run("UPDATE t SET v = 2");
        assert_eq!(feed.sync().await.unwrap(), "1", "{schema}");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn table_without_a_key_is_refused_if_it_cannot_have_a_full_identity() {
    let (server, admin) = start_with("CREATE TABLE t (id int, v int); INSERT INTO t VALUES (1, 1)");
    let origin = origin(&server.url(), SELECT);
    let statements = Explanation::setup_sql([&origin.explain().await.unwrap()]);
    admin.run("CREATE PUBLICATION other FOR TABLE t (id) WITH (publish = 'insert')");
    let error = self::origin(&server.url(), SELECT).check().await.unwrap_err();
    assert!(error.message().contains("primary key"), "{error}");
    // The statements were written before that publication existed.
    assert_eq!(psql(&server.url(), &statements), None);
    admin.run("UPDATE t SET v = 2");
    assert!(!has_full_identity(&admin));
}
