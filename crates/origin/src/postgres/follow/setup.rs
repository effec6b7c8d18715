//! Writes the statements that publish the tables of followed queries.
//!
//! They alter no table and need no superuser. The first statement checks everything, so that a missing privilege leaves
//! nothing half done. Each table then has a transaction of its own, because one that held several locks could deadlock
//! with the application. That is why a partitioned table is published last, and then replaces its partitions.

use std::collections::BTreeSet;

use larder_core::internal::disrupts_line;

use super::analysis::{HAS_SAFE_IDENTITY, MEMBERSHIPS};

/// Takes the names as SQL needs them. `roots` are the partitioned tables that stand for some of the `tables`.
pub(super) fn setup_sql(tables: &BTreeSet<&String>, roots: &BTreeSet<&String>) -> String {
    let wholes = Vec::from_iter(roots.iter().map(|root| to_literal(root))).join(", ");
    let names = Vec::from_iter(tables.iter().chain(roots).map(|table| to_literal(table)));
    let trials = String::from_iter(names.iter().map(|name| format!("  CALL pg_temp.larder_publish({name}, true);\n")));
    let calls = String::from_iter(names.iter().map(|name| format!("CALL pg_temp.larder_publish({name}, false);\n")));
    format!(
        "\
-- Run this as the owner of the tables. It adds them to the publication larder, and can be run again.
--
-- A published table can't be updated or deleted from while it has no key, as in the middle of a migration that
-- replaces its primary key. It also can't be made unlogged. This statement unpublishes a table, or a
-- partitioned table with its partitions:
--   ALTER PUBLICATION larder DROP TABLE name;
DO $setup$
BEGIN
  IF NOT EXISTS (SELECT FROM pg_publication WHERE pubname = 'larder') THEN
    IF NOT has_database_privilege(current_database(), 'CREATE') THEN
      RAISE 'creating the publication needs the CREATE privilege on the database: have its owner run %',
        format('GRANT CREATE ON DATABASE %I TO %I', current_database(), current_user);
    END IF;
    CREATE PUBLICATION larder;
  END IF;
  -- Since PostgreSQL 18, a table with a full replica identity and a generated column can't be updated otherwise.
  IF EXISTS (SELECT FROM pg_publication WHERE pubname = 'larder' AND to_jsonb(pg_publication) ->> 'pubgencols' = 'n'
    AND pg_has_role(pubowner, 'USAGE'))
  THEN
    EXECUTE 'ALTER PUBLICATION larder SET (publish_generated_columns = stored)';
  END IF;

  -- Gives up rather than keep the application waiting behind its lock. Run the statements again if it does. The other
  -- settings keep it quick for thousands of partitions.
  CREATE OR REPLACE PROCEDURE pg_temp.larder_publish(followed regclass, is_trial boolean)
  LANGUAGE plpgsql SET lock_timeout = '2s' SET plan_cache_mode = force_generic_plan SET enable_seqscan = off SET jit = off AS $$
  DECLARE
    owner regrole;
    unsafe regclass;
    family regclass[];
    listed regclass[];
  BEGIN
    IF EXISTS (SELECT {MEMBERSHIPS}
      AND pubname = 'larder')
    THEN
      RETURN;
    END IF;
    SELECT pubowner INTO owner FROM pg_publication WHERE pubname = 'larder';
    IF NOT pg_has_role(owner, 'USAGE') THEN
      RAISE 'only the owner of the publication larder can add tables to it: run this as % or as a member of that role', owner;
    END IF;
    SELECT relowner INTO owner FROM pg_class WHERE oid = followed;
    IF NOT pg_has_role(owner, 'USAGE') THEN
      IF EXISTS (SELECT FROM pg_partition_ancestors(followed) WHERE relid <> followed AND relid = ANY(ARRAY[{wholes}]::regclass[])) THEN
        RETURN;
      END IF;
      RAISE 'only the owner of % can publish it: run this as % or as a member of that role', followed, owner;
    END IF;
    IF NOT is_trial THEN
      -- The changes of a transaction that is still open would never be published. A partitioned table has no rows of its
      -- own, so its lock only keeps new partitions out.
      EXECUTE (SELECT format('LOCK TABLE ONLY %s IN SHARE %s MODE', followed, CASE relkind WHEN 'p' THEN 'UPDATE EXCLUSIVE' END)
        FROM pg_class WHERE oid = followed);
    END IF;
    family := followed || ARRAY(SELECT relid FROM pg_partition_tree(followed));
    SELECT oid INTO unsafe FROM pg_class WHERE oid IN (SELECT unnest(family)) AND NOT {HAS_SAFE_IDENTITY};
    IF FOUND THEN
      RAISE 'publishing % would make its updates fail: give it a primary key as its replica identity', unsafe;
    END IF;
    IF is_trial THEN
      RETURN;
    END IF;
    listed := ARRAY(SELECT DISTINCT part FROM unnest(family) AS part
      WHERE (SELECT oid FROM pg_publication WHERE pubname = 'larder')
        = ANY(ARRAY(SELECT prpubid FROM pg_publication_rel WHERE prrelid = part)));
    -- A partition is not published yet if it is new, or has another owner.
    IF EXISTS (SELECT relid FROM pg_partition_tree(followed) WHERE isleaf
      EXCEPT SELECT relid FROM unnest(listed) AS part, pg_partition_tree(part))
    THEN
      EXECUTE format('LOCK TABLE %s IN SHARE MODE NOWAIT', followed);
    END IF;
    EXECUTE format('ALTER PUBLICATION larder ADD TABLE ONLY %s', followed);
    IF cardinality(listed) > 0 THEN
      EXECUTE 'ALTER PUBLICATION larder DROP TABLE ONLY ' || array_to_string(listed, ', ONLY ');
    END IF;
  END $$;

{trials}END $setup$;

{calls}"
    )
}

/// Escapes whatever could end the literal or the block around it, or send a command to a terminal.
fn to_literal(text: &str) -> String {
    let is_special = |char: char| disrupts_line(char) || "'\\$".contains(char);
    let escape = |char: char| if is_special(char) { format!("\\u{:04x}", u32::from(char)) } else { char.to_string() };
    let prefix = if text.contains(is_special) { "E" } else { "" };
    format!("{prefix}'{}'", String::from_iter(text.chars().map(escape)))
}
