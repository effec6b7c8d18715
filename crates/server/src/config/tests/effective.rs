//! Tests for the output of `larder check --print`.

use super::*;

#[test]
fn printed_configuration_has_the_defaults_and_means_the_same() {
    let text = "[groups.a.origin]\nkind = 'http'\nurl = 'http://x/{key}'\n[groups.b]";
    let flags = ["node.name=7", "node.workers=7", "node.zone='a \"b\"'", "groups.a.origin.not_found_statuses=403,451"];
    let config = Settings::parse(text, &overrides(&flags)).unwrap();
    let printed = config.effective_toml();
    assert!(printed.contains("capacity = \"256MiB\"\n") && printed.contains("follow_redirects = 0\n"), "{printed}");
    assert_eq!(Settings::parse(&printed, &[]), Ok(config));
}

#[test]
fn printed_configuration_has_no_secret() {
    // It is valid as a number, in hexadecimal and in Base64.
    let secret = "31415926";
    let (sha256, gossip_key) = (secret.repeat(8), secret.repeat(5) + "AAA=");
    let settings = [
        &format!("security.tokens=[{{name='a',token='@@',may=['read']}}, {{name='b',sha256='{sha256}',may=['read']}}]"),
        &format!("cluster.gossip_key=['{gossip_key}', 'none']"),
        "cluster.etcd_user='me'",
        "cluster.etcd_password='a://@@'",
        "cluster.consul_token='@@'",
        "cluster.locks='redis'",
        "cluster.redis='redis://:@@@x'",
        "tracing.headers={a='@@', b='env:PATH'}",
        "groups.a.origin={kind='http', url='http://@@@web/{key}?sig=@@', headers.x='@@'}",
        "groups.b.origin={kind='postgres', select='$1', url='host=x password=@@://x'}",
        "groups.c.origin={kind='postgres', select='$1', url='postgres://x?password=@@'}",
        "groups.d.origin={kind='redis', url='redis://:@@@x', sentinel='m', sentinel_password='@@'}",
        "groups.e.origin={kind='object', url='s3://b', options={aws_access_key_id='@@', aws_secret_access_key='@@'}}",
    ];
    let text = settings.join("\n").replace("@@", secret);
    let mut flags = overrides(&Vec::from_iter(text.lines()));
    flags.push(Override::new("--set", "cluster.consul_token", secret));
    for config in [Settings::parse(&text, &[]), Settings::parse("", &flags)] {
        let printed = config.unwrap().effective_toml();
        assert!(!printed.contains(secret), "{printed}");
        let table: toml::Table = printed.parse().unwrap();
        assert_eq!(table["groups"]["a"]["origin"]["url"].as_str(), Some("http://…@web/{key}?…"));
        assert_eq!(table["tracing"]["headers"]["b"].as_str(), Some("env:PATH"));
        assert_eq!(table["security"]["tokens"][1]["name"].as_str(), Some("b"));
    }
}

#[test]
fn negative_ttl_that_restates_its_default_is_a_live_change() {
    let [mut running, new] =
        ["", "negative_ttl = '5s'"].map(|line| Settings::parse(&format!("[groups.g]\n{line}"), &[]).unwrap());
    assert!(running.take_live(&new).iter().map(|it| (&*it.key, it.live)).eq([("groups.g.negative_ttl", true)]));
    assert!(running.groups["g"].settings().is_negative_ttl_set);
    assert_eq!(Settings::parse(&new.effective_toml(), &[]), Ok(running));
}

#[test]
fn reload_reports_each_key_once_and_in_the_order_of_their_definitions() {
    let origin = "groups.a.origin = { kind = 'http', url = 'http://x/{key}'";
    let mut running = Settings::parse(&format!("{origin} }}\n[groups.b]"), &[]).unwrap();
    let new = "console.mask_keys = true\nsecurity = { open_metrics = true, insecure = true }\nredis.prefixes = ['a']\n\
               cluster = { dns_server = '127.0.0.1:53', name = 'c' }\nnode = { access_log = true, zone = 'z' }";
    let new = format!("{new}\n{origin}, read_back = false }}\ngroups.b.negative_ttl = '1s'");
    let differences = running.take_live(&Settings::parse(&new, &[]).unwrap());
    let expected = "node.zone node.access_log cluster.name cluster.dns_server security.open_metrics security.insecure \
                    groups.a.origin groups.b.negative_ttl console.mask_keys redis.prefixes";
    assert_eq!(Vec::from_iter(differences.into_iter().map(|it| it.key)).join(" "), expected);
}
