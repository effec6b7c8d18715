//! A schema, and queries of many shapes on it. `$1` and `$2` are integers or texts from 1 to 4.

/// Every table has these columns, so that any write fits any table.
pub(super) const TABLES: [&str; 10] =
    ["a", "b", "c", "parted", "secured", "derived", "parent", "child", "loose", "\"Odd (One)\""];

pub(super) const SCHEMA: &str = r#"
    CREATE ROLE reader LOGIN REPLICATION; ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO reader;
    CREATE COLLATION loose (provider = icu, locale = 'und-u-ks-level1', deterministic = false);
    CREATE TABLE a (id int PRIMARY KEY, g int, r int, v int, t text);
    ALTER TABLE a ALTER t SET STORAGE EXTERNAL;
    CREATE TABLE b (id bigint PRIMARY KEY, g smallint, r bigint, v int, t varchar);
    CREATE TABLE c (id int PRIMARY KEY, g numeric(4, 1), r int, v int, t text);
    CREATE TABLE parted (LIKE a) PARTITION BY LIST (g);
    CREATE TABLE low PARTITION OF parted FOR VALUES IN (1, 2); CREATE TABLE high PARTITION OF parted DEFAULT;
    CREATE TABLE secured (LIKE a INCLUDING ALL); ALTER TABLE secured ENABLE ROW LEVEL SECURITY;
    CREATE POLICY odd ON secured USING (v % 2 = 1 OR EXISTS (SELECT FROM c WHERE c.id = secured.r AND c.v = 2));
    CREATE TABLE derived (LIKE a INCLUDING ALL, next int GENERATED ALWAYS AS (v + 1) STORED);
    CREATE TABLE parent (LIKE a INCLUDING ALL); CREATE TABLE child (PRIMARY KEY (id)) INHERITS (parent);
    CREATE TABLE loose (id int PRIMARY KEY, g int, r int, v int, t text COLLATE loose);
    CREATE TABLE "Odd (One)" (LIKE a INCLUDING ALL);
    CREATE INDEX ON a (g); CREATE INDEX ON b (r); CREATE INDEX ON c (r) WHERE v > 1;
    CREATE VIEW pairs AS SELECT a.g, a.id, b.v FROM a JOIN b ON b.r = a.id;
    CREATE VIEW totals WITH (security_barrier) AS SELECT g, sum(v) AS total FROM pairs GROUP BY g;
    CREATE VIEW unsecured AS SELECT * FROM secured;
    CREATE FUNCTION twice(int) RETURNS int IMMUTABLE RETURN 2 * $1"#;

pub(super) const QUERIES: [&str; 60] = [
    // One table.
    "SELECT * FROM a WHERE id = $1",
    "SELECT id, v FROM a WHERE g = $1 AND r = $2",
    "SELECT id FROM a WHERE g = $1 ORDER BY v, id LIMIT 1 OFFSET $2 - 1",
    "SELECT id, v FROM a WHERE g = $1 OR r = $1",
    "SELECT id, v FROM a WHERE g > $1",
    "SELECT id, v FROM a WHERE NOT g = $1",
    "SELECT id, twice(v) FROM a WHERE twice(g) = $1",
    "SELECT id FROM a WHERE g IS NOT DISTINCT FROM $1",
    "SELECT row_to_json(a) FROM a WHERE g = $1",
    "SELECT id, v || t AS label, to_char(v, '00') FROM b WHERE t = $1",
    "SELECT id, v FROM c WHERE g = $1",
    "SELECT id, v FROM loose WHERE t = 'k' || $1",
    "SELECT loose.id, a.v FROM loose JOIN a ON a.t = loose.t COLLATE loose WHERE a.g = $1",
    r#"SELECT "O x".id, "O x".v FROM "Odd (One)" AS "O x" WHERE "O x".g = $1"#,
    "SELECT id, next FROM derived WHERE g = $1",
    "SELECT id FROM derived WHERE next = $1",
    // Joins.
    "SELECT a.v, b.v AS w FROM a JOIN b ON b.r = a.id WHERE a.g = $1",
    "SELECT a.v, b.v AS w FROM a JOIN b ON b.id = a.r AND b.g = $2 WHERE a.id = $1",
    "SELECT a.v, c.v AS w FROM a JOIN b ON b.r = a.id JOIN c ON c.r = b.id WHERE a.g = $1",
    "SELECT a.id, b.id AS w FROM a JOIN b USING (t) WHERE a.g = $1",
    "SELECT a.id, b.id AS w FROM a JOIN b ON b.v < a.v WHERE a.g = $1",
    "SELECT a.id, b.v FROM a LEFT JOIN b ON b.r = a.id WHERE a.g = $1",
    "SELECT a.id, b.v FROM a LEFT JOIN b ON b.r = a.id AND b.g = $1",
    "SELECT a.id, b.v FROM a LEFT JOIN b ON b.r = a.id AND a.g = $1",
    "SELECT a.id, b.v FROM a RIGHT JOIN b ON b.r = a.id WHERE b.g = $1",
    "SELECT x.id, b.v FROM (SELECT * FROM a WHERE g = $1) x FULL JOIN b ON b.r = x.id",
    "SELECT a.id, c.v FROM a LEFT JOIN (b LEFT JOIN c ON c.r = b.id) ON b.r = a.id WHERE a.g = $1",
    "SELECT a.v FROM a LEFT JOIN b ON b.id = a.r WHERE a.g = $1",
    "SELECT x.id, y.v FROM a x JOIN a y ON y.id = x.r WHERE x.g = $1",
    "SELECT x.id, z.v FROM a x JOIN a y ON y.id = x.r LEFT JOIN a z ON z.id = y.r WHERE x.id = $1",
    // Subqueries.
    "SELECT id FROM a WHERE g = $1 AND EXISTS (SELECT FROM b WHERE b.r = a.id AND b.v > 1)",
    "SELECT id FROM a WHERE g = $1 AND NOT EXISTS (SELECT FROM b WHERE b.r = a.id)",
    "SELECT id FROM a WHERE NOT EXISTS (SELECT FROM b WHERE b.r = a.id AND b.g = $1)",
    "SELECT id FROM a WHERE r NOT IN (SELECT r FROM b WHERE g = $1)",
    "SELECT id FROM a WHERE r IN (SELECT r FROM b WHERE g = $1)",
    "SELECT id, (SELECT sum(v) FROM b WHERE b.r = a.id) FROM a WHERE g = $1",
    "SELECT id FROM a WHERE r = (SELECT max(v) FROM b WHERE g = $1) AND v = (SELECT min(v) FROM c)",
    "SELECT a.id, x.v FROM a, LATERAL (SELECT v FROM b WHERE b.r = a.id ORDER BY v LIMIT 1) x WHERE a.g = $1",
    "SELECT a.id, x.v FROM a JOIN (SELECT * FROM b ORDER BY v, id LIMIT 3) x ON x.r = a.id WHERE a.g = $1",
    "WITH x AS MATERIALIZED (SELECT * FROM b WHERE g = $2) SELECT a.id, x.v FROM a JOIN x ON x.r = a.id WHERE a.g = $1",
    "WITH RECURSIVE up AS (SELECT id, r FROM a WHERE id = $1 UNION SELECT a.id, a.r FROM a JOIN up ON a.id = up.r) TABLE up",
    // Aggregates and windows.
    "SELECT count(*), max(id) FROM a WHERE g = $1",
    "SELECT r, json_agg(v ORDER BY id) FROM a WHERE g = $1 GROUP BY r HAVING count(*) > 1",
    "SELECT a.id, x.total FROM a JOIN (SELECT r, sum(v) AS total FROM b GROUP BY r) x ON x.r = a.id WHERE a.g = $1",
    "SELECT r, sum(v) FROM b WHERE g = $1 GROUP BY ROLLUP (r)",
    "SELECT id, place FROM (SELECT *, rank() OVER (ORDER BY v) AS place FROM a) x WHERE g = $1",
    "SELECT a.id, x.place FROM a JOIN (SELECT r, rank() OVER (ORDER BY v) AS place FROM b) x ON x.r = a.id WHERE a.g = $1",
    "SELECT a.id, x.r FROM a JOIN (SELECT DISTINCT ON (v) r FROM b ORDER BY v, id) x ON x.r = a.id WHERE a.g = $1",
    // Set operations.
    "SELECT v FROM a WHERE g = $1 UNION SELECT v FROM b WHERE g = $2",
    "SELECT v FROM a WHERE g = $1 EXCEPT SELECT v FROM b",
    "SELECT c.v FROM c JOIN (SELECT id FROM a WHERE g = $1 UNION ALL SELECT r FROM derived WHERE v = $1) x ON c.r = x.id",
    // Views, row security, partitions and inheritance.
    "SELECT id, v FROM pairs WHERE g = $1",
    "SELECT total FROM totals WHERE g = $1",
    "SELECT id FROM secured WHERE g = $1",
    "SELECT b.v FROM unsecured JOIN b ON b.r = unsecured.id WHERE unsecured.g = $1",
    "SELECT id, v FROM parted WHERE g = $1",
    "SELECT parted.id, b.v FROM parted JOIN b ON b.r = parted.id WHERE parted.g = $1",
    "SELECT a.id, parted.v FROM a JOIN parted ON parted.r = a.id WHERE a.g = $1",
    "SELECT id, v FROM parent WHERE g = $1",
    "SELECT parent.id, b.v FROM ONLY parent JOIN b ON b.r = parent.id WHERE parent.g = $1",
];
