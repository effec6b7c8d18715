//! [`KeyType`]: which keys are valid for the type of a statement's `$1`, and which of their spellings is canonical.
//!
//! Keys are parsed here and not by the server, because a write-behind write is accepted without contacting the server,
//! and because the server's spellings depend on the session's `TimeZone` and `DateStyle`.

mod array;
mod precision;

use std::{borrow::Cow, error::Error as StdError, net::IpAddr};

use bytes::{BufMut, BytesMut};
use larder_core::{Key, internal::KeySpelling};
use tokio_postgres::types::{Format, IsNull, Kind, ToSql, Type};

pub(super) use self::{
    array::array_elements,
    precision::{KeyPrecision, is_catalog_unreadable},
};
use super::column_type::{BindParameter, ColumnType};
use crate::sql::KeyPattern;

/// The supported types of keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum KeyType {
    /// A type that values may have too.
    Column(ColumnType),
    Citext,
    /// `char(n)`, which ignores trailing spaces.
    Padded,
    /// Only the server can reject a label, because labels may be added at any time.
    Enum,
    Date,
    Timestamp,
    Timestamptz,
    Numeric,
    Inet,
    Boolean,
    Array(&'static Self),
}

/// The types of which a part of a key may be an array.
static ELEMENT_TYPES: [KeyType; 14] = [
    KeyType::Column(ColumnType::Text),
    KeyType::Column(ColumnType::Int2),
    KeyType::Column(ColumnType::Int4),
    KeyType::Column(ColumnType::Int8),
    KeyType::Column(ColumnType::Uuid),
    KeyType::Citext,
    KeyType::Padded,
    KeyType::Enum,
    KeyType::Date,
    KeyType::Timestamp,
    KeyType::Timestamptz,
    KeyType::Numeric,
    KeyType::Inet,
    KeyType::Boolean,
];

impl KeyType {
    /// One type for each way of spelling keys. UUIDs fold their case as citext does.
    const EACH_RULE: [Self; 7] =
        [Self::Citext, Self::Padded, Self::Date, Self::Timestamp, Self::Timestamptz, Self::Numeric, Self::Inet];

    /// Classifies a PostgreSQL type. Returns `None` if it is unsupported.
    pub(super) fn from_type(sql_type: &Type) -> Option<Self> {
        Some(match *sql_type {
            Type::BPCHAR => Self::Padded,
            Type::DATE => Self::Date,
            Type::TIMESTAMP => Self::Timestamp,
            Type::TIMESTAMPTZ => Self::Timestamptz,
            Type::NUMERIC => Self::Numeric,
            Type::INET | Type::CIDR => Self::Inet,
            Type::BOOL => Self::Boolean,
            _ => match sql_type.kind() {
                Kind::Array(element) => {
                    Self::Array(ELEMENT_TYPES.iter().find(|it| Some(**it) == Self::from_type(element))?)
                }
                Kind::Domain(sql_type) => return Self::from_type(sql_type),
                Kind::Enum(_) => Self::Enum,
                _ if sql_type.name() == "citext" => Self::Citext,
                _ => Self::Column(ColumnType::from_type(sql_type)?),
            },
        })
    }

    pub(super) fn can_hold(self, key: &[u8]) -> bool {
        self.parse(key).is_some()
    }

    /// Returns the key as it is sent to the server, or `None` if it is invalid.
    pub(super) fn parse(self, key: &[u8]) -> Option<Cow<'_, [u8]>> {
        if let Some(column_type) = self.binary_encoding() {
            return column_type.can_hold(key).then(|| column_type.canonicalize(key));
        }
        let parsed = match (self, str::from_utf8(key).ok()?) {
            (Self::Numeric, text) => parse_numeric(text),
            (Self::Inet, text) => parse_inet(text),
            (Self::Boolean, text) => return matches!(text, "true" | "false").then_some(key.into()),
            (Self::Array(element), _) => {
                return array_elements(key)?.iter().all(|it| element.can_hold(it)).then_some(key.into());
            }
            (_, "infinity" | "-infinity") => return Some(key.into()),
            (Self::Date, text) => CalendarDate::parse(text).map(CalendarDate::format),
            (_, text) => parse_timestamp(text, self == Self::Timestamptz),
        };
        Some(parsed?.into_bytes().into())
    }

    /// Returns whether some keys of this type have a canonical spelling other than their own.
    pub(super) const fn has_spellings(self) -> bool {
        matches!(self, Self::Column(ColumnType::Uuid))
            || !matches!(self, Self::Column(_) | Self::Enum | Self::Boolean | Self::Array(_))
    }

    /// Returns whether a column of this type can be declared to round or cut its keys.
    pub(super) const fn may_have_precision(self) -> bool {
        matches!(self, Self::Timestamp | Self::Timestamptz | Self::Numeric | Self::Column(ColumnType::Text))
    }

    /// Returns the spelling under which a valid key is cached.
    pub(super) fn canonical(self, key: &[u8]) -> Option<Cow<'_, [u8]>> {
        match self {
            Self::Citext => Some(key.to_ascii_lowercase().into()),
            Self::Padded => Some(key[..=key.iter().rposition(|byte| *byte != b' ')?].into()),
            _ if self.has_spellings() => self.parse(key),
            _ => None,
        }
    }

    /// Returns the canonical spellings that a part of a key has in any type.
    pub(super) fn possible_spellings(part: &[u8]) -> Vec<Vec<u8>> {
        Self::EACH_RULE.into_iter().filter_map(|key_type| Some(key_type.canonical(part)?.into_owned())).collect()
    }

    /// Returns what can be said about a key of any type.
    pub(super) fn guess_spelling(pattern: &KeyPattern, key: &Key) -> KeySpelling {
        let respell = |key_type: Self| pattern.respell(key, |_, part| key_type.canonical(part).map(Cow::into_owned));
        let candidates: Vec<Key> = Self::EACH_RULE.into_iter().filter_map(respell).collect();
        if candidates.is_empty() { KeySpelling::Canonical } else { KeySpelling::Unknown(candidates) }
    }

    /// Returns `None` for the types that are sent as text.
    const fn binary_encoding(self) -> Option<ColumnType> {
        match self {
            Self::Column(column_type) => Some(column_type),
            Self::Citext | Self::Padded | Self::Enum => Some(ColumnType::Text),
            _ => None,
        }
    }

    /// Makes a parameter of a [valid](Self::can_hold) key.
    pub(super) fn bind(self, key: &[u8]) -> Box<dyn ToSql + Send + Sync + '_> {
        match self.binary_encoding() {
            Some(column_type) => Box::new(BindParameter { column_type, bytes: key }),
            // A statement may see the zeros after the point.
            None if self == Self::Numeric => Box::new(TextParameter(key.to_vec())),
            None => Box::new(TextParameter(self.parse(key).unwrap_or_default().into_owned())),
        }
    }

    /// Makes an array parameter of [valid](Self::can_hold) keys.
    pub(super) fn bind_array<'keys>(self, keys: &[&'keys [u8]]) -> Box<dyn ToSql + Send + Sync + 'keys> {
        if let Some(column_type) = self.binary_encoding() {
            return Box::new(BindParameter::array(column_type, keys));
        }
        // No canonical spelling has a character that needs quotes.
        let elements: Vec<_> = keys.iter().map(|key| self.parse(key).unwrap_or_default()).collect();
        Box::new(TextParameter([b"{", &elements.join(&b',')[..], b"}"].concat()))
    }
}

/// A parameter in PostgreSQL's text format.
struct TextParameter(Vec<u8>);

/// Shows only the length, because a key may be secret.
impl std::fmt::Debug for TextParameter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl ToSql for TextParameter {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn StdError + Send + Sync>> {
        out.put_slice(&self.0);
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    fn encode_format(&self, _: &Type) -> Format {
        Format::Text
    }

    tokio_postgres::types::to_sql_checked!();
}

fn is_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Parses digits without a sign as a number of at most `max`.
fn parse_up_to(text: &str, max: i32) -> Option<i32> {
    text.parse().ok().filter(|number| is_digits(text) && *number <= max)
}

/// Drops a decimal number's plus sign and the zeros that mean nothing.
fn parse_numeric(text: &str) -> Option<String> {
    if text == "NaN" {
        return Some(text.to_owned());
    }
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
    if !is_digits(whole) || !is_digits(fraction) || whole.is_empty() && fraction.is_empty() {
        return None;
    }
    let sign = if text.starts_with('-') { "-" } else { "" };
    Some(match (whole.trim_start_matches('0'), fraction.trim_end_matches('0')) {
        ("", "") => "0".to_owned(),
        (whole, "") => format!("{sign}{whole}"),
        (whole, fraction) => format!("{sign}{whole:0>1}.{fraction}"),
    })
}

/// Writes an address as RFC 5952 says, and drops a prefix length that covers all of it.
fn parse_inet(text: &str) -> Option<String> {
    let (address, prefix) = text.split_once('/').map_or((text, None), |(address, prefix)| (address, Some(prefix)));
    let address: IpAddr = address.parse().ok()?;
    let bits = if address.is_ipv4() { 32 } else { 128 };
    let prefix = prefix.map_or(Some(bits), |prefix| parse_up_to(prefix, bits))?;
    Some(if prefix == bits { address.to_string() } else { format!("{address}/{prefix}") })
}

/// Writes a timestamp as RFC 3339 does, in UTC if it has a zone.
fn parse_timestamp(text: &str, has_zone: bool) -> Option<String> {
    const DAY_SECONDS: i32 = 24 * 60 * 60;
    let (date, time) = text.split_once(['T', ' '])?;
    let (time, zone) = time.split_at(time.find(['Z', '+', '-']).unwrap_or(time.len()));
    let offset = match (has_zone, zone.split_at_checked(1)) {
        (false, None) | (true, Some(("Z", ""))) => 0,
        (true, Some((sign @ ("+" | "-"), offset))) => {
            let seconds = match offset.split_at_checked(2) {
                Some((hours, minutes)) if offset.len() == 4 => parse_seconds(&format!("{hours}:{minutes}"), 15)?,
                _ => parse_seconds(offset, 15)?,
            };
            if sign == "-" { -seconds } else { seconds }
        }
        _ => return None,
    };
    let (time, fraction) = time.split_once('.').unwrap_or((time, ""));
    let fraction = fraction.trim_end_matches('0');
    // PostgreSQL would round what is finer than a microsecond, and takes `06:07.5` for minutes and seconds.
    if !is_digits(fraction) || fraction.len() > 6 || time.matches(':').count() < 1 + usize::from(!fraction.is_empty()) {
        return None;
    }
    let seconds = parse_seconds(time, 23)? - offset;
    let date = CalendarDate::parse(date)?.shifted(seconds.div_euclid(DAY_SECONDS))?.format();
    let seconds = seconds.rem_euclid(DAY_SECONDS);
    let (point, zone) = (if fraction.is_empty() { "" } else { "." }, if has_zone { "Z" } else { "" });
    Some(format!("{date}T{:02}:{:02}:{:02}{point}{fraction}{zone}", seconds / 3_600, seconds / 60 % 60, seconds % 60))
}

/// Parses hours with optional minutes and seconds.
fn parse_seconds(text: &str, hours_max: i32) -> Option<i32> {
    let mut parts = text.splitn(3, ':');
    [hours_max, 59, 59]
        .into_iter()
        .try_fold(0, |sum, max| Some(sum * 60 + parts.next().map_or(Some(0), |part| parse_up_to(part, max))?))
}

/// A day of the years 1 to 9999.
#[derive(Clone, Copy)]
struct CalendarDate {
    year: i32,
    month: i32,
    day: i32,
}

impl CalendarDate {
    fn new(year: i32, month: i32, day: i32) -> Option<Self> {
        let is_leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
        let days = match month {
            2 => 28 + i32::from(is_leap),
            4 | 6 | 9 | 11 => 30,
            1..=12 => 31,
            _ => return None,
        };
        ((1..=9_999).contains(&year) && (1..=days).contains(&day)).then_some(Self { year, month, day })
    }

    fn parse(text: &str) -> Option<Self> {
        let (year, rest) = text.split_once('-').filter(|(year, _)| year.len() == 4)?;
        let (month, day) = rest.split_once('-')?;
        Self::new(parse_up_to(year, 9_999)?, parse_up_to(month, 12)?, parse_up_to(day, 31)?)
    }

    /// Moves by -1, 0 or 1 days.
    fn shifted(self, days: i32) -> Option<Self> {
        let Self { year, month, day } = self;
        Self::new(year, month, day + days).or_else(|| match (days, month) {
            (1, 12) => Self::new(year + 1, 1, 1),
            (1, _) => Self::new(year, month + 1, 1),
            (_, 1) => Self::new(year - 1, 12, 31),
            _ => (28..=31).rev().find_map(|last| Self::new(year, month - 1, last)),
        })
    }

    fn format(self) -> String {
        format!("{:04}-{:02}-{:02}", self.year, self.month, self.day)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise two owners could pass a request back and forth.
    #[test]
    fn fuzz_canonical_keys_are_no_aliases() {
        use KeyType::*;
        let corpus = ["2024-3-1 00:06:07.50+0130", "2025-12-31T23:00", "2025-3-4", "-007.10", "0:0::A/128", "Ab  "];
        for case in larder_core::testing::fuzz::cases(&corpus, 3_000) {
            for key_type in [Citext, Padded, Date, Timestamp, Timestamptz, Numeric, Inet] {
                let Some(canonical) = key_type.canonical(&case.bytes) else { continue };
                assert_eq!(key_type.canonical(&canonical).as_ref(), Some(&canonical), "{key_type:?}");
            }
        }
    }
}
