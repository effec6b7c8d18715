//! A query that compares a column with the clock gives each value the time until the next row crosses the boundary.

use super::*;

const SESSIONS: &str = "
    CREATE TABLE users (id int PRIMARY KEY, team int);
    CREATE TABLE sessions (id int PRIMARY KEY, owner int, ends timestamptz, local timestamp, closed bool,
        name text COLLATE \"und-x-icu\", login text, uid uuid);
    INSERT INTO users VALUES (1, 7), (2, 8);
    INSERT INTO sessions SELECT id, owner, now() + hours * interval '1 hour', now() + hours * interval '1 hour', id = 5, 'U' || owner
        FROM (VALUES (1, 1, -9), (2, 1, 5), (3, 1, 8), (4, 2, 2), (5, 1, 1)) AS rows (id, owner, hours);
    INSERT INTO sessions VALUES (6, 3, 'infinity', 'infinity', false);
    CREATE VIEW open_sessions AS SELECT * FROM sessions WHERE NOT closed;
    CREATE FUNCTION shout(text) RETURNS text IMMUTABLE RETURN upper($1 COLLATE \"C\");
    INSERT INTO sessions VALUES (7, 9, now() + interval '3 hours', NULL, false, 'é');
    UPDATE sessions SET login = name;
    CREATE PUBLICATION larder FOR ALL TABLES";

const HOUR: Duration = Duration::from_hours(1);

/// Returns the lifetime of a value on a node that does not listen.
async fn lifetime(server: &PostgresServer, feed: &Feed, select: &str, key: &str) -> Option<Duration> {
    let origin = origin_elsewhere(server, select);
    origin.query_feed().unwrap().cache_only_from(feed.subscription.stream.server());
    let loaded = load(&origin, key).await.unwrap();
    if let Found::Value(value) = loaded.found { loaded.ttl.or(value.expiry()) } else { loaded.ttl }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn value_lasts_until_a_row_that_can_affect_its_key_crosses_the_boundary() {
    let (server, _admin) = start_with(SESSIONS);
    let mut feeds = Vec::new();
    for (select, key, hours) in [
        ("SELECT id FROM sessions WHERE owner = $1 AND ends > now()", "1", Some(1)),
        ("SELECT id FROM open_sessions WHERE owner = $1 AND CURRENT_TIMESTAMP <= ends", "1", Some(5)),
        ("SELECT id FROM open_sessions WHERE owner = $1 AND local < statement_timestamp()", "1", Some(5)),
        ("SELECT id FROM open_sessions WHERE owner = $1 AND ends <= now() - interval '12 hours'", "1", Some(3)),
        ("SELECT id FROM open_sessions WHERE owner = $1 AND ends <= now() - interval '1 day'", "1", Some(15)),
        ("SELECT id FROM open_sessions WHERE owner = ANY($1) AND ends > now() + interval '6 hours'", "{1,2}", Some(2)),
        ("SELECT id FROM sessions WHERE lower(login) = lower($1) AND ends > now()", "u2", Some(2)),
        ("SELECT id FROM sessions WHERE shout(name) = $1 AND ends > now() + interval '150 min'", "é", Some(1)),
        (
            "SELECT id FROM sessions WHERE CASE WHEN $1 ~ '-' THEN uid = $1::uuid ELSE login = $1 END AND ends > now()",
            "U2",
            Some(1),
        ),
        ("SELECT id FROM sessions WHERE name::varchar = ANY($1::varchar[]) AND ends > now()", "{U2}", Some(2)),
        ("SELECT ends > now() FROM sessions JOIN users ON users.id = owner WHERE team = $1", "8", Some(2)),
        ("SELECT count(*) FILTER (WHERE ends > now()) FROM open_sessions", "all", Some(2)),
        ("SELECT id FROM sessions WHERE owner = $1 AND ends > now()", "3", None),
        ("SELECT id FROM sessions WHERE owner = $1 AND ends > now()", "4", None),
    ] {
        let feed = Feed::of(&origin(&server.url(), select)).await.unwrap();
        let found = lifetime(&server, &feed, select, key).await;
        assert_eq!(found.map(|it| it.div_duration_f64(HOUR).ceil() as u32), hours, "{select}: {found:?}");
        feeds.push(feed);
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn missing_row_is_remembered_only_until_it_appears() {
    let (server, _admin) = start_with(SESSIONS);
    let config =
        PostgresConfig::new(server.url(), "SELECT owner FROM sessions WHERE id = $1 AND ends < now()").follow(true);
    let origin = origin_on_node(config);
    origin.query_feed().unwrap().cache_only_from(Feed::of(&origin).await.unwrap().subscription.stream.server());
    let loaded = load(&origin, "5").await.unwrap();
    assert!(loaded.found == Found::Nothing && (HOUR / 2..HOUR).contains(&loaded.ttl.unwrap()), "{loaded:?}");
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn interval_in_days_lasts_only_until_the_boundary_jumps() {
    let select = "SELECT id FROM sessions WHERE owner = $1 AND ends > now() - interval '2 days'";
    // The offset changes two hours after the clock, and then two hours after the boundary.
    for change in ["2 hours", "-46 hours"] {
        let (server, admin) = start_with(SESSIONS);
        admin.run(&format!(
            "DO $$ DECLARE change timestamp := now() AT TIME ZONE 'UTC' + interval '{change}';
                day int := extract(doy FROM change) - 1;
            BEGIN
                EXECUTE format('ALTER ROLE larder SET TimeZone = %L',
                    format('AAA0BBB,%s/%s,%s', day, to_char(change, 'HH24:MI'), (day + 100) % 365));
            END $$"
        ));
        let feed = Feed::of(&origin(&server.url(), select)).await.unwrap();
        assert_eq!(lifetime(&server, &feed, select, "4").await, Some(HOUR), "{change}");
    }
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn node_that_has_another_analysis_than_the_decoder_caches_nothing() {
    let (server, admin) = start_with(SESSIONS);
    let select = "SELECT id FROM open_sessions WHERE owner = $1 AND ends > now()";
    let mut feed = Feed::of(&origin(&server.url(), select)).await.unwrap();
    let behind = origin_elsewhere(&server, select);
    let former_id = feed.subscription.stream.server();
    admin.run("CREATE OR REPLACE VIEW open_sessions AS SELECT * FROM sessions WHERE closed");
    behind.query_feed().unwrap().cache_only_from(former_id);
    assert_eq!(load(&behind, "1").await.unwrap().ttl, Some(Duration::ZERO));
    assert_eq!(feed.sync().await.unwrap(), "all");
    assert!((HOUR / 2..HOUR).contains(&lifetime(&server, &feed, select, "1").await.unwrap()));
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn dropped_unique_index_changes_which_rows_limit_a_value() {
    let (server, admin) = start_with(SESSIONS);
    let select =
        "SELECT count(*) FROM sessions own LEFT JOIN sessions other ON other.id = own.owner AND other.ends > now()
        WHERE own.id = $1";
    admin.run("ALTER TABLE sessions REPLICA IDENTITY FULL; CREATE UNIQUE INDEX later ON sessions (id)");
    admin.run("ALTER TABLE sessions DROP CONSTRAINT sessions_pkey");
    let mut feed = Feed::of(&origin(&server.url(), select)).await.unwrap();
    assert_eq!(lifetime(&server, &feed, select, "1").await, None);
    let former_id = feed.subscription.stream.server();
    admin.run("DROP INDEX later");
    assert_eq!(feed.sync().await.unwrap(), "all");
    admin.run("INSERT INTO sessions VALUES (1, 9, now() + interval '1 hour')");
    assert_ne!(feed.subscription.stream.server(), former_id);
    assert!(lifetime(&server, &feed, select, "1").await.unwrap() < HOUR);
}

#[tokio::test]
#[ignore = "needs postgres"]
async fn other_uses_of_the_clock_are_refused() {
    let (server, admin) = start_with(SESSIONS);
    admin.run(
        "CREATE ROLE reader LOGIN REPLICATION; GRANT SELECT ON open_sessions TO reader;
        CREATE VIEW both_ends AS SELECT owner, ends FROM sessions UNION ALL SELECT id, NULL FROM users",
    );
    for (table, condition) in [
        ("sessions", "ends > now() - interval '1 month'"),
        ("sessions", "ends > now() - owner * interval '1 hour'"),
        ("sessions", "ends + interval '1 hour' > now()"),
        ("sessions", "ends > now() AND extract(hour FROM now()) = 1"),
        ("sessions", "ends - now() > interval '1 hour'"),
        ("sessions", "ends > clock_timestamp()"),
        ("sessions", "ends > CURRENT_DATE"),
        ("both_ends", "ends > now()"),
    ] {
        let select = format!("SELECT 1 FROM {table} WHERE owner = $1 AND {condition}");
        let error = origin(&server.url(), &select).check().await.unwrap_err();
        assert!(error.message().contains("only compare a plain column with now()"), "{select}: {error}");
    }
    let select = "SELECT id FROM open_sessions WHERE owner = $1 AND ends > now()";
    let error = origin(&url_of(&server, "reader"), select).check().await.unwrap_err();
    assert!(error.message().contains("may not read all rows"), "{error}");
}
