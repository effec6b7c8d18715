//! Finds out which spellings of a key an origin's statements take for the same.

use tokio_postgres::{Client, Error, types::Type};

use super::{
    column_type::ColumnType,
    key_type::{KeyType, is_catalog_unreadable},
    pooler::query_text,
    statement::{PreparedWrite, SqlStatements, unspecified_type},
};
use crate::sql::{ComparedKey, KeyPattern, KeyUse, compared_column, counts_rows, find_key_column, focus_on_part};

const TEXT: KeyType = KeyType::Column(ColumnType::Text);

/// In a Turkish database, `I` and `i` are different letters.
const FOLDS_AS_ASCII: &str = "lower('I') = 'i' AND upper('i') = 'I'";

/// Finds the collation of a table's column, unless it is the database's default, which is always deterministic.
const COLUMN_COLLATION: &str = "SELECT format('%s.%I', collnamespace::regnamespace, collname)
    FROM pg_attribute JOIN pg_collation ON pg_collation.oid = attcollation
    WHERE attrelid = to_regclass(replace(format('%I', $1), '.', '\".\"')) AND attname = $2 AND collname <> 'default'";

/// Finds a column `$1` with a nondeterministic collation, in the tables that the statement `$2` names. Such collations
/// exist since PostgreSQL 12.
const LOOSE_COLUMNS: &str = "SELECT FROM pg_attribute JOIN pg_collation ON pg_collation.oid = attcollation
    JOIN pg_class ON pg_class.oid = attrelid
    WHERE to_jsonb(pg_collation) ->> 'collisdeterministic' = 'false' AND lower(attname) = lower($1)
        AND lower(relname) = ANY (regexp_split_to_array(lower($2), '[\\s\".,();]+'))";

/// How a part of a key may be spelled.
#[derive(Clone, Copy)]
pub(super) struct PartSpelling {
    /// The type that decides the canonical spelling. It is plain text if the rule of the real type may not hold.
    pub(super) key_type: KeyType,
    unknown: Option<UnknownSpellings>,
}

/// The values that have spellings besides those that map to their canonical one.
#[derive(Clone, Copy)]
enum UnknownSpellings {
    /// Those with a letter outside ASCII that has another case.
    OtherCase,
    /// Those with any character outside ASCII.
    OutsideAscii,
    /// All, for this reason.
    Any(&'static str),
}

impl PartSpelling {
    const fn known(key_type: KeyType) -> Self {
        Self { key_type, unknown: None }
    }

    const fn unknown(key_type: KeyType, reason: &'static str) -> Self {
        Self { key_type, unknown: Some(UnknownSpellings::Any(reason)) }
    }

    const fn ignoring_case(unknown: UnknownSpellings) -> Self {
        Self { key_type: KeyType::Citext, unknown: Some(unknown) }
    }

    /// Returns the ASCII value, which is cached, that the locale may take `value` for. Only two letters outside ASCII
    /// have their lower case in it.
    pub(super) fn ascii_twin(self, value: &[u8]) -> Option<Vec<u8>> {
        let text = str::from_utf8(value).ok().filter(|text| self.key_type == KeyType::Citext && !text.is_ascii())?;
        let twin = text.replace('İ', "i").replace('\u{212A}', "k");
        twin.is_ascii().then(|| twin.into_bytes())
    }

    /// Returns why `value` may have spellings that are not mapped to its canonical one, if it may.
    pub(super) fn why_unknown(self, value: &[u8]) -> Option<&'static str> {
        let has_other_case = |char: char| !char.is_ascii() && (char.is_lowercase() || char.is_uppercase());
        match self.unknown? {
            UnknownSpellings::OtherCase => String::from_utf8_lossy(value)
                .contains(has_other_case)
                .then_some("the database also ignores the case of letters outside ASCII"),
            UnknownSpellings::OutsideAscii => {
                (!value.is_ascii()).then_some("the column's collation has its own rules outside ASCII")
            }
            UnknownSpellings::Any(reason) => Some(reason),
        }
    }
}

/// The statements of an origin, as far as they bear on spellings.
#[derive(Clone, Copy)]
pub(super) struct SpelledStatements<'all> {
    pub(super) sql: &'all SqlStatements,
    pub(super) upsert: Option<&'all PreparedWrite>,
    pub(super) delete: Option<&'all PreparedWrite>,
}

/// Finds out how each part of a key may be spelled, given the types of the parameters of `select`.
pub(super) async fn find_spellings(
    client: &Client,
    statements: SpelledStatements<'_>,
    pattern: &KeyPattern,
    key_types: &[KeyType],
) -> Result<Vec<PartSpelling>, Error> {
    let mut spellings = Vec::new();
    for (place, &key_type) in key_types.iter().enumerate() {
        let mut sql = statements.sql.clone();
        if !pattern.is_plain() {
            sql.select = focus_on_part(&sql.select, place).into();
            if counts_rows(&sql.select) {
                spellings.push(PartSpelling::known(key_type));
                continue;
            }
        }
        spellings.push(match find_spelling(client, SpelledStatements { sql: &sql, ..statements }, key_type).await {
            Err(error) if is_catalog_unreadable(&error) && key_type.has_spellings() => {
                PartSpelling::unknown(TEXT, "the role may not read the catalog")
            }
            Err(error) if is_catalog_unreadable(&error) => PartSpelling::known(TEXT),
            spelling => spelling?,
        });
    }
    Ok(spellings)
}

/// Text whose case makes no difference to any statement is spelled as a `citext` is.
async fn find_spelling(
    client: &Client,
    statements: SpelledStatements<'_>,
    key_type: KeyType,
) -> Result<PartSpelling, Error> {
    let select = &*statements.sql.select;
    if key_type == TEXT
        && let Some(unknown) = ignores_case(client, statements.sql).await?
    {
        return Ok(PartSpelling::ignoring_case(unknown));
    }
    if !holds_rule_of_type(client, statements, key_type).await? {
        return Ok(PartSpelling::unknown(TEXT, "the rule of the key's type may not hold in select, upsert or delete"));
    }
    let reason = match (key_type, KeyUse::of(select)) {
        (KeyType::Citext, KeyUse::Converted) => "the statement converts the key or its column",
        (KeyType::Citext, _) => return Ok(PartSpelling::ignoring_case(UnknownSpellings::OtherCase)),
        (_, KeyUse::Converted) if key_type.may_have_precision() => "the statement converts the key or its column",
        (_, KeyUse::Folded) => "delete or the locale does not fold the key as select does",
        (KeyType::Column(ColumnType::Jsonb), _) => "jsonb ignores spaces and the order of members",
        (KeyType::Array(_), _) => "an array can be spelled in several ways",
        (TEXT, _) if has_loose_column(client, select).await? => "the column has a nondeterministic collation",
        _ => return Ok(PartSpelling::known(key_type)),
    };
    Ok(PartSpelling::unknown(key_type, reason))
}

async fn has_loose_column(client: &Client, select: &str) -> Result<bool, Error> {
    let Some(column) = find_key_column(select) else { return Ok(false) };
    Ok(!client.query_typed(LOOSE_COLUMNS, &[(&column, Type::TEXT), (&select, Type::TEXT)]).await?.is_empty())
}

/// Returns whether all statements take the spellings of `key_type` for one key. Writes get the canonical spelling, so
/// they must take it as that type too. Only a put of a `citext` keeps its spelling.
///
/// A `citext`, a `char(n)` and a `numeric` keep their spelling in the server, where anything but a comparison in that
/// type could tell two spellings apart. For the other types, all spellings of a key are one value.
async fn holds_rule_of_type(
    client: &Client,
    SpelledStatements { sql, upsert, delete }: SpelledStatements<'_>,
    key_type: KeyType,
) -> Result<bool, Error> {
    let mut writes = upsert.filter(|_| key_type != KeyType::Citext).into_iter().chain(delete);
    let has_other_type = writes.any(|write| write.key_type != key_type);
    Ok(match key_type {
        _ if has_other_type && key_type.has_spellings() => false,
        KeyType::Citext => is_compared_as(client, sql, key_type).await? && is_true(client, FOLDS_AS_ASCII).await?,
        KeyType::Padded => is_compared_as(client, sql, key_type).await?,
        KeyType::Numeric => sql.delete.iter().chain([&sql.select]).all(|sql| is_compared_as_number(sql)),
        _ => true,
    })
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

/// If `select` and `delete` do the same for all keys that differ only in the case of ASCII letters, returns which keys
/// have further spellings.
async fn ignores_case(client: &Client, sql: &SqlStatements) -> Result<Option<UnknownSpellings>, Error> {
    let statements = || sql.delete.iter().chain([&sql.select]);
    if statements().all(|sql| KeyUse::of(sql) == KeyUse::Folded) {
        return Ok(is_true(client, FOLDS_AS_ASCII).await?.then_some(UnknownSpellings::OtherCase));
    }
    let compared = compared_column(&sql.select);
    let Some((table, column)) = compared.as_ref().filter(|_| statements().all(|sql| compared_column(sql) == compared))
    else {
        return Ok(None);
    };
    let rows = client.query_typed(COLUMN_COLLATION, &[(table, Type::TEXT), (column, Type::TEXT)]).await?;
    let Some(row) = rows.first() else { return Ok(None) };
    let collation: &str = row.try_get(0)?;
    let mixed_case = letter_pairs();
    if !is_true(client, &format!("'{}' = '{mixed_case}' COLLATE {collation}", mixed_case.to_ascii_lowercase())).await? {
        return Ok(None);
    }
    let ignores_more = format!("'e' COLLATE {collation} IN (chr(233), 'e-') OR '1' = '01' COLLATE {collation}");
    Ok(Some(if is_true(client, &ignores_more).await? {
        UnknownSpellings::Any("the column's collation ignores accents, punctuation or leading zeros")
    } else {
        UnknownSpellings::OutsideAscii
    }))
}

/// Returns each pair of letters, with a capital as its second. Danish takes `aa` for one letter, but not `aA`.
fn letter_pairs() -> String {
    ('a'..='z').flat_map(|first| ('A'..='Z').flat_map(move |second| [first, second, ' '])).collect()
}

async fn is_true(client: &Client, condition: &str) -> Result<bool, Error> {
    Ok(query_text(client, &format!("SELECT {condition}")).await?.as_deref() == Some("t"))
}
