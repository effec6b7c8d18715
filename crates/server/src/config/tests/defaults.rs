//! Tests for default values and the generated reference.

use super::*;

#[test]
fn group_defaults_match_the_core() {
    let mut settings = Settings::parse("", &[]).unwrap().groups["default"].settings();
    let core = larder_core::GroupConfig::default();
    // Leave the eviction policy out of the comparison.
    settings.policy = core.policy;
    assert_eq!(format!("{settings:?}"), format!("{core:?}"));
}

#[test]
fn defaults_match_the_reference() {
    let mut text = String::new();
    for (path, key, default) in reference::defaults() {
        text += &format!("{}.{key} = {default}\n", path.replace("NAME", "default"));
    }
    assert!(text.contains("groups.default.max_value = \"8MiB\"\n"), "{text}");
    assert_eq!(Settings::parse(&text, &[]), Settings::parse("", &[]));
}

#[test]
fn reference_lists_every_key_and_has_a_valid_example() {
    let text = reference();
    for key in
        ["listen", "data_dir", "members", "insecure", "ttl_jitter", "consistency", "select_many", "path", "headers"]
    {
        assert!(text.contains(&format!("| `{key}` |")), "{key}");
    }
    let example = text.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap();
    let parsed = Settings::parse(example, &[]);
    assert!(parsed.is_ok(), "{parsed:?} in:\n{example}");
}

/// Run `UPDATE_DOCS=1 cargo test -p larder-server --lib` to regenerate the file.
#[test]
fn committed_docs_match_the_key_definitions() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/configuration.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        fs::write(&path, reference()).unwrap();
    }
    let committed = fs::read_to_string(&path).unwrap();
    assert!(
        committed == reference(),
        "docs/reference/configuration.md is stale: run UPDATE_DOCS=1 cargo test -p larder-server --lib"
    );
}

#[test]
fn loaded_values_expire_unless_the_ttl_is_never() {
    for (line, seconds) in [("", Some(300)), ("ttl = '1h'", Some(3_600)), ("ttl = 'never'", None)] {
        let settings = Settings::parse(&format!("[groups.g]\n{line}"), &[]).unwrap();
        assert_eq!(settings.groups["g"].settings().loaded_ttl().map(|ttl| ttl.as_secs()), seconds, "{line}");
    }
}
