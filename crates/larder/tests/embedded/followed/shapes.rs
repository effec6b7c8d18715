//! Queries of shapes that the composer does not produce, or only rarely, with the tables that only they read.

use fastrand::Rng;

use super::query::{Query, Workload};

const TABLES: [&str; 8] = ["a", "b", "parted", "inexact", "secured", "derived", "loose", r#""Odd (One)""#];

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
    CREATE FUNCTION twice(int) RETURNS int IMMUTABLE RETURN 2 * $1;"#;

const SELECTS: [&str; 20] = [
    "SELECT id FROM a WHERE g = $1 ORDER BY v, id LIMIT 1 OFFSET $2 - 1",
    "SELECT id, twice(v) FROM a WHERE twice(g) = $1",
    "SELECT row_to_json(a) FROM a WHERE g = $1",
    "SELECT id, v || t AS label, to_char(v, '00') FROM b WHERE t = $1",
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
];

/// Unlike a composed shape, each of these occurs only once.
const COMPARISONS: u64 = 60;

pub(super) fn list(_rng: &mut Rng) -> Workload {
    let queries = SELECTS.map(|select| Query { select: select.to_owned(), views: String::new() });
    Workload { schema: SCHEMA, tables: TABLES.into(), queries: queries.into(), nodes: 2, comparisons: COMPARISONS }
}
