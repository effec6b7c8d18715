//! Tests for `file:` and `env:` references, and for keeping secrets out of output.

use super::*;

#[test]
fn file_reference_is_read_without_trailing_newline() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), "7\r\n").unwrap();
    let path = file.path().display();
    let config = Settings::parse(&format!("node.workers = 'file:{path}'\nnode.zone = 'file:{path}'"), &[]).unwrap();
    assert_eq!((config.node.workers, config.node.zone.as_str()), (7, "7"));

    for text in ["7\n", "7"] {
        fs::write(file.path(), text).unwrap();
        assert_eq!(Settings::parse(&format!("node.zone = 'file:{path}'"), &[]).unwrap().node.zone, "7");
    }
    fs::write(file.path(), "['b=x:1', 'a=x:2']\n").unwrap();
    let text = format!("node.name = 'a'\n[cluster]\ndiscovery = 'static'\nmembers = 'file:{path}'");
    assert_eq!(Settings::parse(&text, &[]).unwrap().cluster.members[1].address, "x:2");

    fs::write(file.path(), "7".repeat(70_000)).unwrap();
    let expected = format!("line 1: node.zone: the file {path:?} is too long: the limit is 65536 bytes");
    assert_eq!(error_text(&format!("node.zone = 'file:{path}'")), expected);
}

#[test]
fn sqlite_uri_is_not_treated_as_a_file_reference() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let url = |url: &str| {
        let text = format!("[groups.a.origin]\nkind = 'sqlite'\nselect = 'SELECT $1'\nurl = '{url}'");
        let OriginConfig::Sqlite(origin) = Settings::parse(&text, &[]).unwrap().groups["a"].origin.clone() else {
            panic!("not sqlite")
        };
        origin.url
    };
    let with_parameters = format!("file:{}?immutable=1", path("none.db"));
    assert_eq!(url(&with_parameters), with_parameters);
    fs::write(path("users.db"), b"SQLite format 3\0\x10\x00").unwrap();
    for database in [format!("file:{}", path("users.db")), format!("file://{}", path("users.db"))] {
        assert_eq!(url(&database), database);
    }
    fs::write(path("secret"), "file:users.db?mode=ro\n").unwrap();
    assert_eq!(url(&format!("file:{}", path("secret"))), "file:users.db?mode=ro");
}

#[test]
fn unresolvable_reference_is_reported_with_its_line() {
    let text = "[node]\nname = 'env:LARDER_TEST_NOT_SET'\nzone = 'file:/does/not/exist'\nworkers = 'env:'";
    let expected = "line 2: node.name: the environment variable LARDER_TEST_NOT_SET is not set: set it
line 3: node.zone: the file \"/does/not/exist\" can't be read: No such file or directory (os error 2)
line 4: node.workers: expected the name of an environment variable after \"env:\", but found \"\"";
    assert_eq!(error_text(text), expected);
}

#[test]
fn errors_never_quote_a_referenced_file() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), "hunter2\u{7}").unwrap();
    let path = file.path().display();
    for key in ["node.workers", "node.zone", "node.listen", "cluster.ring", "cluster.members"] {
        let text = format!("{key} = 'file:{path}'");
        let message = error_text(&text);
        assert!(!message.contains("hunter2") && message.contains("but found something else in file:"), "{message}");
    }
    let config = format!("[groups.a.origin]\nkind='http'\nurl='http://x/{{key}}'\nheaders.a = 'file:{path}'");
    assert!(!error_text(&config).contains("hunter2"));

    fs::write(file.path(), "['hunter2', 'a=x:1']").unwrap();
    let expected = format!(
        "line 3: cluster.members[0]: expected NAME=ADDRESS such as \"a=10.0.0.1:5274\", but found something else in file:{path}"
    );
    assert_eq!(error_text(&format!("\n\ncluster.members = 'file:{path}'")), expected);
    fs::write(file.path(), "slotz").unwrap();
    assert!(!error_text(&format!("cluster.ring = 'file:{path}'")).contains("slotz"));
}

#[test]
fn the_password_of_an_origin_is_not_shown() {
    let origin =
        |url: &str| format!("[groups.a.origin]\nkind = 'http'\nurl = '{url}'\nheaders = {{ token = 'hunter2' }}");
    let config = Settings::parse(&origin("http://me:hunter2@x/{key}"), &[]).unwrap();
    assert!(!format!("{config:?}").contains("hunter2"));
    assert!(!error_text(&origin("http://me:hunter2@x/")).contains("hunter2"));
}

#[test]
fn gossip_key_is_decoded_and_not_shown() {
    let config = Settings::parse("cluster.gossip_key = 'AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8='", &[]).unwrap();
    assert_eq!(config.gossip_keys()[0].unwrap()[..3], [0, 1, 2]);
    assert_eq!(format!("{:?}", config.cluster.gossip_key), "Some(GossipKey(…))");
}

#[test]
fn rejected_value_is_quoted_without_its_credentials() {
    let http = "[groups.a.origin]\nkind = 'http'\nurl = ";
    for (text, quoted) in [
        ("cluster.etcd = ['https://me:hunter2@x:2379']".to_owned(), "\"https://…@x:2379\""),
        ("cluster.consul = 'me:hunter2@x'".to_owned(), "\"…@x\""),
        ("cluster.consul = 'http://me:hunter2?@x'".to_owned(), "\"http://…\""),
        ("node.name = 'a'\n[cluster]\ndiscovery = 'static'\nmembers = ['a=http://me:hunter2@x']".to_owned(), "…@x"),
        (format!("{http}'https://x/{{kee}}?api_key=hunter2'"), "\"https://x/{kee}?…\""),
        (format!("{http}'https://x/{{key}}'\nheaders = 'Authorization: hunter2'"), "found text"),
        (format!("{http}'x/{{key}}?api_key=hunter2'"), "\"x/{key}?…\""),
        ("cluster.etcd_password = 123456".to_owned(), "put it in quotation marks"),
        ("groups.a.origin = 'host=x password=hunter2'".to_owned(), "found text"),
    ] {
        let found = error_text(&text);
        assert!(found.contains(quoted) && !found.contains("hunter2"), "{found}");
    }
}

#[test]
fn the_password_of_a_database_is_not_shown() {
    for (kind, url) in [("postgres", "postgres://me:hunter2@x/y"), ("redis", "redis://:hunter2@x")] {
        let origin = |url: &str| {
            format!(
                "[groups.a.origin]\nkind = '{kind}'\nurl = '{url}'\n{}",
                if kind == "redis" { "" } else { "select = '$1'" }
            )
        };
        let config = Settings::parse(&origin(url), &[]).unwrap();
        assert!(!format!("{config:?}").contains("hunter2"));
        assert!(!error_text(&origin("ftp://hunter2")).contains("hunter2"));
        assert!(!Override::origin("ftp://me:hunter2@x").unwrap_err().contains("hunter2"));
    }
}
