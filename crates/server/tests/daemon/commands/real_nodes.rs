//! Runs CLI commands against real nodes.

use std::{
    process::{Output, Stdio},
    time::Duration,
};

use larder_testkit::{
    daemon::{Daemon, larder, output_of},
    http::{client::get_key, origin::Origin},
    poll::poll_until,
};

use crate::cluster::{Cluster, TransportKind};

/// Enough time for a node to detect a change, even on a busy machine.
const DEADLINE: Duration = Duration::from_secs(30);

/// Runs a command against a node.
pub(crate) async fn run(node: &Daemon, args: &[&str]) -> Output {
    let mut command = larder();
    command.args(args).args(["--node", &format!("http://{}", node.client_address)]).stdin(Stdio::null());
    output_of(command).await
}

#[track_caller]
fn assert_exits_with(output: &Output, code: i32, stdout: &str) {
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    assert_eq!(String::from_utf8_lossy(&output.stdout), stdout);
    let lines = String::from_utf8_lossy(&output.stderr).lines().count();
    assert_eq!(lines, usize::from(code != 0), "stderr should have one line on failure, none on success: {output:?}");
}

#[tokio::test]
async fn set_get_and_rm_work_across_nodes() {
    let cluster = Cluster::start(TransportKind::Grpc, 3, "[groups.g]").await;
    for key in ["plain", "a b/..", "größe", "%2F+"] {
        assert_exits_with(&run(&cluster[0], &["set", "g", key, "the value"]).await, 0, "");
        assert_exits_with(&run(&cluster[1], &["get", "g", key]).await, 0, "the value");
        assert_exits_with(&run(&cluster[2], &["rm", "g", key]).await, 0, "");
        assert_exits_with(&run(&cluster[1], &["get", "g", key]).await, 3, "");
        assert_exits_with(&run(&cluster[1], &["rm", "g", key]).await, 0, "");
    }
}

#[tokio::test]
async fn owner_and_status_show_the_cluster() {
    let origin = Origin::start().await;
    let cluster = Cluster::start(TransportKind::Grpc, 3, &origin.group("")).await;
    cluster[0].send(get_key("key")).await;
    let owner = run(&cluster[1], &["owner", "g", "key"]).await;
    let stdout = String::from_utf8(owner.stdout).unwrap();
    let letter = ["a", "b", "c"][cluster.owner("key").await];
    assert!(stdout.starts_with(&format!("owner     {letter}\nstand-in  ")), "{stdout}");

    let status = run(&cluster[0], &["status"]).await;
    let stdout = String::from_utf8(status.stdout).unwrap();
    assert_eq!(status.status.code(), Some(0));
    let rows: Vec<Vec<&str>> = stdout.lines().map(|line| line.split_whitespace().collect()).collect();
    for (name, node) in ["a", "b", "c"].iter().zip(&cluster.nodes) {
        let address = node.client_address.to_string();
        assert!(rows.iter().any(|row| row.starts_with(&[name, "serving", &address])), "{stdout}");
    }
    // This node received one get.
    assert!(rows.iter().any(|row| row.starts_with(&["g", "1"])), "{stdout}");
}

/// A static member list alone doesn't show which nodes are up.
#[tokio::test]
async fn killed_static_member_is_shown_as_unreachable_until_it_restarts() {
    let mut cluster = Cluster::start(TransportKind::Grpc, 3, "").await;
    let wait_for_reached = async |node: &Daemon, reached: u64| {
        poll_until(DEADLINE, "a node notices", async || {
            node.metric(r#"larder_member_reached{member="c"}"#).await == reached
        })
        .await;
    };
    wait_for_reached(&cluster[0], 1).await;
    cluster[2].kill();
    wait_for_reached(&cluster[0], 0).await;
    let status = String::from_utf8(run(&cluster[0], &["status"]).await.stdout).unwrap();
    let not_reached: Vec<&str> = status.lines().filter(|line| line.contains("serving, not reached for ")).collect();
    assert!(matches!(&not_reached[..], [line] if line.trim_start().starts_with('c')), "{status}");
    assert!(cluster[0].stderr().contains("a member can't be reached"), "{}", cluster[0].stderr());
    cluster.restart(2).await;
    wait_for_reached(&cluster[0], 1).await;
}

#[tokio::test]
async fn command_errors_state_the_failure_and_give_cli_specific_advice() {
    let origin = Origin::start().await;
    let cluster =
        Cluster::start(TransportKind::Grpc, 1, &format!("{}\n[groups.small]\nmax_value = '1KiB'", origin.group("")))
            .await;
    let (clients, admin) = (cluster[0].client_address, cluster[0].admin_address);
    // The value is large enough that the node may close the connection during the upload.
    let long = cluster[0].file("long");
    std::fs::File::create(&long).unwrap().set_len(32 << 20).unwrap();
    for (line, address, code, fact, advice) in [
        ("get x k", clients, 2, "x/k could not be read", "use one of: g, small"),
        ("get g broken", clients, 1, "g/broken could not be read", "see its log"),
        ("set g k v", clients, 1, "g/k was not set", "set groups.g.write"),
        ("set small k -", clients, 1, "small/k was not set", "raise groups.small.max_value"),
        ("rm x k", clients, 2, "x/k was not removed", "g, small"),
        ("invalidate x k", clients, 2, "x/k was not invalidated", "g, small"),
        ("invalidate x --tag t", clients, 2, "the tag \"t\" of x was not invalidated", "g, small"),
        ("owner x k", clients, 2, "the owner of x/k could not be read", "g, small"),
        ("status", admin, 1, "the status could not be read", "node.listen"),
        ("bench --group g", admin, 1, "the groups could not be read", "node.listen"),
        ("lock job -- true", admin, 1, "the lock \"job\" was not acquired", "node.listen"),
        ("takeover", clients, 1, "the takeover was not made", "node.admin"),
        ("dead-letters list", clients, 1, "the dead letters could not be read", "node.admin"),
        ("dead-letters show 7", admin, 3, "dead letter 7 was not found", "`larder dead-letters list`"),
        ("dead-letters retry 7", clients, 1, "dead letter 7 was not retried", "node.admin"),
        ("dead-letters drop 7", clients, 1, "dead letter 7 was not dropped", "node.admin"),
    ] {
        let mut command = larder();
        command.args(line.split(' ')).stdin(std::fs::File::open(&long).unwrap());
        command.env("LARDER_NODE", address.to_string()).env("LARDER_ADMIN", address.to_string());
        let output = output_of(command).await;
        assert_exits_with(&output, code, "");
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(stderr.starts_with(&format!("larder: {fact}: ")) && stderr.contains(advice), "{line}: {stderr}");
    }
}
