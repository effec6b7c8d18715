//! How the daemon of version 0.1.1 identified an origin in a snapshot, so that such a file still opens whole.
//!
//! It hashed the `Debug` text of its settings, followed by their secrets. This module writes that text by hand.

use std::{env, path};

use aws_lc_rs::digest::{SHA256, digest};
use larder::origin::SqlFormat;

use crate::config::{
    GroupSection, HttpOriginConfig, ObjectOriginConfig, OriginConfig, PostgresOriginConfig, RedisOriginConfig, Secret,
    SqliteOriginConfig,
};

/// Returns the digests that version 0.1.1 may have saved for the group's origin.
pub(super) fn origin_identities(group: &GroupSection) -> Vec<Vec<u8>> {
    let texts = match &group.origin {
        OriginConfig::None => Vec::new(),
        OriginConfig::Postgres(
            PostgresOriginConfig { key: Some(_), .. } | PostgresOriginConfig { follow: true, .. },
        )
        | OriginConfig::Sqlite(SqliteOriginConfig { key: Some(_), .. }) => Vec::new(),
        // `read_back` had another default.
        OriginConfig::Http(http) => vec![http_text(http, false), http_text(http, true)],
        OriginConfig::Object(object) => vec![object_text(object)],
        OriginConfig::Postgres(postgres) => vec![postgres_text(postgres)],
        OriginConfig::Redis(redis) => vec![redis_text(redis)],
        OriginConfig::Sqlite(sqlite) => vec![sqlite_text(sqlite)],
        OriginConfig::Directory(directory) => {
            let path = &directory.path;
            vec![format!("Directory(DirectoryOriginConfig {{ path: {path:?} }}) None {:?}", path::absolute(path).ok())]
        }
    };
    texts.iter().map(|text| digest(&SHA256, text.as_bytes()).as_ref().into()).collect()
}

fn http_text(http: &HttpOriginConfig, read_back: bool) -> String {
    const DEFAULTS: &str = "not_found_statuses: [], follow_redirects: 0, redirect_hosts: [], keep_headers: [], \
                            tags_header: None, read_back: false";
    let HttpOriginConfig { url, headers, ca_file, cert_file, key_file, .. } = http;
    let HttpOriginConfig { not_found_statuses, follow_redirects, redirect_hosts, keep_headers, tags_header, .. } = http;
    let respects = http.respect_cache_control.unwrap_or(false);
    let fields = format!(
        "not_found_statuses: {not_found_statuses:?}, follow_redirects: {follow_redirects}, \
         redirect_hosts: {redirect_hosts:?}, keep_headers: {keep_headers:?}, tags_header: {tags_header:?}, \
         read_back: {read_back}"
    );
    let options = options_text("Http", &fields, DEFAULTS);
    let secrets = reveal([url].into_iter().chain(headers.values()));
    format!(
        "Http(HttpOriginConfig {{ url: {url:?}, respect_cache_control: {respects}, headers: {headers:?}, \
         ca_file: {ca_file:?}, cert_file: {cert_file:?}, key_file: {key_file:?} }}) {options} {secrets}"
    )
}

fn object_text(object: &ObjectOriginConfig) -> String {
    let ObjectOriginConfig { url, options, ca_file, not_found_statuses } = object;
    let more = options_text("Object", &format!("not_found_statuses: {not_found_statuses:?}"), "not_found_statuses: []");
    let secrets = reveal([url].into_iter().chain(options.values()));
    format!(
        "Object(ObjectOriginConfig {{ url: {url:?}, options: {options:?}, ca_file: {ca_file:?} }}) {more} {secrets}"
    )
}

fn postgres_text(postgres: &PostgresOriginConfig) -> String {
    let PostgresOriginConfig { url, select, select_many, upsert, upsert_many, delete, .. } = postgres;
    let PostgresOriginConfig { connections, listen, listen_url, ca_file, .. } = postgres;
    let options = sql_options_text(postgres.format, postgres.read_back);
    let secrets = reveal([url]);
    format!(
        "Postgres(PostgresOriginConfig {{ url: {url:?}, select: {select:?}, select_many: {select_many:?}, \
         upsert: {upsert:?}, upsert_many: {upsert_many:?}, delete: {delete:?}, connections: {connections}, \
         listen: {listen:?}, listen_url: {listen_url:?}, ca_file: {ca_file:?} }}) {options} {secrets}"
    )
}

fn redis_text(redis: &RedisOriginConfig) -> String {
    let RedisOriginConfig { url, prefix, listen, cluster, sentinel, sentinel_password, .. } = redis;
    let RedisOriginConfig { ca_file, cert_file, key_file, write_ttl, .. } = redis;
    let options = options_text("Redis", &format!("write_ttl: {write_ttl}"), "write_ttl: false");
    let secrets = reveal([url]);
    format!(
        "Redis(RedisOriginConfig {{ url: {url:?}, prefix: {prefix:?}, listen: {listen}, cluster: {cluster}, \
         sentinel: {sentinel:?}, sentinel_password: {sentinel_password:?}, ca_file: {ca_file:?}, \
         cert_file: {cert_file:?}, key_file: {key_file:?} }}) {options} {secrets}"
    )
}

fn sqlite_text(sqlite: &SqliteOriginConfig) -> String {
    let SqliteOriginConfig { url, select, select_many, upsert, upsert_many, delete, format, read_back, .. } = sqlite;
    let options = sql_options_text(*format, *read_back);
    let directory = env::current_dir().ok();
    format!(
        "Sqlite(SqliteOriginConfig {{ url: {url:?}, select: {select:?}, select_many: {select_many:?}, \
         upsert: {upsert:?}, upsert_many: {upsert_many:?}, delete: {delete:?} }}) {options} {directory:?}"
    )
}

fn sql_options_text(format: SqlFormat, read_back: bool) -> String {
    options_text("Sql", &format!("format: {format:?}, read_back: {read_back}"), "format: Value, read_back: true")
}

/// Some keys of each kind were in a second struct, which was absent if all of them had their defaults.
fn options_text(kind: &str, fields: &str, defaults: &str) -> String {
    if fields == defaults { "None".to_owned() } else { format!("Some({kind}({kind}Options {{ {fields} }}))") }
}

fn reveal<'a>(secrets: impl IntoIterator<Item = &'a Secret>) -> String {
    format!("{:?}", Vec::from_iter(secrets.into_iter().map(Secret::reveal)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Settings;

    /// Checks that `text`, which version 0.1.1 hashed for an origin with these keys, identifies that origin.
    #[track_caller]
    fn assert_identifies(keys: &str, text: &str) {
        let config = Settings::parse(&format!("[groups.g.origin]\n{keys}"), &[]).unwrap();
        let text = text.replace("CWD", env::current_dir().unwrap().to_str().unwrap());
        let saved = digest(&SHA256, text.as_bytes()).as_ref().to_vec();
        assert!(origin_identities(&config.groups["g"]).contains(&saved), "{keys}");
    }

    #[test]
    fn http_origin_keeps_its_digest() {
        let keys = "kind = 'http'\nurl = 'https://web/{key}'";
        let plain = "Http(HttpOriginConfig { url: Secret(…), respect_cache_control: false, headers: {}, \
                     ca_file: None, cert_file: None, key_file: None })";
        assert_identifies(keys, &format!("{plain} None [\"https://web/{{key}}\"]"));
        assert_identifies(
            &format!("{keys}\nread_back = true"),
            &format!(
                "{plain} Some(Http(HttpOptions {{ not_found_statuses: [], follow_redirects: 0, redirect_hosts: [], \
                 keep_headers: [], tags_header: None, read_back: true }})) [\"https://web/{{key}}\"]"
            ),
        );
        assert_identifies(
            &format!(
                "{keys}\nrespect_cache_control = true\nheaders.a = 'b'\nca_file = 'ca'\ncert_file = 'cert'\n\
                 key_file = 'key'\nnot_found_statuses = [403]\nfollow_redirects = 2\nredirect_hosts = ['cdn']\n\
                 keep_headers = ['link']\ntags_header = 'tags'"
            ),
            "Http(HttpOriginConfig { url: Secret(…), respect_cache_control: true, headers: {\"a\": Secret(…)}, \
             ca_file: Some(\"ca\"), cert_file: Some(\"cert\"), key_file: Some(\"key\") }) \
             Some(Http(HttpOptions { not_found_statuses: [403], follow_redirects: 2, redirect_hosts: [\"cdn\"], \
             keep_headers: [\"link\"], tags_header: Some(\"tags\"), read_back: false })) [\"https://web/{key}\", \"b\"]",
        );
    }

    #[test]
    fn sqlite_origin_keeps_its_digest() {
        let keys = "kind = 'sqlite'\nurl = 'u.db'\nselect = 'S $1'";
        assert_identifies(
            keys,
            "Sqlite(SqliteOriginConfig { url: \"u.db\", select: \"S $1\", select_many: None, upsert: None, \
             upsert_many: None, delete: None }) None Some(\"CWD\")",
        );
        assert_identifies(
            &format!("{keys}\nselect_many = 'M $1'\nupsert = 'U $1 $2'\ndelete = 'D $1'\nformat = 'row'"),
            "Sqlite(SqliteOriginConfig { url: \"u.db\", select: \"S $1\", select_many: Some(\"M $1\"), \
             upsert: Some(\"U $1 $2\"), upsert_many: None, delete: Some(\"D $1\") }) \
             Some(Sql(SqlOptions { format: Row, read_back: true })) Some(\"CWD\")",
        );
    }

    #[test]
    fn postgres_origin_keeps_its_digest() {
        let keys = "kind = 'postgres'\nurl = 'postgres://me@db/shop'\nselect = 'S $1'";
        assert_identifies(
            keys,
            "Postgres(PostgresOriginConfig { url: Secret(…), select: \"S $1\", select_many: None, upsert: None, \
             upsert_many: None, delete: None, connections: 10, listen: None, listen_url: None, ca_file: None }) \
             None [\"postgres://me@db/shop\"]",
        );
        assert_identifies(
            &format!("{keys}\nupsert = 'U $1 $2'\nupsert_many = 'M $1 $2'\nconnections = 3\nread_back = false"),
            "Postgres(PostgresOriginConfig { url: Secret(…), select: \"S $1\", select_many: None, \
             upsert: Some(\"U $1 $2\"), upsert_many: Some(\"M $1 $2\"), delete: None, connections: 3, listen: None, \
             listen_url: None, ca_file: None }) Some(Sql(SqlOptions { format: Value, read_back: false })) \
             [\"postgres://me@db/shop\"]",
        );
    }

    #[test]
    fn directory_origin_keeps_its_digest() {
        assert_identifies(
            "kind = 'directory'\npath = 'files'",
            "Directory(DirectoryOriginConfig { path: \"files\" }) None Some(\"CWD/files\")",
        );
    }

    #[test]
    fn object_origin_keeps_its_digest() {
        let keys = "kind = 'object'\nurl = 's3://b/p'";
        assert_identifies(
            keys,
            "Object(ObjectOriginConfig { url: Secret(…), options: {}, ca_file: None }) None [\"s3://b/p\"]",
        );
        assert_identifies(
            &format!("{keys}\noptions.aws_region = 'r'\nnot_found_statuses = [403]"),
            "Object(ObjectOriginConfig { url: Secret(…), options: {\"aws_region\": Secret(…)}, ca_file: None }) \
             Some(Object(ObjectOptions { not_found_statuses: [403] })) [\"s3://b/p\", \"r\"]",
        );
    }

    #[test]
    fn redis_origin_keeps_its_digest() {
        let keys = "kind = 'redis'\nurl = 'redis://db'";
        assert_identifies(
            keys,
            "Redis(RedisOriginConfig { url: Secret(…), prefix: \"\", listen: false, cluster: false, sentinel: None, \
             sentinel_password: None, ca_file: None, cert_file: None, key_file: None }) None [\"redis://db\"]",
        );
        assert_identifies(
            &format!("{keys}\nprefix = 'p:'\nsentinel = 'main'\nsentinel_password = 's'\nwrite_ttl = true"),
            "Redis(RedisOriginConfig { url: Secret(…), prefix: \"p:\", listen: false, cluster: false, \
             sentinel: Some(\"main\"), sentinel_password: Some(Secret(…)), ca_file: None, cert_file: None, \
             key_file: None }) Some(Redis(RedisOptions { write_ttl: true })) [\"redis://db\"]",
        );
    }
}
