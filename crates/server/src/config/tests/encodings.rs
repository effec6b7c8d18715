//! Tests files saved by different editors or pasted from elsewhere. Each must parse identically or be rejected with
//! advice.

use std::env;

use super::*;

const SAMPLE: &str = r#"# Drei Knoten auf einer Maschine.
[node]
name = "a"
zone = "süd"
weight = 1

[cluster]
discovery = "static"
members = ["a=127.0.0.1:5274", "b=127.0.0.1:5374"]

[groups.users]
capacity = "256MiB"
ttl = "5m"
ttl_jitter = 0.2
stale_if_error = "1h 30m"

[groups.users.origin]
kind = "http"
url = "http://127.0.0.1:9000/users/{key}"
headers = { accept = "text/plain" }
"#;

/// Writes `bytes` to a file and loads it as a configuration.
fn load(bytes: &[u8]) -> Result<Settings, ValidationErrors> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), bytes).unwrap();
    load_file(file.path())
}

fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(bytes).collect()
}

/// Returns the sample with `part` replaced by `other`.
fn sample_with(part: &str, other: &str) -> Vec<u8> {
    assert!(SAMPLE.contains(part), "{part}");
    SAMPLE.replacen(part, other, 1).into_bytes()
}

#[test]
fn encoding_and_whitespace_do_not_change_the_configuration() {
    let sample = load(SAMPLE.as_bytes()).unwrap();
    assert_eq!(sample.node.zone, "süd");
    let with_bom = format!("\u{feff}{SAMPLE}");
    let same = [
        ("a byte order mark", with_bom.clone().into_bytes()),
        ("UTF-16 of Windows", utf16(&with_bom, u16::to_le_bytes)),
        ("UTF-16, the other way round", utf16(&with_bom, u16::to_be_bytes)),
        ("UTF-16 without a mark", utf16(SAMPLE, u16::to_le_bytes)),
        ("line ends of Windows", SAMPLE.replace('\n', "\r\n").into_bytes()),
        ("line ends of two systems", sample_with("\nzone", "\r\nzone")),
        ("line ends of old Macs", SAMPLE.replace('\n', "\r").into_bytes()),
        ("no last line end", SAMPLE.trim_end().into()),
        ("empty lines at the end", format!("{SAMPLE}\n\n  \n").into_bytes()),
        ("spaces at the ends of lines", SAMPLE.replace('\n', "  \n").into_bytes()),
        ("a comment behind a value", sample_with("weight = 1", "weight = 1 # “one”")),
        ("units in capitals", sample_with("1h 30m", "1H 30Min")),
        ("no-break spaces in a duration", sample_with("1h 30m", "1\u{a0}h\u{a0}30\u{a0}m")),
        ("a no-break space in a size", sample_with("256MiB", "256\u{a0}MiB")),
    ];
    for (case, bytes) in same {
        match load(&bytes) {
            Ok(config) => assert_eq!(config, sample, "{case}"),
            Err(errors) => panic!("{case}: {errors}"),
        }
    }
}

#[test]
fn unreadable_input_is_rejected_with_cause_and_advice() {
    let latin: Vec<u8> = SAMPLE.chars().map(|letter| u8::try_from(letter).unwrap()).collect();
    let cases = [
        (latin, "line 4", "found the byte 0xFC: save the file as UTF-8"),
        (
            sample_with(r#"name = "a""#, "name = “a”"),
            "line 3",
            "“ is a typographic quotation mark: write \" in its place",
        ),
        (sample_with(r#""a""#, "‘a’"), "line 3", "‘ is a typographic quotation mark: write ' in its place"),
        (sample_with("name =", "name\u{a0}="), "line 3", "space (U+00A0): write a plain one in its place"),
        (sample_with("name = ", "name =\u{a0}"), "line 3", "space (U+00A0): write a plain one in its place"),
        (sample_with("name = ", "\u{a0}name = "), "line 3", "space (U+00A0): write a plain one in its place"),
        (sample_with("weight = 1", "weight = 1\u{a0}"), "line 5", "space (U+00A0): write a plain one in its place"),
        (sample_with("[cluster]", "\u{200b}[cluster]"), "line 7", "(U+200B): delete it, or retype the line"),
        (sample_with("# Drei", "```toml\n# Drei"), "line 1", "not TOML: delete it"),
        (format!("{SAMPLE}```\n").into_bytes(), "line 21", "not TOML: delete it"),
        (sample_with("weight = 1", "weight = \"1\""), "line 5", "write 1 without quotation marks"),
        (sample_with("weight = 1", "weight = –1"), "line 5", "(U+2013) is a typographic dash: write - in its place"),
        (sample_with(r#""static""#, r#""Static""#), "line 8", "did you mean \"static\"?"),
        (sample_with(r#""static""#, r#""static.""#), "line 8", "did you mean \"static\"?"),
        (sample_with("static", "ｓｔａｔｉｃ"), "line 8", "is a full-width character: write s in its place"),
        (sample_with("\"a=", "\"a\u{a0}="), "line 9", "space (U+00A0): write a plain one in its place"),
        (sample_with("5m", "5M"), "line 13", "write \"5m\" for minutes, \"5months\" for months"),
        (sample_with("0.2", "20"), "line 14", "20% is 0.2"),
    ];
    for (bytes, line, advice) in cases {
        let text = String::from_utf8_lossy(&bytes).into_owned();
        let errors = load(&bytes).map(drop).expect_err(&text).to_string();
        let first = errors.lines().next().unwrap();
        assert!(first.starts_with(&format!("{line}: ")) && first.ends_with(advice), "{errors}\nin:\n{text}");
    }
}

#[test]
fn secret_file_may_use_any_supported_encoding() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = format!("cluster.etcd_user = 'me'\ncluster.etcd_password = 'file:{}'", file.path().display());
    let with_bom = "\u{feff}hünter2\r\n";
    for bytes in [with_bom.into(), utf16(with_bom, u16::to_le_bytes), "hünter2\n".into()] {
        fs::write(file.path(), bytes).unwrap();
        assert_eq!(Settings::parse(&text, &[]).unwrap().cluster.etcd_password.reveal(), "hünter2");
    }
    fs::write(file.path(), b"h\xfcnter2").unwrap();
    let found = error_text(&text);
    assert!(found.ends_with("does not hold UTF-8 text: save it as UTF-8") && !found.contains("nter2"), "{found}");
}

#[test]
fn tilde_in_paths_expands_to_home() {
    let home = env::home_dir().unwrap();
    let config =
        "node.data_dir = '~/larder'\n[groups.a.origin]\nkind = 'sqlite'\nurl = 'sqlite:~/users.db'\nselect = '$1'";
    let config = Settings::parse(config, &[]).unwrap();
    assert_eq!(config.node.data_dir, Some(home.join("larder")));
    let OriginConfig::Sqlite(sqlite) = &config.groups["a"].origin else { panic!("not sqlite") };
    assert_eq!(Path::new(&sqlite.database()), home.join("users.db"));
}
