//! What the inspector finds for a key, and how the commands print one.

use super::*;

#[tokio::test]
async fn inspector_lists_the_second_copy_and_names_the_key_and_the_time() {
    let cluster = Cluster::start(TransportKind::Grpc, 2, &format!("[groups.{GROUP}]\ncopies = 2")).await;
    let key = cluster.key_owned_by(0, "k").await;
    wait_until("the put", async || cluster[0].send(put_key(&key, "12345")).await.status == 204).await;
    let before = cluster[0].get_admin("/v1/overview").await.json()["now_ms"].as_u64().unwrap();
    let path = format!("/v1/inspect?group={GROUP}&key={key}");
    let found = wait_for_json(&cluster[0], &path, |found| found["copies"][1].is_object()).await;
    let copies = found["copies"].as_array().unwrap().iter().map(|it| json!([it["node"], it["tier"], it["len"]]));
    assert_eq!(copies.collect::<Value>(), json!([["a", "main", 5], ["b", "backup", 5]]));
    assert_eq!(found["copies"][0]["version"], found["copies"][1]["version"]);
    assert!(found["key"] == *key && found["now_ms"].as_u64().unwrap() >= before, "{found}");
}

#[tokio::test]
async fn commands_print_combining_marks_and_escape_changes_of_direction() {
    const KEY: &str = "नमस्ते\u{202e}";
    const SHOWN: &str = r"नमस्ते\u{202e}";
    let assert_shows = async |args: &[&str]| {
        let output = run_larder(args).await;
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(text.contains(SHOWN) && !text.contains('\u{202e}'), "{args:?}: {text}");
    };
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data");
    create_dead_letter(&data_dir, KEY).await;
    assert_shows(&["journal", "list", "--data-dir", data_dir.to_str().unwrap()]).await;

    let node = Daemon::start(&format!("{FREE_PORTS}data_dir = {data_dir:?}\n{}", behind_group(dir.path()))).await;
    let (client, admin) = (node.client_address.to_string(), node.admin_address.to_string());
    assert_shows(&["dead-letters", "list", "--admin", &admin]).await;
    assert_shows(&["get", "no-such-group", KEY, "--node", &admin]).await;
    assert_shows(&["invalidate", "orders", "--tag", &format!("{KEY}*"), "--node", &client]).await;
    assert_shows(&["lock", KEY, "--node", &admin, "--", "true"]).await;
}
