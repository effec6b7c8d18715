//! The keys of an origin that the frozen [`OriginConfig`] lacks, and the parser that puts them into a group's section.
//! New keys of origins belong here.

use larder::origin::SqlFormat;

use super::{
    OriginConfig, ValidationErrors,
    difference::Differences,
    document::{Entry, Value},
    keys::GroupSection,
    origin::HEADERS_MAX,
    section::{Default, Key, Optional, Presence, Reader, Section, section},
    settings::child,
    values::{
        containers::{List, Nested},
        formats,
        kind::{Boolean, Choice, Describe, IntegerRange, Keyword, SubTable, Text, ValueKind},
    },
};

/// The most statuses or hosts in a list, more than an origin uses.
const LIST_LEN_MAX: usize = 64;

const STATUSES: List<IntegerRange<u16>> = List { element: IntegerRange { min: 201, max: 599 }, len_max: LIST_LEN_MAX };

const HEADER_NAME: Text =
    Text { expected: "the name of a header", is_valid: |name| http::HeaderName::try_from(name).is_ok() };

const FORMAT: Choice<SqlFormat> = Choice(&[Keyword("value", SqlFormat::Value), Keyword("row", SqlFormat::Row)]);

section! {
    /// More keys of a web server.
    pub(crate) struct HttpOptions {
        /// The statuses besides 404 and 410 with which a load means "not found".
        not_found_statuses: Vec<u16> = STATUSES, Default("[]");
        /// How many redirects a load follows. Writes follow none.
        follow_redirects: usize = IntegerRange { min: 0_usize, max: 20 }, Default("0");
        /// The other hosts that redirects may lead to, each with an optional port. They get no `headers`, password or
        /// client certificate.
        redirect_hosts: Vec<String> = List { element: formats::LABEL, len_max: LIST_LEN_MAX }, Default("[]");
        /// The response headers that are cached and served with a value, such as `["link"]`.
        keep_headers: Vec<String> = List { element: HEADER_NAME, len_max: HEADERS_MAX }, Default("[]");
        /// The response header that lists a value's tags, separated by commas or spaces, such as `Surrogate-Key`.
        tags_header: Option<String> = HEADER_NAME, Optional("`Larder-Tags`, separated by commas");
        /// Whether gets return what a GET returns after a put has reached the origin, instead of the bytes that were put.
        read_back: bool = Boolean, Default("true");
    }
}

section! {
    /// More keys of an SQL database.
    pub(crate) struct SqlOptions {
        /// With `value`, the only column of `select` is the value. With `row`, all its columns are, as a JSON object.
        format: SqlFormat = FORMAT, Default("value");
        /// Whether gets return what `select` finds after a put has reached the database, instead of the bytes that were put.
        read_back: bool = Boolean, Default("true");
    }
}

section! {
    /// More keys of an object store.
    pub(crate) struct ObjectOptions {
        /// The error statuses besides 404 and 410 that mean "not found". S3 needs `[403]` if the role lacks
        /// `s3:ListBucket`.
        not_found_statuses: Vec<u16> = STATUSES, Default("[]");
    }
}

section! {
    /// More keys of Redis.
    pub(crate) struct RedisOptions {
        /// Whether a put with a TTL of its own makes the key expire in Redis too. The group's `ttl` never does.
        write_ttl: bool = Boolean, Default("false");
    }
}

/// The further keys of one origin. An origin that leaves all of them at their defaults has none.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum OriginOptions {
    Http(HttpOptions),
    Sql(SqlOptions),
    Object(ObjectOptions),
    Redis(RedisOptions),
}

impl OriginConfig {
    /// Returns whether the origin reports its changes.
    pub(crate) fn has_change_feed(&self) -> bool {
        matches!(self, Self::Postgres(origin) if origin.listen.is_some())
            || matches!(self, Self::Redis(origin) if origin.listen)
    }
}

impl OriginOptions {
    /// Reads them from `entry`, the table of `origin`, and checks them together with its other keys.
    fn read(origin: &OriginConfig, path: &str, entry: &Entry, errors: &mut ValidationErrors) -> Option<Self> {
        let Value::Table(table) = &entry.value else { return None };
        let options = match origin {
            OriginConfig::None | OriginConfig::Directory(_) => None,
            OriginConfig::Http(_) => Reader::unless_default(path, table, errors).map(Self::Http),
            OriginConfig::Sqlite(_) | OriginConfig::Postgres(_) => {
                Reader::unless_default(path, table, errors).map(Self::Sql)
            }
            OriginConfig::Object(_) => Reader::unless_default(path, table, errors).map(Self::Object),
            OriginConfig::Redis(_) => Reader::unless_default(path, table, errors).map(Self::Redis),
        };
        // Skip this check after a parse error, because it would run on substituted defaults.
        if !errors.affects(path)
            && let Err(error) = origin.check(options.as_ref())
        {
            let key = error.setting();
            errors.add(table.get(key).unwrap_or(entry).location, format!("{path}.{key}"), error.message());
        }
        options
    }
}

/// Parses a group's table, with the fields of [`GroupSection`] that are not keys of their own.
pub(super) struct GroupTable;

const GROUP_KEYS: Nested<GroupSection> = Nested::new();

impl Describe for GroupTable {
    fn expected(&self) -> String {
        GROUP_KEYS.expected()
    }

    fn tables(&self) -> Vec<SubTable> {
        GROUP_KEYS.tables()
    }
}

impl ValueKind for GroupTable {
    type Output = GroupSection;

    fn read(&self, path: &str, entry: &Entry, errors: &mut ValidationErrors) -> Option<GroupSection> {
        let mut group = GROUP_KEYS.read(path, entry, errors)?;
        group.origin_options = child(entry, "origin")
            .and_then(|origin| OriginOptions::read(&group.origin, &format!("{path}.origin"), origin, errors));
        group.is_negative_ttl_set = child(entry, "negative_ttl").is_some();
        Some(group)
    }

    fn take_live(&self, old: &mut GroupSection, new: &GroupSection, found: &mut Differences<'_>) {
        old.take_live(new, found);
        found.at("origin", false).compare_and_apply(&mut old.origin_options, &new.origin_options);
        found.at("negative_ttl", true).compare_and_apply(&mut old.is_negative_ttl_set, &new.is_negative_ttl_set);
    }

    fn show(&self, value: &Value) -> toml::Value {
        GROUP_KEYS.show(value)
    }
}

#[cfg(test)]
mod tests {
    use crate::config::{Config, Settings};

    #[test]
    fn options_are_checked_and_never_dropped_silently() {
        let text = |line| format!("[groups.g.origin]\nkind = 'http'\nurl = 'http://127.0.0.1/{{+key}}'\n{line}");
        let parse = |line| Settings::parse(&text(line), &[]);
        for line in [
            "keep_headers = ['set-cookie']",
            "not_found_statuses = [304]",
            "redirect_hosts = ['cdn']",
            "format = 'row'",
        ] {
            let errors = parse(line).unwrap_err().to_string();
            assert!(errors.contains(line.split(' ').next().unwrap()), "{errors}");
        }
        assert!(Config::parse(&text("follow_redirects = 1"), &[]).is_err());
        let differences = parse("").unwrap().take_live(&parse("follow_redirects = 1").unwrap());
        assert!(differences.iter().map(|it| (&*it.key, it.live)).eq([("groups.g.origin", false)]));
    }
}
