//! [`KeyPrecision`]: which keys a column such as `timestamp(0)` or `numeric(8, 2)` would store as another key.
//!
//! PostgreSQL rounds a key when it inserts it, but not when it compares it. A put of `1.005` would change the row
//! `1.01`, whose cached value would become stale, and no load would ever find `1.005`. Such a put is refused.

use larder_core::LogLimit;
use tokio_postgres::{Client, Error, error::SqlState, types::Type};

use crate::sql::{KeyUse, find_key_column, inserted_table};

/// Finds the type and the modifier of the column `$2` of the table `$1`. A domain has those of its base type.
const COLUMN_TYPE: &str = "
    SELECT coalesce(nullif(typbasetype, 0), atttypid), greatest(atttypmod, typtypmod)
    FROM pg_class
    JOIN pg_namespace ON pg_namespace.oid = relnamespace
    JOIN pg_attribute ON attrelid = pg_class.oid
    JOIN pg_type ON pg_type.oid = atttypid
    WHERE lower(attname) = lower($2)
    AND (lower(relname) = $1 AND pg_table_is_visible(pg_class.oid) OR lower(nspname || '.' || relname) = $1)";

/// The modifiers of `numeric` and `varchar` include the length of a value's header.
const HEADER_LEN: i32 = 4;

/// A `numeric` has its scale in the lowest bits of its modifier, as a signed number.
const SCALE_BITS: u32 = 11;

/// How much of a key its column keeps.
#[derive(Clone, Copy, Debug)]
pub(in crate::postgres) enum KeyPrecision {
    /// This many digits after the point, of a number or of a timestamp's seconds.
    Decimals(usize),
    /// Only whole numbers that end with this many zeros.
    TrailingZeros(usize),
    /// This many characters. The server cuts further spaces off, and rejects other characters.
    Characters(usize),
}

impl KeyPrecision {
    /// Looks up the column that `select` compares with the key, in the table into which `upsert` inserts. Returns
    /// `None` if it keeps every key, or if the statements don't show the column.
    pub(in crate::postgres) async fn find(
        client: &Client,
        select: &str,
        upsert: &str,
        warnings: &LogLimit,
    ) -> Result<Option<Self>, Error> {
        if !matches!(KeyUse::of(select), KeyUse::Compared { .. }) {
            return Ok(None);
        }
        let Some(table) = inserted_table(select, upsert) else { return Ok(None) };
        let Some(column) = find_key_column(select) else { return Ok(None) };
        let rows = match client.query_typed(COLUMN_TYPE, &[(&table, Type::TEXT), (&column, Type::TEXT)]).await {
            Err(error) if is_catalog_unreadable(&error) => {
                if warnings.admit(&table).is_some() {
                    let state = error.code().map(SqlState::code);
                    tracing::warn!(table, state, "can't read pg_catalog, so puts of rounded keys are not refused");
                }
                return Ok(None);
            }
            rows => rows?,
        };
        let [row] = &rows[..] else { return Ok(None) };
        Ok(Self::of_column(row.try_get(0)?, row.try_get(1)?))
    }

    fn of_column(type_id: u32, modifier: i32) -> Option<Self> {
        if modifier < 0 {
            return None;
        }
        match Type::from_oid(type_id)? {
            Type::TIMESTAMP | Type::TIMESTAMPTZ => modifier.try_into().ok().map(Self::Decimals),
            Type::VARCHAR => (modifier - HEADER_LEN).try_into().ok().map(Self::Characters),
            Type::NUMERIC => {
                let other_bits = i32::BITS - SCALE_BITS;
                let scale = ((modifier - HEADER_LEN) << other_bits) >> other_bits;
                let digits = scale.unsigned_abs() as usize;
                Some(if scale < 0 { Self::TrailingZeros(digits) } else { Self::Decimals(digits) })
            }
            _ => None,
        }
    }

    /// Returns whether the column would store another key than `key`, which must have its canonical spelling.
    pub(in crate::postgres) fn would_change(self, key: &str) -> bool {
        let (whole, fraction) = key.split_once('.').unwrap_or((key, ""));
        match self {
            Self::Decimals(digits) => fraction.bytes().take_while(u8::is_ascii_digit).count() > digits,
            Self::TrailingZeros(digits) => {
                !fraction.is_empty() || whole.bytes().rev().take(digits).any(|digit| matches!(digit, b'1'..=b'9'))
            }
            Self::Characters(len) => key.ends_with(' ') && key.chars().count() > len,
        }
    }
}

/// Returns whether the user may not read the catalog (class 42), or a compatible server lacks a part of it (0A).
/// An earlier lookup may have found that out, and aborted the transaction (25P02).
pub(in crate::postgres) fn is_catalog_unreadable(error: &Error) -> bool {
    error.code().is_some_and(|state| ["42", "0A", "25P02"].iter().any(|class| state.code().starts_with(class)))
}
