//! What commands read from an endless stdin, and what they write to a terminal.

use std::{fs::File, process::Command};

use larder_testkit::{
    daemon::{Daemon, FREE_PORTS, larder, output_of},
    http::client::{get_key, put_key},
};

use super::real_nodes::run;

#[tokio::test]
async fn set_reads_no_more_than_the_group_takes() {
    let node = Daemon::start(&format!("{FREE_PORTS}[groups.g]\nmax_value = '2MiB'")).await;
    File::create(node.file("fits")).unwrap().set_len(2 << 20).unwrap();
    for (group, input, code, message) in [
        ("g", node.file("fits"), 0, ""),
        ("g", "/dev/zero".into(), 1, "at least 2097153 bytes and the group takes 2097152"),
        ("other", "/dev/zero".into(), 2, "there is no group \"other\""),
    ] {
        let mut set = larder();
        set.args(["set", group, "k", "--node", &node.client_address.to_string()]).stdin(File::open(input).unwrap());
        let output = output_of(set).await;
        assert!(
            output.status.code() == Some(code) && String::from_utf8_lossy(&output.stderr).contains(message),
            "{output:?}"
        );
    }
    assert_eq!(node.send(get_key("k")).await.body.len(), 2 << 20);
}

#[tokio::test]
#[ignore = "needs python"]
async fn terminal_gets_a_value_escaped_and_a_pipe_gets_its_bytes() {
    let node = Daemon::start(&format!("{FREE_PORTS}[groups.g]")).await;
    // The text is long enough to arrive in several frames.
    let text = "€".repeat(50_000);
    let value = [text.as_bytes(), "\x1b[2J\u{9b}\u{202e}\r\t\n".as_bytes(), b"\x9b\xe2"].concat();
    assert_eq!(node.send(put_key("k", value.clone())).await.status, 204);
    assert!(run(&node, &["get", "g", "k"]).await.stdout == value);

    let mut get = Command::new("python3");
    get.args(["-c", "import pty, sys; pty.spawn(sys.argv[1:])", env!("CARGO_BIN_EXE_larder")]);
    get.args(["get", "g", "k", "--node", &format!("http://{}", node.client_address)]);
    // Python drops what a full pipe has not taken when the command ends.
    get.stdout(std::fs::File::create(node.file("shown")).unwrap());
    assert!(output_of(get).await.status.success());
    let shown = std::fs::read_to_string(node.file("shown")).unwrap();
    assert_eq!(shown.strip_prefix(&text), Some("\\u{1b}[2J\\u{9b}\\u{202e}\\r\t\r\n\\x9b\\xe2\r\n"));
}

#[test]
fn errors_quote_control_characters_escaped() {
    for args in [&["check", "--config"][..], &["serve", "--config"], &["bench", "--dist"], &[]] {
        let stderr = String::from_utf8(larder().args(args).arg("a\u{9b}b").output().unwrap().stderr).unwrap();
        assert!(stderr.contains("a\\u{9b}b") && !stderr.contains('\u{9b}'), "{stderr:?}");
    }
}
