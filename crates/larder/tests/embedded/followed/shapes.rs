//! Queries of shapes that the composer does not produce, or only rarely, with the tables that only they read.

use fastrand::Rng;

use super::query::{ARRAYS, NUMBERS, PartValues, Query, SECOND_NUMBERS, TEXTS, Workload};

const TABLES: [&str; 9] = ["a", "b", "typed", "parted", "inexact", "secured", "derived", "loose", r#""Odd (One)""#];

const SCHEMA: &str = r#"
    CREATE TABLE inexact (id int PRIMARY KEY, g numeric(4, 1), r int, v int, t text);
    CREATE TABLE secured (LIKE a INCLUDING ALL);
    ALTER TABLE secured ENABLE ROW LEVEL SECURITY;
    CREATE POLICY odd ON secured USING (v % 2 = 1 OR EXISTS (SELECT FROM b WHERE b.id = secured.r AND b.v = 2));
    CREATE VIEW unsecured AS SELECT * FROM secured;
    CREATE TABLE derived (LIKE a INCLUDING ALL, next int GENERATED ALWAYS AS (v + 1) STORED);
    CREATE COLLATION loose (provider = icu, locale = 'und-u-ks-level1', deterministic = false);
    CREATE TABLE loose (id int PRIMARY KEY, g int, r int, v int, t text COLLATE loose);
    CREATE TABLE "Odd (One)" (LIKE a INCLUDING ALL);
    CREATE FUNCTION twice(int) RETURNS int IMMUTABLE RETURN 2 * $1;

    CREATE EXTENSION citext; CREATE TYPE mood AS ENUM ('m1', 'm2', 'm3'); CREATE DOMAIN whole AS int;
    CREATE TABLE typed (LIKE a INCLUDING ALL,
        flag bool, mood mood, day date, whole whole, name citext, code char(4), uid uuid, at timestamptz);
    CREATE FUNCTION fill_types() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        NEW.flag = NEW.g > 1; NEW.mood = 'm' || NEW.g; NEW.uid = md5(NEW.g::text);
        NEW.day = date '2025-03-01' + NEW.r; NEW.whole = NEW.r; NEW.name = left(NEW.t, 2); NEW.code = left(NEW.t, 2);
        NEW.at = clock_timestamp() + NEW.v * interval '300 ms';
        RETURN NEW;
    END $$;
    CREATE TRIGGER fill_types BEFORE INSERT OR UPDATE ON typed FOR EACH ROW EXECUTE FUNCTION fill_types();"#;

/// Their parts are numbers.
const SELECTS: [&str; 30] = [
    "SELECT id FROM a WHERE g = $1 ORDER BY v, id LIMIT 1 OFFSET $2 - 1",
    "SELECT id, twice(v) FROM a WHERE twice(g) = $1",
    "SELECT row_to_json(a) FROM a WHERE g = $1",
    "SELECT a.id, b.id AS w FROM a JOIN b USING (t) WHERE a.g = $1",
    "SELECT r, json_agg(v ORDER BY id) FROM a WHERE g = $1 GROUP BY r",
    "WITH RECURSIVE up AS (SELECT id, r FROM a WHERE id = $1 UNION SELECT a.id, a.r FROM a JOIN up ON a.id = up.r) TABLE up",
    "SELECT id, v FROM inexact WHERE g = $1",
    "SELECT id, v FROM loose WHERE t = 'k' || $1",
    "SELECT loose.id, a.v FROM loose JOIN a ON a.t = loose.t COLLATE loose WHERE a.g = $1",
    r#"SELECT "O x".id, "O x".v FROM "Odd (One)" AS "O x" WHERE "O x".g = $1"#,
    "SELECT id, next FROM derived WHERE g = $1",
    "SELECT id FROM derived WHERE next = $1",
    "SELECT id FROM secured WHERE g = $1",
    "SELECT b.v FROM unsecured JOIN b ON b.r = unsecured.id WHERE unsecured.g = $1",
    // The plan names the scan of `b` above a step in which its rows affect each other.
    "SELECT x.* FROM a JOIN (SELECT v, id, r FROM b ORDER BY v, id LIMIT 3) x ON x.r = a.id WHERE a.g = $1",
    "SELECT x.* FROM a JOIN (SELECT r, rank() OVER (ORDER BY v), v FROM b) x ON x.r = a.id WHERE a.g = $1",
    "SELECT x.* FROM a JOIN (SELECT DISTINCT ON (v) v, r, id FROM b ORDER BY v, id) x ON x.r = a.id WHERE a.g = $1",
    // The plan shows each subquery with only the argument of the first branch, which is a column or the key.
    "SELECT id, (SELECT sum(b.v) FROM b WHERE b.r = parted.r) FROM parted WHERE g = $1",
    "SELECT x.r, x.v FROM (SELECT $1::int AS r, v FROM a UNION ALL SELECT r, v FROM a) x
        WHERE x.v <= (SELECT sum(b.v) FROM b WHERE b.r = x.r)",
    "SELECT x.* FROM a JOIN (SELECT count(*), r FROM b GROUP BY r) x ON x.r = a.id WHERE a.g = $1",
    "SELECT x.sum FROM a JOIN (SELECT v > 0 AS k, max(r) AS r, sum(v + g + id) FROM b GROUP BY 1) x ON x.r = a.r
        WHERE a.g = $1",
    "SELECT id, v FROM b WHERE r = (v < ANY (SELECT id FROM a WHERE g = $1 AND a.id > 1))::int",
    "WITH w AS MATERIALIZED (SELECT r FROM a WHERE g = $1)
        SELECT b.id, b.v FROM (SELECT r FROM w UNION ALL SELECT r FROM derived) x JOIN b ON b.r = x.r",
    "SELECT array_agg(x.id) FROM (SELECT * FROM a WHERE id >= $1 ORDER BY v, r, g, id LIMIT 9) x",
    "SELECT id, g, r, left(t, 2) FROM b WHERE CASE WHEN v <> 9 THEN g = $1 ELSE true END",
    "SELECT a.id FROM a LEFT JOIN b ON b.r = a.id JOIN derived ON b.id IS NULL OR b.id = 9 AND derived.v = 1
        WHERE a.g = $1",
    "SELECT id, v FROM typed WHERE whole = $1",
    "SELECT id FROM typed WHERE g = $1 AND at > now()",
    "SELECT typed.id FROM a JOIN typed ON typed.r = a.id WHERE a.g = $1 AND at <= now() - interval '200 ms'",
    "SELECT id, at < now() AS is_past FROM typed WHERE r = $1 OR mood = 'm1'",
];

const FLAGS: PartValues = ["true", "false", "true"];
const MOODS: PartValues = ["m1", "m2", "m3"];
const DAYS: PartValues = ["2025-03-02", "2025-3-3", "2025-03-04"];
const UIDS: PartValues =
    ["c4ca4238-a0b9-2382-0dcc-509a6f75849b", "{C81E728D9D4C2F636F067F89CC14862C}", "eccbc87e4b5ce2fe28308fd9f2a7baf3"];

const OTHER_SELECTS: [(&str, &[PartValues]); 11] = [
    ("SELECT id, v || t AS label, to_char(v, '00') FROM b WHERE t = $1", &[TEXTS]),
    ("SELECT id, v FROM loose WHERE lower(t) = lower($1)", &[TEXTS]),
    ("SELECT id, v FROM typed WHERE flag = $1 AND name = $2", &[FLAGS, TEXTS]),
    ("SELECT id, v FROM typed WHERE mood = $1::text::mood", &[MOODS]),
    ("SELECT id, v FROM typed WHERE day = $1 AND NOT flag", &[DAYS]),
    ("SELECT id, v FROM typed WHERE code = $1", &[TEXTS]),
    ("SELECT id, v FROM typed WHERE uid = $1::text::uuid", &[UIDS]),
    ("SELECT id, v FROM typed WHERE name = ANY($1)", &[["{k1}", r#"{"K2",x}"#, "{}"]]),
    ("SELECT b.id, b.v FROM typed JOIN b ON b.r = typed.id WHERE flag = $1 AND day = $2", &[FLAGS, DAYS]),
    ("SELECT b.id, b.v FROM a JOIN b ON b.r = a.id WHERE a.g = ANY($1) AND b.g = $2", &[ARRAYS, SECOND_NUMBERS]),
    ("SELECT count(*) FROM typed WHERE at > now() + interval '100 ms'", &[]),
];

/// Unlike a composed shape, each of these occurs only once.
const COMPARISONS: u64 = 60;

pub(super) fn list(_rng: &mut Rng) -> Workload {
    let numbers = |select: &str| [NUMBERS, SECOND_NUMBERS][..if select.contains("$2") { 2 } else { 1 }].to_vec();
    let selects = SELECTS.map(|select| (select, numbers(select))).into_iter();
    let selects = selects.chain(OTHER_SELECTS.map(|(select, parts)| (select, parts.to_vec())));
    let queries = selects.map(|(select, parts)| Query { select: select.to_owned(), views: String::new(), parts });
    Workload { schema: SCHEMA, tables: TABLES.into(), queries: queries.collect(), nodes: 2, comparisons: COMPARISONS }
}
