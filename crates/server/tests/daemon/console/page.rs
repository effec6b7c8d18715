//! The console's page in a real browser.

use larder_testkit::certificates::Authority;

use super::{chromium::Chromium, *};
use crate::gossip::{self, wait_for_members};

/// How soon the page must show that a member has joined or died.
const NOTICE_TIME_MAX: Duration = Duration::from_secs(5);

/// A key that a careless page would run as markup, or show reversed.
const HOSTILE_KEY: &[u8] = b"<img src=x onerror=alert(1)>\xe2\x80\xae \\+\xff";
const HOSTILE_KEY_SHOWN: &str = r"<img src=x onerror=alert(1)>\xe2\x80\xae \\+\xff";

async fn join(name: &str, seed: Option<&Daemon>, dir: &Path) -> Daemon {
    let node = format!("listen = '127.0.0.1:0'\npeer = '127.0.0.1:0'\ndata_dir = {:?}", dir.join(name));
    let seeds: Vec<_> = seed.and_then(|seed| seed.gossip_address).into_iter().collect();
    let groups = format!("[groups.{GROUP}]\n{}", behind_group(dir));
    gossip::start(name, &node, "127.0.0.1:0", &seeds, &groups).await
}

#[tokio::test]
#[ignore = "needs chromium, an idle machine"]
async fn page_follows_the_members_finds_a_hot_key_and_retries_a_dead_letter() {
    let dir = tempfile::tempdir().unwrap();
    create_dead_letter(&dir.path().join("c"), "order").await;
    let a = join("a", None, dir.path()).await;
    let (b, c) = (join("b", Some(&a), dir.path()).await, join("c", Some(&a), dir.path()).await);
    wait_for_members(&[&a, &b, &c], &["a", "b", "c"]).await;

    let mut browser = Chromium::start().await;
    browser.open(&format!("http://{}/", a.admin_address)).await;
    browser.wait_for("#members .state", |states| states == ["serving"; 3]).await;
    assert_eq!(browser.texts("#members .name").await, ["a", "b", "c"]);

    // Nothing has been read or locked yet, but a group writes behind.
    assert_eq!(browser.texts("#hot-keys-panel, #latency-panel, #curve-panel, #locks-panel").await, [""; 0]);
    assert_eq!(browser.texts("#behind-panel h2").await, ["Write-behind"]);

    // Only another node sees these gets.
    assert_eq!(b.send(put_key(HOSTILE_KEY, "12345")).await.status, 204);
    get_often(&b, HOSTILE_KEY).await;
    browser.wait_for("#hot-keys .key", |keys| keys == [HOSTILE_KEY_SHOWN]).await;
    browser.wait_for("#totals > div", |totals| totals.iter().any(|total| total == "Error rate0.0%")).await;
    browser.enter("#hot-keys button", "").await;
    browser.wait_for("#inspection tbody tr", |rows| rows.iter().any(|row| row.contains("owner's5 B"))).await;

    // The dead letter is in another node's journal.
    let is_named = |problems: &[String]| problems.iter().any(|problem| problem == "The group orders has 1 dead letter");
    assert!(browser.wait_for("main > :first-child b", is_named).await < problems::NAMED_WITHIN);
    browser.wait_for("#dead-letters .key", |keys| keys == ["orders/order"]).await;
    browser.enter("[data-action=retry]", "").await;
    browser.wait_for("#letter-result", |texts| texts == ["Retried orders/order."]).await;
    wait_until("the flush", async || fs::read(dir.path().join("origin/order")).is_ok_and(|it| it == b"42")).await;
    assert_eq!(c.get_admin("/v1/dead-letters").await.json()["dead_letters"], json!([]));
    browser.wait_for("#alerts, #problems", |texts| texts == ["No problems"]).await;

    let mut d = join("d", Some(&a), dir.path()).await;
    let joined = browser.wait_for("#members .state", |states| states == ["serving"; 4]).await;
    assert_eq!(browser.texts("#shares b").await, ["a", "b", "c", "d"]);
    d.kill();
    let died = browser.wait_for("[data-id=d] .state", |state| state == ["unreachable"] || state == ["crashed"]).await;
    browser.wait_for("#problems b", |texts| texts.iter().any(|text| text == "The member d has crashed")).await;
    assert!(joined.max(died) < NOTICE_TIME_MAX, "the join showed after {joined:?}, and the death after {died:?}");

    // The first step of the history ends within five seconds.
    browser.wait_for("#hits svg, #curve svg, #latency svg:last-child", |charts| charts.len() == 3).await;
    assert_eq!(browser.errors, [""; 0]);
}

#[tokio::test]
#[ignore = "needs chromium, an idle machine"]
async fn page_asks_for_a_token_and_shows_only_its_groups() {
    let (node, mut browser) = (Daemon::start(&config_with_tokens()).await, Chromium::start().await);
    browser.open(&format!("http://{}/", node.admin_address)).await;
    browser.wait_for("#token", |fields| fields.len() == 1).await;
    browser.enter("#token", "a-wrong-token").await;
    browser.wait_for("#sign-in-error", |texts| texts == ["The node does not know this token."]).await;
    browser.enter("#token", LIMITED).await;
    browser.wait_for("#groups b", |groups| groups == [GROUP]).await;
    assert_eq!(browser.texts("#inspect-note").await, [format!("searches the group {GROUP}")]);
    assert_eq!(browser.texts("#behind-panel").await, [""; 0]);
    assert!(browser.errors.iter().all(|error| error.contains("status of 401")), "{:?}", browser.errors);
}

#[tokio::test]
#[ignore = "needs chromium, an idle machine"]
async fn page_turns_from_an_idle_group_to_a_busy_one() {
    let node = Daemon::start(&format!("{FREE_PORTS}[groups.a]\n[groups.{GROUP}]")).await;
    let mut browser = Chromium::start().await;
    browser.open(&format!("http://{}/", node.admin_address)).await;
    browser.wait_for("#groups :checked + b", |groups| groups == ["a"]).await;
    wait_until("the busy group", async || {
        node.send(get_key("k")).await;
        browser.texts("#groups :checked + b").await == [GROUP]
    })
    .await;
}

#[tokio::test]
#[ignore = "needs chromium, an idle machine"]
async fn double_click_settles_one_dead_letter() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data");
    for key in ["one", "two", "three"] {
        create_dead_letter(&data_dir, key).await;
    }
    let node = Daemon::start(&format!("{FREE_PORTS}data_dir = {data_dir:?}\n{}", behind_group(dir.path()))).await;
    let mut browser = Chromium::start().await;
    browser.open(&format!("http://{}/", node.admin_address)).await;
    browser.wait_for("#dead-letters .key", |keys| keys.len() == 3).await;
    // From now on, only the clicks change the rows.
    browser.enter("#pause", "").await;

    browser.click("[data-action=retry]", 1).await;
    browser.wait_for("#dead-letters .key", |keys| keys == ["orders/two", "orders/three"]).await;
    for button in ["[data-action=retry]", "[data-action=drop]"] {
        browser.click(button, 2).await;
        assert_eq!(browser.texts("#dead-letters button:enabled").await.len(), 4, "{button}");
    }
    browser.click("tr:last-child [data-action=retry]", 1).await;
    browser.wait_for("#letter-result", |texts| texts == ["Retried orders/three."]).await;
    let letters = node.get_admin("/v1/dead-letters").await.json();
    assert_eq!(letters["dead_letters"].as_array().unwrap().iter().map(|it| &it["key"]).collect::<Vec<_>>(), ["two"]);
}

#[tokio::test]
#[ignore = "needs chromium, an idle machine"]
async fn each_node_has_its_own_row_for_a_due_origin_certificate() {
    let authority = Authority::new();
    let [cert, key] = authority.issue("client", &["larder"], 7_200);
    let group = format!(
        "[groups.g.origin]\nkind = 'http'\nurl = 'https://127.0.0.1:1/{{key}}'\nca_file = {:?}\n\
         cert_file = {cert:?}\nkey_file = {key:?}",
        authority.ca()
    );
    let cluster = Cluster::start(TransportKind::Grpc, 3, &group).await;
    let mut browser = Chromium::start().await;
    browser.open(&format!("http://{}/", cluster[0].admin_address)).await;
    browser.wait_for("#problems b", |texts| texts == ["The certificate for the origin of g needs renewal"; 3]).await;
    // Rows are confused only when the page updates them, which a change of the theme makes it do.
    for _ in 0..3 {
        browser.enter("#theme", "").await;
        let places = browser.texts("#problems b + span").await;
        assert_eq!(Vec::from_iter(places.iter().filter_map(|it| it.split(',').next())), ["on a", "on b", "on c"]);
    }
}

#[tokio::test]
#[ignore = "needs chromium, an idle machine"]
async fn narrow_page_says_that_its_node_has_gone_and_not_that_it_serves() {
    let (mut node, mut browser) = (Daemon::start(&config_with_tokens()).await, Chromium::start().await);
    browser.set_width(390).await;
    browser.open(&format!("http://{}/", node.admin_address)).await;
    browser.wait_for("#token", |fields| fields.len() == 1).await;
    browser.enter("#token", LIMITED).await;
    browser.wait_for("#members-note", |texts| texts == ["1 of 1 serving"]).await;

    node.kill();
    browser.wait_for("#connection", |texts| texts == ["No connection, retrying"]).await;
    assert!(!browser.is_clipped("#connection").await && !browser.is_clipped("html").await);
    assert_eq!(browser.texts("#members .state, #alerts").await, ["unknown"]);
    assert!(browser.texts("#members-note").await[0].starts_with("no report since "));
    // A pause does not make the old report current again.
    browser.enter("#pause", "").await;
    assert_eq!(browser.texts("#members .state, #alerts").await, ["unknown"]);
}

#[tokio::test]
#[ignore = "needs chromium, an idle machine"]
async fn inspection_names_its_key_and_time_and_shows_when_the_entry_has_expired() {
    let node = Daemon::start(&format!("{FREE_PORTS}[groups.{GROUP}]\nttl = '3s'")).await;
    let mut browser = Chromium::start().await;
    browser.open(&format!("http://{}/", node.admin_address)).await;
    browser.wait_for("#groups b", |groups| groups == [GROUP]).await;
    assert_eq!(node.send(put_key("नमस्ते", "v")).await.status, 204);
    browser.enter("#key", "नमस्ते").await;
    browser.wait_for("#inspection td:last-child", |ttls| ttls.len() == 1).await;
    let headings = browser.texts("#inspection > p").await;
    assert!(headings.iter().any(|heading| heading.starts_with("नमस्ते as of ")), "{headings:?}");
    browser.wait_for("#inspection td:last-child", |ttls| ttls == ["expired since"]).await;
}
