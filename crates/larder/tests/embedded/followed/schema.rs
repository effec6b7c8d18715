//! The tables of a trial, their replica identities and the planner's settings.
//!
//! Every table has the integers `id`, `g`, `r` and `v` and the text `t`, so that any write fits any table, and any table
//! fits any place in a query.

use fastrand::Rng;

/// `parted` and `twin` have the same bounds, which allows a partitionwise join.
pub(super) const TABLES: [&str; 7] = ["a", "b", "indexed", "keyless", "parted", "twin", "parent"];

pub(super) const SCHEMA: &str = "
    CREATE ROLE reader LOGIN REPLICATION;
    ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO reader;

    CREATE TABLE a (id int PRIMARY KEY, g int, r int, v int, t text);
    ALTER TABLE a ALTER t SET STORAGE EXTERNAL;
    CREATE INDEX ON a (g);
    CREATE TABLE b (id bigint PRIMARY KEY, g smallint, r bigint, v int, t varchar);
    CREATE INDEX ON b (r);
    CREATE INDEX ON b (t);
    CREATE TABLE indexed (LIKE a INCLUDING STORAGE, PRIMARY KEY (id), code int GENERATED ALWAYS AS IDENTITY UNIQUE);
    ALTER TABLE indexed REPLICA IDENTITY USING INDEX indexed_code_key;
    CREATE INDEX ON indexed (r) WHERE v > 1;
    CREATE TABLE keyless (LIKE a INCLUDING STORAGE);
    ALTER TABLE keyless REPLICA IDENTITY FULL;

    CREATE TABLE parted (LIKE a INCLUDING STORAGE, PRIMARY KEY (id)) PARTITION BY RANGE (id);
    CREATE TABLE parted_low (t text, v int, r int, g int, id int NOT NULL);
    ALTER TABLE parted ATTACH PARTITION parted_low FOR VALUES FROM (1) TO (3);
    CREATE TABLE parted_high PARTITION OF parted FOR VALUES FROM (3) TO (10) PARTITION BY LIST (id);
    CREATE TABLE parted_odd PARTITION OF parted_high FOR VALUES IN (3, 5);
    CREATE TABLE parted_rest PARTITION OF parted_high DEFAULT;
    CREATE INDEX ON parted (r);
    CREATE TABLE twin (LIKE a, PRIMARY KEY (id)) PARTITION BY RANGE (id);
    CREATE TABLE twin_low PARTITION OF twin FOR VALUES FROM (1) TO (3);
    CREATE TABLE twin_high PARTITION OF twin FOR VALUES FROM (3) TO (10);

    CREATE TABLE parent (LIKE a INCLUDING ALL);
    CREATE TABLE child (extra int, r int, g int, id int PRIMARY KEY, t text, v int);
    ALTER TABLE child INHERIT parent;";

/// Each is set for about a third of the seeds.
const PLANNER_SETTINGS: [&str; 12] = [
    "enable_bitmapscan = off",
    "enable_hashagg = off",
    "enable_hashjoin = off",
    "enable_material = off",
    "enable_mergejoin = off",
    "enable_nestloop = off",
    "enable_partitionwise_aggregate = on",
    "enable_partitionwise_join = on",
    "enable_seqscan = off",
    "enable_sort = off",
    "from_collapse_limit = 1",
    "join_collapse_limit = 1",
];

/// The replica identity of the tables that have a primary key.
#[derive(Clone, Copy)]
pub(super) enum Identity {
    /// The primary key, or another unique index for one table.
    Key,
    Full,
}

impl Identity {
    pub(super) fn statements(self) -> String {
        let (usual, of_indexed) = match self {
            Self::Key => ("DEFAULT", "USING INDEX indexed_code_key"),
            Self::Full => ("FULL", "FULL"),
        };
        format!(
            "DO $$ DECLARE leaf regclass; BEGIN
                FOR leaf IN SELECT oid FROM pg_class
                    WHERE relkind = 'r' AND relnamespace = 'public'::regnamespace AND relname <> 'keyless'
                LOOP
                    EXECUTE format('ALTER TABLE ONLY %s REPLICA IDENTITY {usual}', leaf);
                END LOOP;
            END $$;
            ALTER TABLE indexed REPLICA IDENTITY {of_indexed}"
        )
    }
}

/// Returns statements that steer the planner towards other plans.
pub(super) fn vary_planner(tables: &[&str], rng: &mut Rng) -> String {
    let mut statements = Vec::new();
    for setting in PLANNER_SETTINGS {
        if rng.u8(..3) == 0 {
            statements.push(format!("ALTER ROLE reader SET {setting};"));
        }
    }
    for table in tables {
        if rng.bool() {
            statements.push(format!("ANALYZE {table};"));
        }
    }
    statements.join("\n")
}
