//! The commands that install, check, probe, reload and drain a node.

use std::process::{Command, Output};

use larder_testkit::{
    daemon::{Daemon, FREE_PORTS, larder, run_larder, write_config},
    http::{client::get_key, origin::Origin},
};

const TOKEN: &str = "a-long-enough-secret";

/// Asserts the exit code, and returns stdout and stderr.
#[track_caller]
fn texts(output: Output, code: i32) -> (String, String) {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
}

async fn ask(node: &Daemon, args: &[&str]) -> Output {
    run_larder(&[args, &["--admin", &node.admin_address.to_string()]].concat()).await
}

#[tokio::test]
async fn ready_needs_no_token_and_fails_once_a_drain_has_begun() {
    let tokens = format!("[{{ name = 'ops', token = '{TOKEN}', may = ['admin'] }}]");
    let variables = [("LARDER_SECURITY_TOKENS", &*tokens), ("LARDER_NODE_SHUTDOWN_DELAY", "1h")];
    let node = Daemon::start_with_env(FREE_PORTS, &variables).await;
    assert!(texts(ask(&node, &["drain"]).await, 1).1.contains("the drain was not started: the token is missing"));
    assert_eq!(texts(ask(&node, &["ready"]).await, 0).0, "ready\n");
    assert_eq!(texts(ask(&node, &["drain", "--token", TOKEN, "--wait", "0s"]).await, 0).0, "draining\n");
    assert!(texts(ask(&node, &["ready"]).await, 1).1.starts_with("larder: not ready: "));
    assert!(texts(ask(&node, &["drain", "--token", TOKEN, "--wait", "50ms"]).await, 1).1.contains("still draining"));
}

#[tokio::test]
async fn drain_returns_once_the_node_has_left() {
    // No other test can take a port of this address after the node has released it.
    let address = larder_testkit::loopback::own_address();
    let node =
        Daemon::start_with_flags(FREE_PORTS, &["--admin", &address.to_string(), "--set", "node.shutdown_delay=300ms"])
            .await;
    assert_eq!(texts(ask(&node, &["drain"]).await, 0).0, "drained\n");
    assert_eq!(ask(&node, &["ready"]).await.status.code(), Some(4));
    assert_eq!(node.exit_code().await, Some(0));
}

#[tokio::test]
async fn reload_keeps_the_variables_and_prints_changes_or_every_error() {
    let node = Daemon::start_with_env(&format!("{FREE_PORTS}[groups.g]"), &[("LARDER_GROUPS_G_TTL", "5m")]).await;
    assert_eq!(texts(ask(&node, &["reload"]).await, 0).0, "nothing changed\n");
    node.rewrite_config(&format!("{FREE_PORTS}zone = 'east'\n[groups.g]\nttl = '1h'\nnegative_ttl = '1h'"));
    assert_eq!(
        texts(ask(&node, &["reload"]).await, 0).0,
        "changed: groups.g.negative_ttl\nneeds a restart: node.zone\n"
    );
    node.rewrite_config("[node]\nzone = 1\nworkers = -1");
    let (_, errors) = texts(ask(&node, &["reload"]).await, 1);
    assert!(errors.lines().nth(1).unwrap().contains("line 3: node.workers"), "{errors}");
}

#[test]
fn check_prints_variables_but_gives_a_referenced_one_no_second_meaning() {
    let (_dir, path) = write_config("node.zone = 'env:LARDER_NODE_NAME'");
    let node_table = |args: &[&str]| {
        let output = larder().args(["check", "--print"]).args(args).env("LARDER_NODE_NAME", "east").output().unwrap();
        texts(output, 0).0.parse::<toml::Table>().unwrap()["node"].clone()
    };
    assert_eq!(node_table(&[])["name"].as_str(), Some("east"));
    assert_eq!(node_table(&["--config", &path]).get("name"), None);
    assert_eq!(node_table(&["--set", "node.zone=env:LARDER_NODE_NAME"]).get("name"), None);
}

#[test]
fn variables_configure_the_groups_that_need_no_table() {
    let (redis, upstream) = ("LARDER_REDIS_LISTEN=127.0.0.1:1", "LARDER_PROXY_UPSTREAM=http://127.0.0.1:2");
    let proxy = "LARDER_PROXY_LISTEN=127.0.0.1:1";
    let origin = "LARDER_GROUPS_DEFAULT_ORIGIN={ kind = 'directory', path = '.' }";
    // The groups of each case, with a star on those that take their variable.
    for (text, variables, flags, expected) in [
        ("[groups.a]", &[redis][..], &[][..], "a db1* default*"),
        ("[groups.a]", &[], &["--set=redis.listen=127.0.0.1:1"], "a db1* default*"),
        ("redis.listen = '127.0.0.1:1'\n[groups.a]", &[], &[], "a db1* default*"),
        ("[groups.a]", &[redis, origin], &[], "a db0* db1* default*"),
        ("[groups.a]", &[redis, "LARDER_REDIS_GROUPS=db1"], &["--set=redis.groups=a,db0"], "a db0*"),
        ("[groups.a]", &[proxy, upstream], &[], "a pages*"),
        ("[groups.a]", &[proxy, upstream, "LARDER_PROXY_GROUP=a"], &[], "a"),
        ("[groups]", &[], &[], "default*"),
        ("[groups.a]", &[], &[], "a"),
    ] {
        let (_dir, path) = write_config(text);
        let mut check = larder();
        check.args(["check", "--print", "--config", &path]).args(flags);
        check.envs(variables.iter().map(|variable| variable.split_once('=').unwrap()));
        check.envs(["DEFAULT", "DB0", "DB1", "PAGES"].map(|name| (format!("LARDER_GROUPS_{name}_CAPACITY"), "99MiB")));
        let (printed, warnings) = texts(check.output().unwrap(), 0);
        let printed = printed.parse::<toml::Table>().unwrap();
        let groups = printed["groups"].as_table().unwrap().iter().map(|(name, group)| {
            if group["capacity"].as_str() == Some("99MiB") { format!("{name}*") } else { name.clone() }
        });
        assert_eq!(Vec::from_iter(groups).join(" "), expected, "{check:?}");
        assert_eq!(warnings.matches("is ignored").count(), 4 - expected.matches('*').count(), "{warnings}");
    }
}

#[test]
fn unknown_variable_draws_a_hint_that_passes_a_strict_check() {
    let check = |name: &str| texts(larder().args(["check", "--strict"]).env(name, TOKEN).output().unwrap(), 0).1;
    for (name, advice) in [
        ("LARDER_REDIS_PASSWORD", "security.tokens"),
        ("LARDER_PASSWORD", "security.tokens"),
        ("LARDER_ETCD_PASSWORD", "LARDER_CLUSTER_ETCD_PASSWORD?"),
        ("LARDER_REDIS_PORT", "LARDER_REDIS_LISTEN?"),
        ("LARDER_LISTEN", "LARDER_NODE_LISTEN?"),
        ("LARDER_CAPACITY", "LARDER_GROUPS_NAME_CAPACITY?"),
        ("LARDER_CLUSTR_SEEDS", "LARDER_CLUSTER_SEEDS?"),
        ("LARDER_TOKN", "LARDER_TOKEN?"),
        ("LARDER_REDIS_URL", "configuration.md"),
        ("LARDER_GROUPS", "is ignored"),
        ("LARDER_", "configuration.md"),
    ] {
        let hint = check(name);
        assert!(hint.contains(&format!("hint: {name} ")) && hint.contains(advice) && !hint.contains(TOKEN), "{hint}");
    }
    for name in ["LARDER_TOKEN", "LARDER_FENCE", "LARDER_SERVICE_HOST", "LARDER_PORT_5273_TCP_ADDR"] {
        assert_eq!(check(name), "");
    }
}

#[test]
fn flag_for_the_other_port_is_explained() {
    let error = |command, flag| texts(larder().args([command, flag, "127.0.0.1:1"]).output().unwrap(), 2).1;
    assert!(error("status", "--admin").contains("client port (node.listen): give that address with '--node'"));
    assert!(error("top", "--node").contains("admin port (node.admin): give that address with '--admin'"));
    assert!(!error("serve", "--node").contains("this command asks"));
}

#[test]
fn file_in_the_directory_must_be_used_or_ignored_explicitly() {
    let (dir, _) = write_config("[groups.users]");
    // A port that is taken makes a node that starts exit with 1.
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let serve = ["serve", "--listen", &address, "--peer", "127.0.0.1:0", "--admin", "127.0.0.1:0"];
    let run = |args: &[&str], more: &[&str], code| {
        texts(larder().args(args).args(more).current_dir(&dir).output().unwrap(), code)
    };
    for args in [&serve[..], &["check"], &["check", "--strict"], &["check", "--print"]] {
        let (stdout, stderr) = run(args, &[], 2);
        assert!(stderr.contains("`--config larder.toml` to use it, or `--no-config` to ignore it"), "{stderr}");
        assert_eq!(stdout, "");
    }
    for (choice, group) in [(&["--config", "larder.toml"][..], "users"), (&["--no-config"], "default")] {
        assert!(run(&["check", "--strict"], choice, 0).0.ends_with(&format!("its groups: {group}\n")));
        assert!(run(&serve, choice, 1).1.contains("node.listen"));
    }
    assert!(run(&["check", "--no-config"], &["--config", "larder.toml"], 2).1.contains("cannot be used with"));
}

#[test]
fn file_that_only_a_variable_names_is_not_overlooked() {
    let (_dir, path) = write_config("[groups.users]");
    let mut check = larder();
    check.args(["check", "--strict"]).env("LARDER_CONFIG", &path);
    assert!(texts(check.output().unwrap(), 2).1.contains(r#"`--config "$LARDER_CONFIG"` to use it"#));
    assert!(texts(check.args(["--config", &path]).output().unwrap(), 0).0.ends_with("its groups: users\n"));
}

#[test]
fn warnings_fail_only_a_strict_check() {
    let token = "[groups.users]\n[[security.tokens]]\nname = 'web'\ntoken = 'env:WEB'\nmay = ['read']\ngroups = ";
    for (text, warning) in [
        ("# nothing\n".to_owned(), Some("larder.toml is empty")),
        (format!("{token}['user']"), Some("the token \"web\" is for \"user\", but there is no such group")),
        (format!("{token}['users', 'us*', '*']"), None),
    ] {
        let (_dir, path) = write_config(&text);
        let mut check = larder();
        let (_, stderr) = texts(check.args(["check", "--config", &path]).env("WEB", TOKEN).output().unwrap(), 0);
        assert!(warning.map_or(stderr.is_empty(), |warning| stderr.contains(warning)), "{stderr}");
        assert_eq!(check.arg("--strict").output().unwrap().status.code(), Some(warning.is_some().into()));
    }
}

#[test]
fn completions_and_man_pages_cover_the_whole_command_line() {
    let dir = tempfile::tempdir().unwrap();
    let (script, _) = texts(larder().args(["completions", "bash"]).output().unwrap(), 0);
    std::fs::write(dir.path().join("script"), script).unwrap();
    let complete =
        ". ./script; COMP_WORDS=(larder check --st) COMP_CWORD=2; _larder larder --st check; echo $COMPREPLY";
    assert_eq!(
        texts(Command::new("bash").args(["-c", complete]).current_dir(&dir).output().unwrap(), 0).0,
        "--strict\n"
    );

    texts(larder().args(["man", "man1"]).current_dir(&dir).env("LARDER_TOKEN", TOKEN).output().unwrap(), 0);
    for (page, word) in [("larder", "distributed"), ("larder-drain", "LARDER_TOKEN"), ("larder-cert-node", "host")] {
        let text = std::fs::read_to_string(dir.path().join(format!("man1/{page}.1"))).unwrap();
        assert!(text.contains(word) && !text.contains(TOKEN), "{text}");
    }
}

#[test]
fn check_notices_a_data_dir_that_cannot_be_written_and_leaves_nothing_behind() {
    let (dir, path) = write_config("[groups.g]");
    // Not even root can create a directory below a file.
    for (data_dir, is_hinted) in [(format!("{path}/data"), true), (format!("{path}.d/data"), false)] {
        let setting = format!("node.data_dir={data_dir}");
        let output = larder().args(["check", "--strict", "--config", &path, "--set", &setting]).output().unwrap();
        assert_eq!(texts(output, 0).1.contains(&format!("node.data_dir: {data_dir} can't be written")), is_hinted);
        assert_eq!(dir.path().read_dir().unwrap().count(), 1);
    }
}

#[tokio::test]
async fn key_that_looks_like_a_path_or_a_pattern_gets_a_hint() {
    let node = Daemon::start(&format!("{FREE_PORTS}[groups.g]")).await;
    let address = node.client_address.to_string();
    for command in ["invalidate", "rm"] {
        for (key, hint) in [("/items/5", "leading /"), ("items/*", "not a wildcard"), ("items/5", "")] {
            let (printed, hints) = texts(run_larder(&[command, "g", key, "--node", &address]).await, 0);
            assert!(printed.is_empty() && hints.contains(hint) && hints.is_empty() == hint.is_empty(), "{hints}");
        }
    }
    for (tag, is_hinted) in [("a b", true), ("a,b", true), ("a", false)] {
        let (_, hints) = texts(run_larder(&["invalidate", "g", "--tag", tag, "--node", &address]).await, 0);
        assert_eq!(hints.contains("repeat --tag"), is_hinted, "{hints}");
    }
}

#[tokio::test]
async fn negative_ttl_that_restates_its_default_is_a_limit_until_a_reload_removes_it() {
    let origin = Origin::start().await;
    let config = |line| format!("{FREE_PORTS}{}respect_cache_control = true", origin.group(line));
    let node = Daemon::start(&config("negative_ttl = '5s'")).await;
    let ttl_ms = async |key: &str| {
        assert_eq!(node.send(get_key(key)).await.status, 404);
        let inspected = node.get_admin(&format!("/v1/inspect?group=g&key={}", key.replace('=', "%3D"))).await.json();
        inspected["copies"][0]["ttl_ms"].as_u64().unwrap()
    };
    assert!(ttl_ms("says/max-age=3600/a/missing").await <= 5_000);
    node.rewrite_config(&config(""));
    assert_eq!(texts(ask(&node, &["reload"]).await, 0).0, "changed: groups.g.negative_ttl\n");
    assert!(ttl_ms("says/max-age=3600/b/missing").await > 5_000);
}
