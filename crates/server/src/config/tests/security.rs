//! Tests of `[security]` and of gossip keys.

use super::*;

const FILES: &str = "[security]\ncert = 'a.pem'\nkey = 'a-key.pem'\nca = 'ca.pem'\n";
const TOKEN: &str = "[[security.tokens]]\nname = 'web'\nmay = ['read']\ntoken = 'hunter2'\n";
const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";

#[test]
fn listener_beyond_loopback_needs_both_a_certificate_and_a_token() {
    let parse = |rest: &str| Settings::parse(&format!("[node]\npeer = '0.0.0.0:5274'\n{rest}"), &[]);
    let commands = |rest: &str| parse(rest).unwrap_err().to_string().matches("larder cert").count();
    assert_eq!([commands(""), commands(TOKEN), commands(FILES)], [3, 2, 1]);
    assert!(parse(&format!("{FILES}{TOKEN}")).is_ok());
}

#[test]
fn public_configuration_is_named_only_if_an_origin_in_it_has_a_secret() {
    use std::os::unix::fs::PermissionsExt;

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::set_permissions(&file, PermissionsExt::from_mode(0o644)).unwrap();
    let sqlite = format!("kind = 'sqlite'\nselect = '$1'\nurl = 'sqlite:{}'", file.path().display());
    for (origin, is_named) in [
        ("kind = 'redis'\nurl = 'redis://:hunter2@x'", true),
        ("kind = 'postgres'\nselect = '$1'\nurl = 'postgres://x/y?password=hunter2'", true),
        ("kind = 'postgres'\nselect = '$1'\nurl = 'postgres://me@x:5432/y'", false),
        ("kind = 'http'\nurl = 'http://x/{key}'\nheaders = { Authorization = 'hunter2' }", true),
        ("kind = 'http'\nurl = 'http://x/{key}'\nheaders = { Accept = 'text/plain' }", false),
        ("kind = 'object'\nurl = 'file:///'", false),
        ("kind = 'http'\nurl = 'http://x/?key={key}&api_key=hunter2'", true),
        ("kind = 'http'\nurl = 'http://x/?key={key}'", false),
        (&sqlite, false),
    ] {
        std::fs::write(&file, format!("[groups.a.origin]\n{origin}")).unwrap();
        let warnings = load_file(file.path()).unwrap().security_warnings();
        assert_eq!(warnings.iter().any(|warning| warning.contains("chmod o-r")), is_named, "{origin}");
    }
}

#[test]
fn token_and_its_sha256_are_the_same_and_the_secret_is_not_kept() {
    let hashed = TOKEN
        .replace("token = 'hunter2'", "sha256 = 'F52FBD32B2B3B86FF88EF6C490628285F482AF15DDCB29541F94BCF526A3F6C7'");
    let [plain, hashed] = [TOKEN, &hashed].map(|text| Settings::parse(text, &[]).unwrap());
    assert_eq!(plain.security_settings(), hashed.security_settings());
    let flag: Override = "cluster.consul_token=hunter2".parse().unwrap();
    assert!(!format!("{plain:?} {flag:?}").contains("hunter2"));
}

#[test]
fn mistakes_are_explained_without_quoting_a_secret() {
    for (text, expected) in [
        ("[security]\ncert = 'a.pem'".to_owned(), "security.ca: this key is missing"),
        ("[security]\nnode_names = ['a']".to_owned(), "names are only used with TLS"),
        (FILES.replace("a-key.pem", "-----BEGIN PRIVATE KEY----- hunter2"), "found a file's contents"),
        ("[security]\ntokens = 'hunter2'".to_owned(), "[[security.tokens]]"),
        ("[security]\ntokens = ['hunter2']".to_owned(), "[[security.tokens]]"),
        (TOKEN.replace("[[security.tokens]]", "[security.tokens]"), "[[security.tokens]]"),
        (TOKEN.replace("hunter2", "hunter2 x"), "line 4: security.tokens[0].token: expected text of visible"),
        (TOKEN.replace("token =", "sha256 ="), "64 hexadecimal digits"),
        (TOKEN.replace("token = 'hunter2'", ""), "either token or sha256"),
        (TOKEN.replace("'read'", "'reed'"), "did you mean \"read\""),
        (TOKEN.replace("may = ['read']", ""), "security.tokens[0].may: this key is missing"),
        (format!("{TOKEN}groups = ['*-big']"), "security.tokens[0].groups[0]"),
        (TOKEN.repeat(2), "two tokens are named \"web\""),
        (
            format!("[node]\nname = 'a'\ntransport = 'http'\n[cluster]\ndiscovery = 'static'\n{TOKEN}"),
            "need certificates to authenticate",
        ),
        (format!("[cluster]\ngossip_key = ['{KEY}', 'hunter2']"), "32 bytes in base64"),
        ("[cluster]\ngossip_key = 'none'".to_owned(), "32 bytes in base64"),
        (
            format!("[cluster]\ndiscovery = 'gossip'\ngossip = '10.0.0.1:1'\ngossip_key = ['{KEY}', 'none']"),
            "without \"none\"",
        ),
    ] {
        let message = Settings::parse(&text, &[]).unwrap_err().to_string();
        assert!(message.contains(expected) && !message.contains("hunter2"), "{text}\n{message}");
    }
}

#[test]
fn several_gossip_keys_are_an_array_or_separated_text() {
    for value in [format!("['none', '{KEY}']"), format!("none, {KEY}"), format!("none\n{KEY}\n")] {
        let config = Settings::parse("", &[Override::new("--set", "cluster.gossip_key", value)]).unwrap();
        assert_eq!(config.gossip_keys(), [None, Some(std::array::from_fn(|index| index as u8))]);
    }
}
