//! Finds out which spellings of a key an origin's statements take for the same.

use tokio_postgres::{Client, Error, types::Type};

use super::{
    column_type::ColumnType,
    key_type::KeyType,
    pool::PooledConnection,
    pooler::query_text,
    statement::{PreparedWrite, SqlStatements, unspecified_type},
};
use crate::sql::{ComparedKey, KeyPattern, KeyUse, compared_column, counts_rows, find_key_column, focus_on_part};

/// In a Turkish database, `I` and `i` are different letters.
const FOLDS_AS_ASCII: &str = "lower('I') = 'i' AND upper('i') = 'I'";

/// Finds the collation of a table's column, unless it is the database's default, which is always deterministic.
const COLUMN_COLLATION: &str = "SELECT format('%s.%I', collnamespace::regnamespace, collname)
    FROM pg_attribute JOIN pg_collation ON pg_collation.oid = attcollation
    WHERE attrelid = to_regclass(replace(format('%I', $1), '.', '\".\"')) AND attname = $2 AND collname <> 'default'";

/// Returns the place of each part of a key that is not a number of rows, with `select` as it reads for that part alone.
pub(super) fn compared_parts(select: &str, pattern: &KeyPattern) -> Vec<(usize, String)> {
    if pattern.is_plain() {
        return vec![(0, select.to_owned())];
    }
    let parts = (0..pattern.len()).map(|place| (place, focus_on_part(select, place)));
    parts.filter(|(_, select)| !counts_rows(select)).collect()
}

/// Returns the type that decides the spellings of keys. Writes get the canonical spelling, so they must take it as that
/// type too. Only a put of a `citext` keeps its spelling.
///
/// A `citext`, a `char(n)` and a `numeric` keep their spelling in the server, where anything but a comparison in that
/// type could tell two spellings apart. For the other types, all spellings of a key are one value.
/// Text whose case makes no difference to any statement is spelled as a `citext` is.
pub(super) async fn spelled_as(
    client: &Client,
    sql: &SqlStatements,
    key_type: KeyType,
    upsert: Option<&PreparedWrite>,
    delete: Option<&PreparedWrite>,
) -> Result<KeyType, Error> {
    if key_type == KeyType::Column(ColumnType::Text) && ignores_case(client, sql).await? {
        return Ok(KeyType::Citext);
    }
    let mut writes = upsert.filter(|_| key_type != KeyType::Citext).into_iter().chain(delete);
    let has_other_type = writes.any(|write| write.key_type != key_type);
    let holds = match key_type {
        _ if has_other_type && key_type.has_spellings() => false,
        KeyType::Citext => is_compared_as(client, sql, key_type).await? && is_true(client, FOLDS_AS_ASCII).await?,
        KeyType::Padded => is_compared_as(client, sql, key_type).await?,
        KeyType::Numeric => sql.delete.iter().chain([&sql.select]).all(|sql| is_compared_as_number(sql)),
        _ => true,
    };
    Ok(if holds { key_type } else { KeyType::Column(ColumnType::Text) })
}

/// A comparison never converts a number to text. A cast may, unless it is the one that makes the key a number.
fn is_compared_as_number(statement: &str) -> bool {
    ComparedKey::of(statement).is_some_and(|key| key.uses == 1 || key.uncast.is_none())
}

/// Returns whether `select` and `delete` use the key only in one comparison, which the server makes in `key_type`.
///
/// The type of `$1` does not show that. In `login = $1::citext`, the server converts the key back to text if `login`
/// is text.
async fn is_compared_as(client: &Client, sql: &SqlStatements, key_type: KeyType) -> Result<bool, Error> {
    for statement in sql.delete.iter().chain([&sql.select]) {
        let Some(ComparedKey { uses: 1, uncast }) = ComparedKey::of(statement) else { return Ok(false) };
        let Some(uncast) = uncast else { continue };
        // A delete may skip `$2`, which needs a type all the same.
        let prepared = client.prepare_typed(&uncast, &[unspecified_type(), Type::TEXT]).await?;
        if prepared.params().first().and_then(KeyType::from_type) != Some(key_type) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns whether `select` and `delete` do the same for all keys that differ only in the case of ASCII letters.
async fn ignores_case(client: &Client, sql: &SqlStatements) -> Result<bool, Error> {
    let statements = || sql.delete.iter().chain([&sql.select]);
    if statements().all(|sql| KeyUse::of(sql) == KeyUse::Folded) {
        return is_true(client, FOLDS_AS_ASCII).await;
    }
    let compared = compared_column(&sql.select);
    let Some((table, column)) = compared.as_ref().filter(|_| statements().all(|sql| compared_column(sql) == compared))
    else {
        return Ok(false);
    };
    let rows = client.query_typed(COLUMN_COLLATION, &[(table, Type::TEXT), (column, Type::TEXT)]).await?;
    let Some(row) = rows.first() else { return Ok(false) };
    let collation: &str = row.try_get(0)?;
    let mixed_case = letter_pairs();
    is_true(client, &format!("'{}' = '{mixed_case}' COLLATE {collation}", mixed_case.to_ascii_lowercase())).await
}

/// Returns each pair of letters, with a capital as its second. Danish takes `aa` for one letter, but not `aA`.
fn letter_pairs() -> String {
    ('a'..='z').flat_map(|first| ('A'..='Z').flat_map(move |second| [first, second, ' '])).collect()
}

async fn is_true(client: &Client, condition: &str) -> Result<bool, Error> {
    Ok(query_text(client, &format!("SELECT {condition}")).await?.as_deref() == Some("t"))
}

/// Returns why the part at `place` has spellings that are not mapped to a canonical one, if it has.
pub(super) async fn find_unknown_spellings(
    connection: &PooledConnection,
    place: usize,
    select: &str,
) -> Option<&'static str> {
    const LOOSE_COLUMNS: &str = "SELECT FROM pg_attribute JOIN pg_collation ON pg_collation.oid = attcollation
        JOIN pg_class ON pg_class.oid = attrelid
        WHERE NOT collisdeterministic AND lower(attname) = lower($1) AND strpos(lower($2), lower(relname)) > 0";
    let prepared = connection.prepared();
    let spelled_as = prepared.spelled_as[place];
    match prepared.select.key_types[place] {
        _ if spelled_as == KeyType::Citext => None,
        _ if KeyUse::of(select) == KeyUse::Folded => Some("delete or the locale does not fold the key as select does"),
        key_type if key_type != spelled_as => {
            Some("the rule of the key's type may not hold in select, upsert or delete")
        }
        KeyType::Column(ColumnType::Jsonb) => Some("jsonb ignores spaces and the order of members"),
        _ => {
            let column = find_key_column(select)?;
            // This fails before PostgreSQL 12, which has no such collations.
            let found =
                connection.client().query_typed(LOOSE_COLUMNS, &[(&column, Type::TEXT), (&select, Type::TEXT)]).await;
            found.is_ok_and(|rows| !rows.is_empty()).then_some("the column has a nondeterministic collation")
        }
    }
}
