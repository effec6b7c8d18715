//! Tests Consul membership against real and fake agents.

use std::time::Duration;

use larder_core::{MemberState, Membership, registered_membership_contract};
use larder_testkit::{
    certificates::Authority,
    log::LogCapture,
    poll::poll_until,
    proxy::Proxy,
    servers::{ConsulServer, Server},
};

use super::{
    client::ConsulResponse,
    fake::{FakeConsul, ReadPermissions},
    *,
};
use crate::registry::tests::{
    BootClock, ContractRegistry, RegistryServer, TEST_TIMEOUT, TestNode, each_scenario, expect_refusal, member, within,
};

/// Short, but longer than the scheduling pauses of a busy machine.
const TTL: Duration = Duration::from_secs(2);

impl RegistryServer for ConsulServer {
    const TTL: Duration = TTL;

    fn join(&self, me: Member, lease_ttl: Duration, via: Option<&str>) -> Arc<dyn Membership> {
        let config = ConsulConfig { lease_ttl, ..ConsulConfig::new(via.unwrap_or(&self.url())) };
        Arc::new(consul(config, me))
    }
}

fn config(url: &str, token: Option<&str>) -> ConsulConfig {
    ConsulConfig { token: token.map(str::to_owned), lease_ttl: TTL, ..ConsulConfig::new(url) }
}

fn consul(config: ConsulConfig, me: Member) -> Consul {
    let seed = u64::from(me.incarnation);
    Consul::new(config, me, BootClock, seed).unwrap()
}

/// Creates a bare registry client with no background tasks.
fn registry(url: &str, token: Option<&str>, me: &Member) -> ConsulRegistry {
    ConsulRegistry::new(config(url, token), &ConsulScope::default(), "", me).unwrap()
}

pub(crate) fn admin_client(url: &str, token: Option<&str>) -> ConsulClient {
    ConsulClient::new(&config(url, token), &ConsulScope::default(), TEST_TIMEOUT).unwrap()
}

/// Sends an administrative PUT to the agent, retrying until it succeeds.
async fn admin_put(client: &ConsulClient, path: &str, body: serde_json::Value) -> serde_json::Value {
    let done = async {
        loop {
            let response = client.put(path, Some(body.clone())).await;
            if let Ok(response) = response.and_then(ConsulResponse::error_for_status) {
                return serde_json::from_slice(&response.body).unwrap();
            }
            // There is no leader yet.
            sleep(SYNC_POLL_INTERVAL).await;
        }
    };
    within(path, done).await
}

registered_membership_contract!(
    #[ignore = "needs consul"]
    contract,
    ContractRegistry(ConsulServer::start())
);

each_scenario!(ConsulServer, "needs consul");

#[tokio::test]
#[ignore = "needs consul"]
async fn nodes_on_different_agents_form_one_cluster() {
    let server = ConsulServer::start();
    let neighbour = server.start_client_agent();
    let mut nodes = vec![TestNode::join(&server, member("a"), None).await];
    let url = neighbour.url();
    nodes.push(TestNode::join(&server, member("b"), Some(&url)).await);
    nodes.push(TestNode::join(&server, member("c"), Some(&url)).await);
    for node in &mut nodes {
        node.wait_for_members("abc").await;
        node.wait_for_new_proof().await;
    }
    let duplicate = Member { incarnation: 9, address: "10.0.9.9:1".into(), ..member("a") };
    let duplicate = RegistryServer::join(&server, duplicate, TTL, Some(&url));
    let message = expect_refusal(within("the refusal", duplicate.announce(MemberState::Serving)).await);
    assert!(message.contains("is named \"a\" too"), "{message}");
    drop(nodes.remove(1));
    for node in &mut nodes {
        node.wait_for_members("ac").await;
    }
    nodes[1].membership.leave().await;
    nodes[0].wait_for_members("a").await;
}

/// Renewals still reach the local agent, but a passing local check is not a proof of authority.
#[tokio::test]
#[ignore = "needs consul"]
async fn no_proof_while_the_agent_cannot_reach_its_servers() {
    let server = ConsulServer::start();
    let neighbour = server.start_client_agent();
    let url = neighbour.url();
    let mut node = TestNode::join(&server, member("a"), Some(&url)).await;
    node.wait_for_members("a").await;
    node.wait_for_new_proof().await;
    let record = node.record_lists();
    server.pause();
    node.wait_for_proof_expiry().await;
    server.resume();
    node.wait_for_new_proof().await;
    drop(node);
    assert_eq!(within("the record", record).await.unwrap().len(), 1, "the list must not change");
}

#[tokio::test]
#[ignore = "needs consul"]
async fn registration_requires_an_authorized_token() {
    let master = "6d1a4c0e-53f6-4f0c-9a4e-0c6c1f3a8b11";
    let server = ConsulServer::start_with_master(master);
    let good = Arc::new(consul(config(&server.url(), Some(master)), member("a")));
    let mut node = TestNode::announce(good, member("a")).await;
    node.wait_for_members("a").await;
    node.wait_for_new_proof().await;
    for wrong in [None, Some("00000000-0000-0000-0000-000000000001")] {
        let stranger = consul(config(&server.url(), wrong), member("b"));
        let message = expect_refusal(within("the refusal", stranger.announce(MemberState::Serving)).await);
        assert!(message.contains("403") || message.contains("ermission denied"), "{message}");
    }
}

/// This happens when the agent or the node is paused for longer than a lease.
#[tokio::test]
#[ignore = "needs consul"]
async fn expired_registration_is_restored_by_registering_again() {
    let server = ConsulServer::start();
    let me = member("a");
    let config = ConsulConfig { lease_ttl: Duration::from_secs(1), ..ConsulConfig::new(server.url()) };
    let registry = ConsulRegistry::new(config, &ConsulScope::default(), "", &me).unwrap();
    let register = async || {
        while !matches!(registry.register(&me, |_| true).await, Ok(RegisterOutcome::Done)) {
            sleep(SYNC_POLL_INTERVAL).await;
        }
    };
    within("the first entry", register()).await;
    let expiry = async {
        while !registry.read().await.unwrap().is_empty() {
            sleep(SYNC_POLL_INTERVAL).await;
        }
    };
    within("the entry's end", expiry).await;
    within("the entry once more", register()).await;
    assert_eq!(registry.read().await.unwrap().len(), 1);
}

/// Without change hints, polling still detects changes within a second.
#[tokio::test]
#[ignore = "needs consul"]
async fn changes_are_detected_without_hints() {
    let server = ConsulServer::start();
    let mut node = TestNode::join(&server, member("a"), None).await;
    node.wait_for_members("a").await;
    let rank = node.list.borrow().rank();
    let registry = registry(&server.url(), None, &member("b"));
    let hint = tokio::spawn(async move {
        // Use an index ahead of Consul's, as after data loss. The query simply times out.
        registry.wait_for_change(rank + 1_000_000).await
    });
    let _other = TestNode::join(&server, member("b"), None).await;
    node.wait_for_members("ab").await;
    assert_eq!(within("the end of the wait", hint).await.unwrap(), Ok(()));
}

#[tokio::test]
async fn invalid_configuration_is_rejected() {
    for (config, expected) in [
        (ConsulConfig::new("127.0.0.1:8500"), "such as"),
        (ConsulConfig::new("http://127.0.0.1:8500/v1"), "such as"),
        (ConsulConfig { service: "a/b".into(), ..ConsulConfig::new("http://a:1") }, "letters, digits"),
        (ConsulConfig { token: Some("a\nb".into()), ..ConsulConfig::new("http://a:1") }, "token"),
    ] {
        let message = expect_refusal(Consul::new(config, member("a"), BootClock, 1).map(|_| ()));
        assert!(message.contains(expected), "{message}");
    }
    let proxy = Proxy::before("127.0.0.1:9".parse().unwrap()).await;
    let alone = consul(config(&proxy.url(), None), member("a"));
    assert_eq!(alone.members().borrow().len(), 1, "starting must not require Consul");
    alone.leave().await;
}

/// Consul recovers from an outage, but its servers report a live node as critical for several more leases.
#[tokio::test]
async fn live_node_stays_listed_while_consul_syncs_late() {
    let consul = FakeConsul::start().await;
    let ttl = Duration::from_secs(1);
    let join = |name: &str| {
        let config = ConsulConfig { lease_ttl: ttl, ..ConsulConfig::new(consul.url()) };
        Arc::new(Consul::new(config, member(name), BootClock, 1).unwrap())
    };
    let mut nodes =
        [TestNode::announce(join("a"), member("a")).await, TestNode::announce(join("b"), member("b")).await];
    for node in &mut nodes {
        node.wait_for_members("ab").await;
    }
    let record = nodes[0].record_lists();
    consul.set_has_leader(false);
    nodes[0].wait_for_proof_expiry().await;
    sleep(ttl).await;
    consul.delay_sync("b", 4 * ttl);
    consul.set_has_leader(true);
    for node in &nodes {
        node.wait_for_new_proof().await;
    }
    drop(nodes);
    assert_eq!(within("the record", record).await.unwrap().len(), 1, "the list must not change");
}

#[tokio::test]
async fn node_waits_for_a_starting_consul_to_load_its_tokens() {
    let log = LogCapture::start();
    let fake = FakeConsul::start().await;
    fake.set_has_leader(false);
    fake.forget_tokens();
    let membership = Arc::new(consul(config(&fake.url(), Some("valid")), member("a")));
    let election = async {
        within("the log message", log.wait_for("until it has a leader")).await;
        fake.set_has_leader(true);
    };
    let (node, ()) = tokio::join!(TestNode::announce(membership, member("a")), election);
    node.wait_for_new_proof().await;
}

#[tokio::test]
async fn acl_filtering_keeps_members_and_logs_the_missing_permission() {
    let log = LogCapture::start();
    let consul = FakeConsul::start().await;
    let join = |name: &str| Arc::new(Consul::new(config(&consul.url(), None), member(name), BootClock, 1).unwrap());
    let mut node = TestNode::announce(join("a"), member("a")).await;
    node.wait_for_members("a").await;
    for (permissions, permission) in
        [(ReadPermissions::NoNodes, "node:read"), (ReadPermissions::NoServices, "service:read")]
    {
        consul.set_permissions(permissions);
        within("the log message", log.wait_for(&format!("needs {permission}"))).await;
        assert_eq!(node.list.borrow().len(), 1, "the list must not change");
        let newcomer = join("b");
        let message = expect_refusal(within("the refusal", newcomer.announce(MemberState::Serving)).await);
        assert!(message.contains(permission), "{message}");
        consul.set_permissions(ReadPermissions::All);
        node.wait_for_new_proof().await;
    }
}

/// Older Consul versions do not flag filtered results.
#[tokio::test]
#[ignore = "needs consul"]
async fn missing_permission_is_detected_with_a_real_agent() {
    let master = "6d1a4c0e-53f6-4f0c-9a4e-0c6c1f3a8b11";
    let server = ConsulServer::start_with_master(master);
    let admin = admin_client(&server.url(), Some(master));
    let token = async |name: &str, rules: &str| {
        let policy = serde_json::json!({ "Name": name, "Rules": rules });
        let _made = admin_put(&admin, "/v1/acl/policy", policy).await;
        let token = serde_json::json!({ "Policies": [{ "Name": name }] });
        let created = admin_put(&admin, "/v1/acl/token", token).await;
        created["SecretID"].as_str().unwrap().to_owned()
    };
    let writer = token("writer", "service \"larder\" { policy = \"write\" }").await;
    let reader = token("reader", "node_prefix \"\" { policy = \"read\" }").await;
    let via = |token: &str| config(&server.url(), Some(token));
    let message =
        expect_refusal(within("the refusal", consul(via(&writer), member("b")).announce(MemberState::Serving)).await);
    assert!(message.contains("needs node:read"), "{message}");
    let good = Arc::new(consul(via(master), member("a")));
    let _node = TestNode::announce(good, member("a")).await;
    let failure = registry(&server.url(), Some(&reader), &member("a")).read().await.unwrap_err();
    assert!(failure.to_string().contains("needs service:read"), "{failure}");
}

#[tokio::test]
async fn requests_include_datacenter_partition_and_namespace() {
    let fake = FakeConsul::start().await;
    let scope =
        ConsulScope { datacenter: Some("dc2".into()), partition: Some("shops".into()), namespace: Some("a b".into()) };
    let membership = Consul::in_scope(config(&fake.url(), None), &scope, member("a"), BootClock, 1).unwrap();
    let node = TestNode::announce(Arc::new(membership), member("a")).await;
    node.membership.leave().await;
    let requests = fake.requests();
    assert!(requests.iter().all(|requests| requests.ends_with("dc=dc2&partition=shops&ns=a%20b")), "{requests:?}");
}

#[tokio::test]
#[ignore = "needs consul"]
async fn agent_accepts_its_datacenter_and_refuses_enterprise_scopes() {
    let scope =
        ConsulScope { datacenter: Some("dc2".into()), partition: Some("shops".into()), namespace: Some("a b".into()) };
    let server = ConsulServer::start();
    let here = ConsulScope { datacenter: Some("dc1".into()), ..ConsulScope::default() };
    let membership = Consul::in_scope(config(&server.url(), None), &here, member("a"), BootClock, 1).unwrap();
    let _node = TestNode::announce(Arc::new(membership), member("a")).await;
    let nowhere = Consul::in_scope(config(&server.url(), None), &scope, member("b"), BootClock, 1).unwrap();
    let message = expect_refusal(within("the refusal", nowhere.announce(MemberState::Serving)).await);
    assert!(message.contains("Enterprise"), "{message}");
}

#[tokio::test]
#[ignore = "needs consul"]
async fn mutual_tls_authenticates_both_ends() {
    let authority = Authority::new();
    let server = ConsulServer::start_secured(|address| {
        let [cert, key] = authority.issue_for(&address.ip().to_string());
        [cert, key, authority.ca()]
    });
    let [cert, key] = authority.issue_for("client");
    let tls = TlsFiles { ca: Some(authority.ca()), cert: Some(cert), key: Some(key) };
    let config = |tls: &TlsFiles| ConsulConfig { tls: tls.clone(), lease_ttl: TTL, ..ConsulConfig::new(server.url()) };
    let mut node = TestNode::announce(Arc::new(consul(config(&tls), member("a"))), member("a")).await;
    node.wait_for_members("a").await;
    let stranger = Authority::new();
    for wrong in
        [TlsFiles { ca: Some(stranger.ca()), ..tls.clone() }, TlsFiles { cert: None, key: None, ..tls.clone() }]
    {
        let registry = ConsulRegistry::new(config(&wrong), &ConsulScope::default(), "", &member("b")).unwrap();
        let failure = registry.read().await.unwrap_err();
        assert!(matches!(failure, RegistryError::Unavailable(_)), "{failure}");
    }
}

#[test]
fn debug_output_omits_the_token_and_the_urls_password() {
    let config = ConsulConfig { token: Some("hunter2".into()), ..ConsulConfig::new("http://me:hunter2@agent:8500") };
    let output = format!("{config:?}");
    assert!(output.contains("agent:8500") && !output.contains("hunter2"), "{output}");
}

#[tokio::test]
#[ignore = "needs consul"]
async fn registering_again_does_not_end_maintenance_mode() {
    let (server, me) = (ConsulServer::start(), member("a"));
    let registry = registry(&server.url(), None, &me);
    let register = async || matches!(registry.register(&me, |_| false).await, Ok(RegisterOutcome::Done));
    poll_until(TEST_TIMEOUT, "the registration", register).await;
    let path = format!("/v1/agent/service/maintenance/{}?enable=true", registry.id);
    registry.client.put(&path, None).await.unwrap().error_for_status().unwrap();
    poll_until(TEST_TIMEOUT, "the departure", async || registry.read().await.unwrap().is_empty()).await;
    assert!(!register().await);
}
