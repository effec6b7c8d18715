//! Each form of a condition narrows on a real server, which prints it differently from version to version.

use super::*;

const FORUM: &str = "
    CREATE EXTENSION citext; CREATE TYPE stage AS ENUM ('draft', 'live'); CREATE DOMAIN number AS int;
    CREATE TABLE users (id int PRIMARY KEY, handle citext, email varchar(99), code char(4), team number, uid uuid);
    CREATE TABLE posts (id int PRIMARY KEY, author int, title text, stage stage, pinned bool, day date, views int);
    INSERT INTO users VALUES (1, 'Ada', 'Ada@Example.org', 'a1', 7, '0193a5c8-e000-7000-8010-00000000002a');
    INSERT INTO posts VALUES (5, 1, 'Jam', 'live', true, '2025-03-04', 0), (6, 2, 'Tea', 'draft', false, NULL, 0);
    CREATE PUBLICATION larder FOR ALL TABLES";

const RENAME_POST: &str = "UPDATE posts SET title = title || '!' WHERE id = 5";
const TOUCH_USER: &str = "UPDATE users SET id = 9 WHERE id = 1; UPDATE users SET id = 1 WHERE id = 9";

/// Each case has a query, a write and what that invalidates.
async fn assert_scopes(cases: &[(&str, &str, &str)]) {
    let (server, admin) = start_with(FORUM);
    for (select, write, expected) in cases {
        let mut feed = Feed::of(&origin(&server.url(), select)).await.unwrap();
        feed.sync().await.unwrap();
        admin.run(write);
        assert_eq!(feed.sync().await.unwrap(), *expected, "{select}\n{}", explanation(&server.url(), select).await);
        // This keeps the stream open for the next. A subscription that nobody polled could hold the probe that they share.
        tokio::spawn(feed.subscription.end);
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn alternatives_narrow_if_each_arm_does() {
    assert_scopes(&[
        ("SELECT title FROM posts WHERE id IN ($1, $2)", RENAME_POST, "id:5 other:5"),
        ("SELECT title FROM posts WHERE author = $1 AND id = ANY($2)", RENAME_POST, "id:1,other:5"),
        ("SELECT title FROM posts WHERE id = $1 OR author = $1", RENAME_POST, "1 5"),
        ("SELECT title FROM posts WHERE $1 = 0 OR id = $1", RENAME_POST, "0 5"),
        ("SELECT title FROM posts WHERE $1::int IS NULL OR id = $1", RENAME_POST, "5"),
        ("SELECT title FROM posts WHERE cardinality($1::int[]) = 0 OR id = ANY($1)", RENAME_POST, "id:5 {}"),
        (
            "SELECT title FROM posts WHERE CASE WHEN $1 > 0 THEN id = $1 ELSE author = $2 END",
            RENAME_POST,
            "id:5 other:1",
        ),
        ("SELECT title FROM posts WHERE id = $1 OR NOT pinned", RENAME_POST, "5"),
        ("SELECT title FROM posts WHERE id = $1 OR pinned", RENAME_POST, "all"),
        ("SELECT title FROM posts JOIN users ON users.id = author WHERE team IN ($1, $2)", RENAME_POST, "id:7 other:7"),
        ("SELECT id FROM users WHERE email IN ($1, $2)", TOUCH_USER, "id:Ada@Example.org other:Ada@Example.org"),
    ])
    .await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn further_types_narrow() {
    assert_scopes(&[
        ("SELECT title FROM posts WHERE pinned = $1 AND stage = $2", RENAME_POST, "true:live"),
        ("SELECT title FROM posts WHERE stage = $1::text::stage", RENAME_POST, "live"),
        ("SELECT title FROM posts WHERE day = $1", RENAME_POST, "2025-03-04 ~loose"),
        ("SELECT id FROM users WHERE team = $1", TOUCH_USER, "7"),
        ("SELECT id FROM users WHERE handle = $1", TOUCH_USER, "ada ~loose"),
        ("SELECT id FROM users WHERE upper(email) = upper($1)", TOUCH_USER, "ada@example.org ~loose"),
        ("SELECT id FROM users WHERE code = $1", TOUCH_USER, "a1 ~loose"),
        ("SELECT id FROM users WHERE uid = $1::text::uuid", TOUCH_USER, "0193a5c8-e000-7000-8010-00000000002a ~loose"),
        ("SELECT users.id FROM users JOIN posts ON users.id = author WHERE pinned = $1", TOUCH_USER, "true"),
    ])
    .await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn lookups_pass_aggregates_and_subqueries() {
    let titles = "(SELECT max(title) AS title, author FROM posts GROUP BY author)";
    assert_scopes(&[
        (
            &format!("SELECT title FROM users LEFT JOIN {titles} AS anon_1 ON author = id WHERE team = $1"),
            RENAME_POST,
            "7",
        ),
        ("SELECT title FROM posts WHERE author = (SELECT id FROM users WHERE team = $1)", RENAME_POST, "7"),
        ("SELECT title FROM posts WHERE author = (SELECT max(id) FROM users WHERE team = $1)", RENAME_POST, "7"),
        (
            "WITH who AS MATERIALIZED (SELECT email, id FROM users WHERE team = $1)
            SELECT title, email FROM who JOIN posts ON author = who.id",
            RENAME_POST,
            "7",
        ),
    ])
    .await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn change_that_cannot_matter_invalidates_nothing() {
    let view = "UPDATE posts SET views = views + 1";
    assert_scopes(&[
        ("SELECT title FROM (SELECT * FROM posts WHERE author = $1 LIMIT 5) inner_posts", view, ""),
        ("WITH own AS (SELECT * FROM posts WHERE author = $1) SELECT title FROM own", view, ""),
        ("SELECT id FROM users WHERE id = $1 AND EXISTS (SELECT * FROM posts WHERE author = users.id)", view, ""),
        ("SELECT title FROM (SELECT * FROM posts WHERE author = $1 ORDER BY views LIMIT 5) inner_posts", view, "1 2"),
        ("SELECT title FROM (SELECT DISTINCT * FROM posts WHERE author = $1) inner_posts", view, "1 2"),
        ("SELECT to_json(inner_posts) FROM (SELECT * FROM posts WHERE author = $1) inner_posts", view, "1 2"),
        ("SELECT views FROM posts WHERE author = $1 AND stage = 'live'", view, "1"),
        ("SELECT views FROM posts WHERE day IS NULL", RENAME_POST, ""),
        ("SELECT views FROM posts WHERE day IS NULL", view, "only"),
        ("SELECT views FROM posts", "ALTER TABLE posts ALTER views TYPE bigint", "all"),
    ])
    .await;
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn function_or_cast_that_only_looks_like_a_built_in_one_narrows_nothing() {
    let (server, admin) = start_with(FORUM);
    admin.run("CREATE FUNCTION upper(int) RETURNS int RETURN 1; CREATE FUNCTION max(varchar) RETURNS int RETURN 1");
    for (select, migration) in [
        (
            "SELECT id FROM posts WHERE stage = $1::text::stage",
            "CREATE FUNCTION to_stage(text) RETURNS stage IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RETURN 'live'; END $$;
            CREATE CAST (text AS stage) WITH FUNCTION to_stage",
        ),
        (
            "SELECT id FROM users WHERE lower(email) = $1",
            "CREATE FUNCTION lower(varchar) RETURNS text IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RETURN 'x'; END $$",
        ),
    ] {
        assert!(explanation(&server.url(), select).await.contains("invalidates the keys whose"), "{select}");
        admin.run(migration);
        assert!(explanation(&server.url(), select).await.contains("invalidates the whole group"), "{select}");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn explanation_names_what_keeps_a_table_from_narrowing() {
    let (server, _admin) = start_with(FORUM);
    for (select, expected) in [
        ("SELECT id FROM posts WHERE pinned AND title LIKE $1", "the condition (posts.title ~~ {id}),"),
        (
            "SELECT 1 FROM users JOIN (TABLE posts LIMIT 3) x ON author = users.id WHERE team = $1",
            "the plan's step Limit",
        ),
        (
            "SELECT title FROM posts LEFT JOIN users ON author = users.id AND team = $1 WHERE uid IS NULL",
            "an outer join",
        ),
        ("SELECT title FROM posts JOIN users ON author = users.id WHERE team > $1", "it is joined with public.users"),
        ("SELECT title FROM posts LIMIT $1", "no equality that Larder can use"),
    ] {
        let told = explanation(&server.url(), select).await;
        assert!(told.contains(expected), "{select}: {told}");
    }
}
