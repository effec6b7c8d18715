//! Which settings of an origin keep cached values from moving to a node.

use std::collections::HashSet;

use larder_core::Loader;
use larder_origin::{
    HttpConfig, HttpOrigin, ObjectConfig, ObjectOrigin, PostgresConfig, PostgresOrigin, RedisConfig, RedisOrigin,
    SqlFormat,
};

/// Checks that the first two loaders have the same definition, and that all others differ.
fn assert_only_two_alike<L: Loader, const N: usize>(loaders: [L; N]) {
    let definitions = loaders.map(|loader| loader.definition().unwrap());
    assert_eq!(definitions[0], definitions[1]);
    assert_eq!(HashSet::<&String>::from_iter(&definitions).len(), N - 1, "{definitions:#?}");
}

#[tokio::test]
async fn http_definition_has_the_request_without_its_host_and_secrets() {
    let users = || HttpConfig::new("http://app:a@one/users/{key}?api_key=a");
    let configs = [
        users().header("X-Auth-Token", "a").header("X-Api-Key", "a"),
        HttpConfig::new("http://app:b@two:81/users/{key}?api_key=b").header("X-Api-Key", "b"),
        HttpConfig::new("http://app:a@one/v2/users/{key}"),
        HttpConfig::new("http://app:a@one/users/{key}?fields=plan"),
        HttpConfig::new("http://app:a@one/users/{key}?author=7"),
        HttpConfig::new("http://app:a@one/users?key={key}"),
        HttpConfig::new("http://app:a@one/users?token={key}"),
        HttpConfig::new("http://other:a@one/users/{key}"),
        users().header("Accept", "application/xml"),
        users().respect_cache_control(true),
    ];
    assert_only_two_alike(configs.map(|config| HttpOrigin::new(config).unwrap()));
}

#[tokio::test]
async fn postgres_definition_has_the_query_and_session_without_the_host_and_password() {
    let at = |url| PostgresConfig::new(url, "SELECT name FROM users WHERE id = $1");
    let url = "postgres://app:a@127.0.0.1/shop";
    let configs = [
        at(url),
        at("host=127.0.0.2 port=6432 user=app password=b dbname=shop connect_timeout=3").connections_max(3),
        at("postgres://app:a@127.0.0.1/staging"),
        at("postgres://other:a@127.0.0.1/shop"),
        at("postgres://app:a@127.0.0.1/shop?options=-csearch_path%3Dv2"),
        at(url).format(SqlFormat::Row),
        at(url).select_many("SELECT id, name FROM users WHERE id = ANY($1)"),
        PostgresConfig::new(url, "SELECT plan FROM users WHERE id = $1"),
    ];
    assert_only_two_alike(configs.map(|config| PostgresOrigin::new(config).unwrap()));
}

/// Version 0.2.0 has used such a statement, and so may have cached other keys' rows.
#[tokio::test]
async fn batch_statement_that_is_not_used_is_no_part_of_the_definition() {
    let config = PostgresConfig::new("host=db", "SELECT name FROM users WHERE login = $1");
    let with_first =
        |column| config.clone().select_many(format!("SELECT {column}, name FROM users WHERE login = ANY($1)"));
    let configs = [config.clone(), with_first("id"), with_first("login")];
    assert_only_two_alike(configs.map(|config| PostgresOrigin::new(config).unwrap()));
}

#[tokio::test]
async fn redis_and_object_definitions_have_the_place_of_their_keys() {
    let configs = [
        RedisConfig::new("redis://app:a@127.0.0.1"),
        RedisConfig::new("redis://app:b@127.0.0.2:6380/0"),
        RedisConfig::new("redis://app:a@127.0.0.1/1"),
        RedisConfig::new("redis://other:a@127.0.0.1"),
        RedisConfig::new("redis://app:a@127.0.0.1").prefix("v2:"),
    ];
    assert_only_two_alike(configs.map(|config| RedisOrigin::new(config).unwrap()));

    let at = |url, endpoint| ObjectConfig::new(url).option("aws_endpoint", endpoint);
    let (one, other) = ("http://127.0.0.1:1", "http://127.0.0.2:1");
    let configs = [at("s3://a/v1", one), at("s3://a/v1", other), at("s3://b/v1", one), at("s3://a/v2", one)];
    assert_only_two_alike(configs.map(|config| ObjectOrigin::open(config).unwrap()));
}

/// Checks that values move between the first two loaders, and between no others.
fn assert_only_two_share_values<L: Loader, const N: usize>(loaders: [L; N]) {
    let identities = loaders.map(|loader| (loader.definition(), loader.source_id(7).unwrap()));
    assert_eq!(identities[0], identities[1]);
    assert_eq!(HashSet::<_>::from_iter(&identities).len(), N - 1, "{identities:?}");
}

#[tokio::test]
async fn http_values_belong_to_their_server_and_secrets() {
    let at = |url| HttpConfig::new(url).header("X-Api-Key", "a");
    let url = "http://app:a@one/users/{key}?token=a";
    let configs = [
        at(url),
        at("http://app:a@ONE:80/users/{key}?token=a"),
        at("http://app:a@two/users/{key}?token=a"),
        at("http://app:a@one:81/users/{key}?token=a"),
        at("http://app:b@one/users/{key}?token=a"),
        at("http://app:a@one/users/{key}?token=b"),
        HttpConfig::new(url).header("X-Api-Key", "b"),
        at(url).respect_cache_control(false),
        at(url).read_back(false),
    ];
    assert_only_two_share_values(configs.map(|config| HttpOrigin::new(config).unwrap()));
}

#[tokio::test]
async fn secrets_are_hashed_with_the_salt() {
    let origin = HttpOrigin::new(HttpConfig::new("http://one/{key}").header("X-Api-Key", "hunter2")).unwrap();
    let [one, other] = [1, 2].map(|salt| origin.source_id(salt).unwrap());
    assert_ne!(one, other);
    assert!(!String::from_utf8_lossy(&one).contains("hunter2"));
}

/// Nodes of 0.2.0 compare this text, and snapshots record its checksum, so it must not change.
#[tokio::test]
async fn default_http_definition_is_that_of_the_previous_release() {
    let definition = HttpOrigin::new(HttpConfig::new("http://one/{key}")).unwrap().definition().unwrap();
    assert_eq!(definition, "http\0path=/{key}\0respect_cache_control=false\0follow_redirects=false");
}

#[tokio::test]
async fn database_values_belong_to_their_servers_but_not_to_a_password() {
    let urls = [
        "postgres://app:a@one,two/shop",
        "postgres://app:b@two:5432,one/shop",
        "postgres://app:a@one,three/shop",
        "postgres://app:a@one:6432,two/shop",
        "host=one,two hostaddr=127.0.0.1,127.0.0.2 user=app dbname=shop",
    ];
    assert_only_two_share_values(urls.map(|url| PostgresOrigin::new(PostgresConfig::new(url, "SELECT $1")).unwrap()));

    let configs = [
        RedisConfig::new("redis://app:a@one"),
        RedisConfig::new("redis://app:b@one:6379"),
        RedisConfig::new("redis://app:a@two"),
        RedisConfig::new("redis://app:a@one:6380"),
        RedisConfig::new("redis://app:a@one").sentinel("shop"),
        RedisConfig::new("redis://app:a@one").sentinel("staging"),
    ];
    assert_only_two_share_values(configs.map(|config| RedisOrigin::new(config).unwrap()));
}

#[tokio::test]
async fn objects_belong_to_their_endpoint_and_credentials() {
    let at = |endpoint, key| {
        let config = ObjectConfig::new("s3://a/v1").option("aws_endpoint", endpoint);
        config.option("aws_access_key_id", "id").option("aws_secret_access_key", key)
    };
    let (one, other) = ("http://127.0.0.1:1", "http://127.0.0.2:1");
    let configs = [at(one, "a"), at(one, "a"), at(other, "a"), at(one, "b")];
    assert_only_two_share_values(configs.map(|config| ObjectOrigin::open(config).unwrap()));
}

#[tokio::test]
async fn line_ends_change_a_query_only_inside_quotes() {
    let for_many = |select: &str| select.replace("SELECT", "SELECT k,").replace("$1", "ANY($1)");
    let definition = |select: &str| {
        let config = PostgresConfig::new("postgres://127.0.0.1/shop", select).select_many(for_many(select));
        PostgresOrigin::new(config).unwrap().definition().unwrap()
    };
    let select = "SELECT a -- it's\n/* b\n */ FROM t\nWHERE k = $1; -- c\n";
    let expected = format!("postgres\0select={select}\0select_many={}\0format=value\0database=shop", for_many(select));
    for line_end in ["\n", "\r\n", "\r"] {
        assert_eq!(definition(&select.replace('\n', line_end)), expected, "{line_end:?}");
    }
    for quoted in ["'a\n'", "'a''\n'", "E'a\\'\n'", "$$a\n$$", "$x$ $$\n $x$", "1 AS \"a\n\""] {
        let select = format!("SELECT {quoted} FROM t WHERE k = $1");
        assert_ne!(definition(&select), definition(&select.replace('\n', "\r\n")), "{quoted}");
    }
}
