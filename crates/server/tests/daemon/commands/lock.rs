//! Black-box tests of `larder lock`: argument and signal forwarding, exit codes, and stopping the command before
//! another client acquires the lock.

use std::{
    fs,
    os::fd::OwnedFd,
    path::Path,
    process::{Command, Stdio},
    time::Duration,
};

use larder_testkit::{
    child::KillOnDrop,
    daemon::{Daemon, binary, command_for, larder, run_larder},
    http::client::within,
    loopback::ReservedPort,
    poll::{POLL_INTERVAL, poll_until},
    servers::{ConsulServer, EtcdServer, RedisServer, Server},
};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    net::unix::pipe::Receiver,
    task::spawn_blocking,
    time::sleep,
};

use crate::locks::services::{
    LOCK_TIMEOUT, LockServer, acquire_request, by_each_lock_server, parse_grant, release_request, start_nodes,
};

/// A running `larder lock`, killed on drop. Its script needs no cleanup, because all test scripts terminate on their
/// own.
struct LockProcess {
    child: KillOnDrop,
    lines: Lines<BufReader<Receiver>>,
}

impl LockProcess {
    fn start(node: &Daemon, flags: &[&str], script: &str) -> Self {
        let node = format!("http://{}", node.client_address);
        let mut command = larder();
        command.args(["lock", "job", "--node", &node]).args(flags).args(["--", "sh", "-c", script]);
        Self::spawn(command)
    }

    /// Runs `larder lock` in the foreground of a new terminal. The terminal stays open afterwards, because its hangup
    /// would kill what is left of the command.
    fn start_in_terminal(node: &Daemon, flags: &str, script: &str) -> Self {
        let address = node.client_address;
        let line = format!(r#""$BINARY" lock job --node {address} {flags} -- sh -c "$JOB"; echo "exit $?"; read end"#);
        let mut command = command_for(Path::new("script"));
        command.args(["--quiet", "--command", &line, "/dev/null"]).stdin(Stdio::piped());
        command.env("SHELL", "/bin/sh").env("BINARY", binary()).env("JOB", script);
        Self::spawn(command)
    }

    fn spawn(mut command: Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let stdout = OwnedFd::from(child.stdout.take().unwrap());
        Self { child: KillOnDrop(child), lines: BufReader::new(Receiver::from_owned_fd(stdout).unwrap()).lines() }
    }

    /// Reads the next line of the command's stdout.
    async fn read_line(&mut self) -> String {
        within(LOCK_TIMEOUT, "a line", self.lines.next_line()).await.unwrap().expect("the command closed stdout")
    }

    async fn read_pid(&mut self) -> Pid {
        Pid::from_raw(self.read_line().await.parse().unwrap()).unwrap()
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child.0), signal).unwrap();
    }

    /// Waits for the exit code and Larder's lines on stderr. The shell's messages about killed jobs are filtered out.
    async fn wait(self) -> (Option<i32>, String) {
        let exited = spawn_blocking(move || {
            use std::io::Read;

            let (mut locker, mut stderr) = (self, String::new());
            let read = locker.child.0.stderr.take().unwrap().read_to_string(&mut stderr);
            let status = locker.child.0.wait().unwrap();
            read.unwrap();
            let message: String = stderr.split_inclusive('\n').filter(|line| line.starts_with("larder: ")).collect();
            (status.code(), message)
        });
        within(LOCK_TIMEOUT, "the command's exit", exited).await.unwrap()
    }
}

/// A script that runs for a minute unless killed.
const LOOP: &str = "for i in $(seq 1200); do sleep 0.05; done";

/// Starts Redis and a node that uses it for locks.
async fn with_redis() -> (RedisServer, Daemon) {
    let redis = <RedisServer as LockServer>::start();
    let [node] = start_nodes(&redis).await;
    (redis, node)
}

async fn assert_lock_is_free(node: &Daemon) {
    let (token, _) = parse_grant(&node.send(acquire_request("job", Duration::from_secs(10), Duration::ZERO)).await);
    assert_eq!(node.send(release_request("job", &token)).await.status, 204);
}

#[tokio::test]
#[ignore = "needs redis"]
async fn command_receives_the_fence_and_its_exit_code_is_propagated() {
    let (_redis, node) = with_redis().await;
    let mut last = 0;
    for (script, code) in
        [("true", 0), ("exit 7", 7), ("exit 255", 255), ("kill -KILL $$", 137), ("kill -TERM $$", 143)]
    {
        let mut locker = LockProcess::start(&node, &[], &format!("echo $LARDER_FENCE; {script}"));
        let fence: u64 = locker.read_line().await.parse().unwrap();
        assert!(fence > last && fence < 1 << 53, "{fence} after {last}");
        last = fence;
        assert_eq!(locker.wait().await, (Some(code), String::new()), "{script}");
        assert_lock_is_free(&node).await;
    }
    let missing = LockProcess::start(&node, &[], "exec /no/such/program").wait().await;
    assert_eq!(missing.0, Some(127), "the shell's code for a missing program");
    assert_lock_is_free(&node).await;
}

#[tokio::test]
#[ignore = "needs redis"]
async fn arguments_and_stdin_are_passed_through_unchanged() {
    let (_redis, node) = with_redis().await;
    let url = format!("http://{}", node.client_address);
    let output = run_larder(&["lock", "a/b ü", "--node", &url, "--", "printf", "%s,", "a b", "$HOME", "--wait"]).await;
    assert_eq!(output.stdout, b"a b,$HOME,--wait,");
    let output = spawn_blocking(move || {
        use std::io::Write;

        let mut command = larder();
        command.args(["lock", "job", "--node", &url, "--", "cat"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(b"from outside").unwrap();
        child.wait_with_output().unwrap()
    });
    assert_eq!(output.await.unwrap().stdout, b"from outside");
}

#[tokio::test]
#[ignore = "needs redis"]
async fn failed_acquisition_prints_the_reason_and_has_a_distinct_exit_code() {
    let (mut redis, node) = with_redis().await;
    let mut holder = LockProcess::start(&node, &[], &format!("echo ready; {LOOP}"));
    assert_eq!(holder.read_line().await, "ready");
    let never = "echo ran";
    let (code, message) = LockProcess::start(&node, &["--wait", "0s"], never).wait().await;
    assert_eq!((code, message.lines().count()), (Some(5), 1), "{message}");
    for flags in [["--ttl", "0s"], ["--ttl", "61s"], ["--wait", "1h"], ["--ttl", "soon"]] {
        assert_eq!(LockProcess::start(&node, &flags, never).wait().await.0, Some(2), "{flags:?}");
    }
    for args in [&["lock", "job"][..], &["lock", "", "--", "true"], &["lock", "job", "true"]] {
        assert_eq!(run_larder(args).await.status.code(), Some(2), "{args:?}");
    }
    let closed_port = ReservedPort::reserve();
    let url = closed_port.address().to_string();
    let output = run_larder(&["lock", "job", "--node", &url, "--", "true"]).await;
    assert_eq!((output.status.code(), String::from_utf8_lossy(&output.stderr).lines().count()), (Some(4), 1));
    let waiting = LockProcess::start(&node, &["--wait", "60s"], never);
    holder.signal(Signal::TERM);
    assert_eq!(holder.wait().await.0, Some(143));
    assert_eq!(waiting.wait().await, (Some(0), String::new()));
    redis.kill();
    let (code, message) = LockProcess::start(&node, &["--wait", "300ms"], never).wait().await;
    assert_eq!((code, message.lines().count()), (Some(5), 1), "{message}");
}

#[tokio::test]
#[ignore = "needs redis"]
async fn signals_are_forwarded_to_the_command_and_its_children() {
    let (_redis, node) = with_redis().await;
    for (signal, name) in [(Signal::HUP, "HUP"), (Signal::INT, "INT"), (Signal::TERM, "TERM"), (Signal::USR1, "USR1")] {
        let trap = format!("trap 'echo {name}; exit 9' {name}; echo ready; {LOOP}");
        let mut locker = LockProcess::start(&node, &[], &trap);
        assert_eq!(locker.read_line().await, "ready");
        locker.signal(signal);
        assert_eq!(locker.read_line().await, name);
        assert_eq!(locker.wait().await, (Some(9), String::new()));
    }
    // The shell runs its trap only after its child exits, so the child must receive the signal too.
    let mut locker = LockProcess::start(&node, &[], "trap 'exit 8' TERM; sh -c 'echo ready; exec sleep 90'; exit 1");
    assert_eq!(locker.read_line().await, "ready");
    locker.signal(Signal::TERM);
    assert_eq!(locker.wait().await.0, Some(8));
    assert_lock_is_free(&node).await;
}

#[tokio::test]
#[ignore = "needs redis"]
async fn interrupted_waiter_does_not_hold_the_lock() {
    let (_redis, node) = with_redis().await;
    let (token, _) = parse_grant(&node.send(acquire_request("job", Duration::from_secs(60), Duration::ZERO)).await);
    let waiting = LockProcess::start(&node, &["--wait", "60s"], "echo ran");
    // A later request queues behind the waiting command.
    let later_waiter = node.send(acquire_request("job", Duration::from_secs(10), Duration::from_millis(500))).await;
    assert_eq!(later_waiter.status, 409);
    waiting.signal(Signal::INT);
    assert_eq!(waiting.wait().await, (Some(130), String::new()));
    assert_eq!(node.send(release_request("job", &token)).await.status, 204);
    wait_until_lock_is_free(&node).await;
}

async fn wait_until_lock_is_free(node: &Daemon) {
    let (token, _) =
        parse_grant(&node.send(acquire_request("job", Duration::from_secs(10), Duration::from_secs(20))).await);
    assert_eq!(node.send(release_request("job", &token)).await.status, 204);
}

#[tokio::test]
#[ignore = "needs redis"]
async fn losing_the_lock_terminates_the_command() {
    let (redis, node) = with_redis().await;
    let flags = ["--ttl", "1s"];
    let lost = |message: &str| message.lines().count() == 1 && message.contains("the lock \"job\" is lost");
    let mut locker = LockProcess::start(&node, &flags, &format!("trap 'echo TERM; exit 0' TERM; echo ready; {LOOP}"));
    assert_eq!(locker.read_line().await, "ready");
    assert_eq!(redis.cli(&["DEL", "larder:lock:job"]).trim(), "1");
    assert_eq!(locker.read_line().await, "TERM");
    let (code, message) = locker.wait().await;
    assert!(code == Some(1) && lost(&message), "a lost lock must be reported as a failure: {code:?} {message}");

    // A command that ignores SIGTERM is killed, along with its children.
    let mut locker = LockProcess::start(&node, &flags, &format!("trap '' TERM; echo ready; ({LOOP}) & wait"));
    assert_eq!(locker.read_line().await, "ready");
    assert_eq!(redis.cli(&["DEL", "larder:lock:job"]).trim(), "1");
    let (code, message) = locker.wait().await;
    assert!(code == Some(137) && lost(&message), "{code:?} {message}");
}

/// A script that prints the PIDs of `larder lock`, of itself and of a grandchild that only SIGKILL ends. It also
/// reports SIGUSR1.
const FAMILY: &str = r#"trap 'echo USR1' USR1; echo $PPID; echo $$
    (trap '' USR1; sh -c 'trap "" TERM; echo $$; exec sleep 90'; true) & wait; wait"#;

/// An orphan may stay a zombie, which does not count as running.
fn is_running(pid: Pid) -> bool {
    fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_pid())).is_ok_and(|stat| !stat.contains(") Z "))
}

#[tokio::test]
#[ignore = "needs redis"]
async fn killing_larder_kills_the_command_and_its_descendants() {
    for is_in_terminal in [false, true] {
        let (_redis, node) = with_redis().await;
        let mut locker = if is_in_terminal {
            LockProcess::start_in_terminal(&node, "", FAMILY)
        } else {
            LockProcess::start(&node, &[], FAMILY)
        };
        let [larder, command, grandchild] = [locker.read_pid().await, locker.read_pid().await, locker.read_pid().await];
        // A forwarded signal shows that `larder lock` has finished starting the command.
        kill_process(larder, Signal::USR1).unwrap();
        assert_eq!(locker.read_line().await, "USR1");
        assert!(is_running(command) && is_running(grandchild));
        kill_process(larder, Signal::KILL).unwrap();
        poll_until(LOCK_TIMEOUT, "the command's end", async || !is_running(command) && !is_running(grandchild)).await;
    }
}

#[tokio::test]
#[ignore = "needs redis"]
async fn losing_the_lock_in_a_terminal_kills_the_commands_descendants() {
    let (redis, node) = with_redis().await;
    let mut locker = LockProcess::start_in_terminal(&node, "--ttl 3s", FAMILY);
    let [_, _, grandchild] = [locker.read_pid().await, locker.read_pid().await, locker.read_pid().await];
    assert_eq!(redis.cli(&["DEL", "larder:lock:job"]).trim(), "1");
    while locker.read_line().await != "exit 143" {}
    poll_until(LOCK_TIMEOUT, "the grandchild's end", async || !is_running(grandchild)).await;
}

#[tokio::test]
#[ignore = "needs redis"]
async fn process_that_the_command_leaves_behind_keeps_running() {
    let (_redis, node) = with_redis().await;
    let script = "(trap 'echo alive; exit' USR1; sh -c 'echo $PPID'; LOOP) 2>/dev/null &".replace("LOOP", LOOP);
    let mut locker = LockProcess::start(&node, &[], &script);
    let survivor = locker.read_pid().await;
    poll_until(LOCK_TIMEOUT, "the exit", async || !is_running(Pid::from_child(&locker.child.0))).await;
    kill_process(survivor, Signal::USR1).unwrap();
    assert_eq!(locker.read_line().await, "alive");
}

by_each_lock_server!(
    paused_holders_command_is_fenced_off_and_killed,
    command_is_killed_before_the_next_holder_starts_if_renewal_fails
);

/// Makes a script ignore SIGTERM.
const IGNORE_SIGTERM: &str = "trap '' TERM";

/// Returns a script that repeatedly appends its fencing token to `path`.
fn fence_writer_script(path: &Path) -> String {
    let path = path.display();
    format!("for i in $(seq 3000); do echo $LARDER_FENCE >> {path}; sleep 0.02; done")
}

/// Waits until the file contains `fences_len` distinct tokens, and returns all tokens in write order.
async fn wait_for_fences(path: &Path, fences_len: usize) -> Vec<u64> {
    within(LOCK_TIMEOUT, "a write", async {
        loop {
            let text = fs::read_to_string(path).unwrap_or_default();
            // The last line may be half written.
            let written: Vec<u64> =
                text.rsplit_once('\n').map_or("", |(whole, _)| whole).lines().map(|it| it.parse().unwrap()).collect();
            let mut fences = written.clone();
            fences.sort_unstable();
            fences.dedup();
            if fences.len() >= fences_len {
                return written;
            }
            sleep(POLL_INTERVAL).await;
        }
    })
    .await
}

async fn paused_holders_command_is_fenced_off_and_killed(backend: impl LockServer) {
    let [a, b] = start_nodes(&backend).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("resource");
    let flags = ["--ttl", "2s", "--wait", "60s"];
    let mut first =
        LockProcess::start(&a, &flags, &format!("{IGNORE_SIGTERM}; echo $$; {}", fence_writer_script(&path)));
    let group = first.read_pid().await;
    wait_for_fences(&path, 1).await;
    first.signal(Signal::STOP);
    kill_process_group(group, Signal::STOP).unwrap();
    let second = LockProcess::start(&b, &flags, &fence_writer_script(&path));
    wait_for_fences(&path, 2).await;
    first.signal(Signal::CONT);
    kill_process_group(group, Signal::CONT).unwrap();
    let (code, message) = first.wait().await;
    assert!(code == Some(137) && message.contains("is lost"), "{code:?} {message}");
    let written = wait_for_fences(&path, 2).await;
    // Late writes carry a lower token, so the resource can reject them.
    let (old, new) = (written[0], *written.iter().max().unwrap());
    assert!(old < new && written.iter().all(|fence| [old, new].contains(fence)), "{written:?}");
    second.signal(Signal::TERM);
    assert_eq!(second.wait().await.0, Some(143));
}

async fn command_is_killed_before_the_next_holder_starts_if_renewal_fails(backend: impl LockServer) {
    let [a, b] = start_nodes(&backend).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("resource");
    let flags = ["--ttl", "5s", "--wait", "60s"];
    let first = LockProcess::start(&a, &flags, &format!("{IGNORE_SIGTERM}; {}", fence_writer_script(&path)));
    wait_for_fences(&path, 1).await;
    let second = LockProcess::start(&b, &flags, &fence_writer_script(&path));
    a.signal(Signal::STOP);
    let (code, message) = first.wait().await;
    assert!(code == Some(137) && message.contains("can't be renewed"), "{code:?} {message}");
    let written = wait_for_fences(&path, 2).await;
    assert!(written.is_sorted(), "the first wrote after the second had begun: {written:?}");
    a.signal(Signal::CONT);
    second.signal(Signal::TERM);
    assert_eq!(second.wait().await.0, Some(143));
}
