//! Converts keys and values to and from PostgreSQL's binary wire format.

use std::{borrow::Cow, error::Error as StdError, fmt};

use bytes::{BufMut, BytesMut};
use tokio_postgres::types::{FromSql, IsNull, Kind, ToSql, Type};
use uuid::{Uuid, fmt::Hyphenated};

type BoxError = Box<dyn StdError + Send + Sync>;

/// The supported PostgreSQL types, grouped by encoding.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ColumnType {
    Text,
    Json,
    Jsonb,
    Bytea,
    Int2,
    Int4,
    Int8,
    Uuid,
}

impl ColumnType {
    /// The list of supported types, for error messages.
    pub(super) const EXPECTED: &str = "text, varchar, bytea, json, jsonb, uuid or an integer";

    /// Classifies a PostgreSQL type. Returns `None` if it is unsupported.
    pub(super) fn from_type(sql_type: &Type) -> Option<Self> {
        Some(match *sql_type {
            Type::TEXT | Type::VARCHAR | Type::BPCHAR | Type::NAME | Type::UNKNOWN => Self::Text,
            Type::JSON => Self::Json,
            Type::JSONB => Self::Jsonb,
            Type::BYTEA => Self::Bytea,
            Type::INT2 => Self::Int2,
            Type::INT4 => Self::Int4,
            Type::INT8 => Self::Int8,
            Type::UUID => Self::Uuid,
            _ => match sql_type.kind() {
                Kind::Domain(sql_type) => return Self::from_type(sql_type),
                _ if sql_type.name() == "citext" => Self::Text,
                _ => return None,
            },
        })
    }

    /// Returns true if `bytes` is a valid value of this type. Integers must be in canonical form, so that different
    /// keys never share a row. Uppercase UUIDs are accepted because many programs produce them.
    pub(super) fn can_hold(self, bytes: &[u8]) -> bool {
        let Ok(text) = str::from_utf8(bytes) else { return self == Self::Bytea };
        match self {
            Self::Bytea => true,
            Self::Text | Self::Json | Self::Jsonb => !text.contains('\0'),
            Self::Int2 => text.parse().is_ok_and(|number: i16| number.to_string() == text),
            Self::Int4 => text.parse().is_ok_and(|number: i32| number.to_string() == text),
            Self::Int8 => text.parse().is_ok_and(|number: i64| number.to_string() == text),
            Self::Uuid => text.len() == Hyphenated::LENGTH && Uuid::try_parse(text).is_ok(),
        }
    }

    /// Converts [valid](Self::can_hold) bytes to the form that PostgreSQL returns.
    pub(super) fn canonicalize(self, bytes: &[u8]) -> Cow<'_, [u8]> {
        if self == Self::Uuid { bytes.to_ascii_lowercase().into() } else { bytes.into() }
    }

    /// Encodes [valid](Self::can_hold) bytes in the wire format.
    fn encode(self, bytes: &[u8], out: &mut BytesMut) -> Result<(), BoxError> {
        match self {
            Self::Text | Self::Json | Self::Bytea => out.put_slice(bytes),
            Self::Jsonb => {
                out.put_u8(JSONB_VERSION);
                out.put_slice(bytes);
            }
            Self::Int2 => out.put_i16(str::from_utf8(bytes)?.parse()?),
            Self::Int4 => out.put_i32(str::from_utf8(bytes)?.parse()?),
            Self::Int8 => out.put_i64(str::from_utf8(bytes)?.parse()?),
            Self::Uuid => out.put_slice(Uuid::try_parse_ascii(bytes).map_err(|_| "invalid UUID")?.as_bytes()),
        }
        Ok(())
    }

    /// Decodes the wire format. Integers and UUIDs become their canonical text.
    fn decode(self, wire: &[u8]) -> Result<Cow<'_, [u8]>, BoxError> {
        Ok(match self {
            Self::Text | Self::Json | Self::Bytea => wire.into(),
            Self::Jsonb => wire.strip_prefix(&[JSONB_VERSION]).ok_or("jsonb of an unknown version")?.into(),
            Self::Int2 => i16::from_be_bytes(wire.try_into()?).to_string().into_bytes().into(),
            Self::Int4 => i32::from_be_bytes(wire.try_into()?).to_string().into_bytes().into(),
            Self::Int8 => i64::from_be_bytes(wire.try_into()?).to_string().into_bytes().into(),
            Self::Uuid => Uuid::from_bytes(wire.try_into()?).to_string().into_bytes().into(),
        })
    }
}

/// The version byte that precedes `jsonb` text on the wire.
const JSONB_VERSION: u8 = 1;

/// A statement parameter, already validated for its type. `Debug` shows only the length, because the bytes may be
/// secret.
pub(super) struct BindParameter<'bytes> {
    pub(super) column_type: ColumnType,
    pub(super) bytes: &'bytes [u8],
}

impl<'bytes> BindParameter<'bytes> {
    /// Builds an array parameter.
    pub(super) fn array(column_type: ColumnType, elements: &[&'bytes [u8]]) -> Vec<Self> {
        elements.iter().map(|bytes| Self { column_type, bytes }).collect()
    }
}

impl fmt::Debug for BindParameter<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.bytes.len())
    }
}

impl ToSql for BindParameter<'_> {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, BoxError> {
        self.column_type.encode(self.bytes, out)?;
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    tokio_postgres::types::to_sql_checked!();
}

/// A decoded column value.
pub(super) struct ColumnValue<'row>(pub(super) Cow<'row, [u8]>);

impl<'row> FromSql<'row> for ColumnValue<'row> {
    fn from_sql(sql_type: &Type, wire: &'row [u8]) -> Result<Self, BoxError> {
        let column_type =
            ColumnType::from_type(sql_type).ok_or_else(|| format!("unsupported column type {}", sql_type.name()))?;
        Ok(Self(column_type.decode(wire)?))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTEGERS: [(ColumnType, &str); 3] =
        [(ColumnType::Int2, "-32768"), (ColumnType::Int4, "2147483647"), (ColumnType::Int8, "-9223372036854775808")];

    #[test]
    fn values_round_trip_through_the_wire_format() {
        let uuid = "0193a5c8-e000-7000-8010-00000000002a";
        let texts = [ColumnType::Text, ColumnType::Json, ColumnType::Jsonb, ColumnType::Bytea]
            .map(|column_type| (column_type, "{\"a\": 1}"));
        for (column_type, text) in texts.into_iter().chain(INTEGERS).chain([(ColumnType::Uuid, uuid)]) {
            assert!(column_type.can_hold(text.as_bytes()), "{column_type:?}");
            let mut wire = BytesMut::new();
            column_type.encode(text.as_bytes(), &mut wire).unwrap();
            assert_eq!(column_type.decode(&wire).unwrap(), text.as_bytes(), "{column_type:?}");
        }
    }

    #[test]
    fn integers_must_be_canonical_and_uuids_ignore_case() {
        for text in ["042", "+42", " 42", "42 ", "42.0", "-0", "", "4e2", "9223372036854775808"] {
            assert!(!ColumnType::Int8.can_hold(text.as_bytes()), "{text:?}");
        }
        assert!(!ColumnType::Int2.can_hold(b"32768") && !ColumnType::Int4.can_hold(b"2147483648"));
        let upper = b"0193A5C8-E000-7000-8010-00000000002A";
        assert!(ColumnType::Uuid.can_hold(upper));
        assert_eq!(*ColumnType::Uuid.canonicalize(upper), *b"0193a5c8-e000-7000-8010-00000000002a");
        for text in [
            "0193a5c8e000700080100000000000002a",
            "{0193a5c8-e000-7000-8010-00000000002a}",
            "0193a5c8-e000-7000-8010-00000000002",
            "+193a5c8-e000-7000-8010-00000000002a",
            "",
        ] {
            assert!(!ColumnType::Uuid.can_hold(text.as_bytes()), "{text:?}");
        }
    }

    #[test]
    fn text_rejects_nul_and_invalid_utf_8() {
        for column_type in [ColumnType::Text, ColumnType::Json, ColumnType::Jsonb] {
            assert!(
                column_type.can_hold("é".as_bytes())
                    && !column_type.can_hold(b"a\0b")
                    && !column_type.can_hold(b"\xff"),
                "{column_type:?}"
            );
        }
        assert!(ColumnType::Bytea.can_hold(b"a\0b") && ColumnType::Bytea.can_hold(b"\xff"));
    }

    #[test]
    fn fuzz_column_values() {
        use ColumnType::*;
        let corpus = [&[0xff; 2][..], &[1; 4], &[0x80; 8], &[7; 16], b"\x01{}", b"-42"];
        for case in larder_core::testing::fuzz::cases(&corpus, 2_000) {
            for column_type in [Text, Json, Jsonb, Bytea, Int2, Int4, Int8, Uuid] {
                if let Ok(value) = column_type.decode(&case.bytes) {
                    let mut wire = BytesMut::new();
                    column_type.encode(&value, &mut wire).unwrap();
                    assert_eq!(wire, case.bytes);
                }
                if column_type.can_hold(&case.bytes) {
                    column_type.encode(&case.bytes, &mut BytesMut::new()).unwrap();
                }
            }
        }
    }
}
