//! A program that uses the whole library, run as two processes that find each other by gossip.
//!
//! Each process is this test binary, running [`program`]. It takes one command a line on its standard input.

use std::{env, process::Stdio};

use larder::{Error, GroupOf};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
    sync::watch,
    task::JoinSet,
};

use super::*;

const CALLERS: usize = 1_000;

/// How long a ticket of the group `brief` lasts.
const BRIEF_FILL_TIME: Duration = Duration::from_secs(2);

/// Marks the program's replies among the test harness's own output.
pub(super) const REPLY: &str = "reply: ";

#[derive(serde::Serialize, serde::Deserialize, PartialEq, Debug)]
struct User {
    team: String,
}

static LOADS: AtomicUsize = AtomicUsize::new(0);

/// While this is `false`, loads do not finish.
static GATE: std::sync::LazyLock<watch::Sender<bool>> = std::sync::LazyLock::new(|| watch::Sender::new(true));

async fn find_user(_id: i64) -> Result<Option<User>, std::io::Error> {
    LOADS.fetch_add(1, Ordering::Relaxed);
    GATE.subscribe().wait_for(|is_open| *is_open).await.unwrap();
    Ok(Some(User { team: "red".into() }))
}

/// Makes each call that the library promises, in the form in which it is promised.
#[expect(unused_must_use, reason = "some calls are made only to check their form")]
async fn start(name: &str, seeds: Option<String>) -> Result<(Node, [GroupOf<i64, User>; 2]), Error> {
    let user = User { team: "blue".into() };
    let builder = larder::Node::builder().name(name).listen("127.0.0.1:0").gossip("127.0.0.1:0", seeds);
    let node = builder.min_members(1).start().await?;

    let users = node
        .typed_group::<i64, User>("users")
        .ttl(Duration::from_secs(300))
        .tags(|user: &User| [format!("team:{}", user.team)])
        .load(find_user)
        .open()?;
    users.get(42).await?;
    users.get_many([1, 2]).await;
    users.put(42, &user).await?;
    users.invalidate(42).await?;
    users.invalidate_tags(["team:red"]).await?;
    users.events();

    let drafts = node.typed_group::<i64, User>("drafts").open()?;
    drafts.get_with(43, || find_user(43)).await?;

    node.metrics_text();
    axum::Router::new().merge(node.router());
    tonic::transport::Server::builder().add_service(node.peer_service());
    Ok((node, [users, drafts]))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "run by the tests below, as a child process"]
async fn program() {
    let name = env::var("LARDER_TEST_NAME").unwrap();
    let (node, [users, drafts]) = start(&name, env::var("LARDER_TEST_SEED").ok()).await.unwrap();
    let brief = node.typed_group::<i64, User>("brief").hard_timeout(BRIEF_FILL_TIME).open().unwrap();
    println!("\n{REPLY}{}", node.gossip_address().unwrap());
    let (mut commands, mut callers) = (BufReader::new(tokio::io::stdin()).lines(), JoinSet::new());
    while let Some(command) = commands.next_line().await.unwrap() {
        let (verb, id) = command.split_once(' ').map_or((&*command, 0), |(verb, id)| (verb, id.parse().unwrap()));
        let mut reply = String::new();
        match verb {
            "form" => {
                wait_until(|| node.view().members().iter().filter(|member| member.takes_keys()).count() == 2).await;
                node.ready().await.unwrap();
                let is_mine =
                    |id: &i64| node.core().place("brief", id.to_string().as_bytes()).owner.as_deref() == Some(&name);
                reply = (0..).find(is_mine).unwrap().to_string();
            }
            "get" | "get_with" => {
                let started = Arc::new(AtomicUsize::new(0));
                for _ in 0..CALLERS {
                    let (users, drafts, started, is_get) =
                        (users.clone(), drafts.clone(), started.clone(), verb == "get");
                    callers.spawn(async move {
                        started.fetch_add(1, Ordering::Relaxed);
                        if is_get { users.get(id).await } else { drafts.get_with(id, || find_user(id)).await }
                    });
                }
                wait_until(|| started.load(Ordering::Relaxed) == CALLERS).await;
            }
            "hang" => {
                let brief = brief.clone();
                callers.spawn(async move { brief.get_with(id, || find_user(id)).await });
                wait_until(|| LOADS.load(Ordering::Relaxed) == 1).await;
            }
            "take_over" => {
                brief.get_with(id, || find_user(id)).await.unwrap();
                reply = format!("{:?}", brief.get(id).await.unwrap());
            }
            "close_gate" => {
                GATE.send_replace(false);
                LOADS.store(0, Ordering::Relaxed);
            }
            "open_gate" => drop(GATE.send_replace(true)),
            "count_loads" => {
                let results = std::mem::take(&mut callers).join_all().await;
                assert!(results.into_iter().all(|user| user.unwrap().unwrap().team == "red"));
                reply = LOADS.load(Ordering::Relaxed).to_string();
            }
            _ => panic!("unknown command {command:?}"),
        }
        println!("{REPLY}{reply}");
    }
    node.shutdown().await;
}

pub(super) struct Program {
    child: Child,
    commands: ChildStdin,
    replies: Lines<BufReader<ChildStdout>>,
}

impl Program {
    /// Starts two programs and waits until they have formed a cluster. Also returns a key of `brief` that the first owns.
    async fn start_two() -> ([Self; 2], String) {
        let mut a = Self::spawn("processes::program", "a", None);
        let mut b = Self::spawn("processes::program", "b", Some(&a.reply().await));
        b.reply().await;
        b.run("form").await;
        let key = a.run("form").await;
        ([a, b], key)
    }

    /// Runs the ignored test `program` as the node `name`.
    pub(super) fn spawn(program: &str, name: &str, seed: Option<&str>) -> Self {
        let mut command = Command::new(env::current_exe().unwrap());
        command.args(["--exact", program, "--ignored", "--nocapture"]).env("LARDER_TEST_NAME", name);
        command.envs(seed.map(|seed| ("LARDER_TEST_SEED", seed)));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let (commands, replies) = (child.stdin.take().unwrap(), BufReader::new(child.stdout.take().unwrap()).lines());
        Self { child, commands, replies }
    }

    /// Ends the program's input, and waits until it has shut its node down.
    pub(super) async fn stop(self) {
        let Self { mut child, commands, replies: _still_open } = self;
        drop(commands);
        assert!(in_time(child.wait()).await.unwrap().success());
    }

    pub(super) async fn run(&mut self, command: &str) -> String {
        self.commands.write_all(format!("{command}\n").as_bytes()).await.unwrap();
        self.reply().await
    }

    pub(super) async fn reply(&mut self) -> String {
        loop {
            let line = in_time(self.replies.next_line()).await.unwrap().expect("the program is running");
            if let Some(reply) = line.strip_prefix(REPLY) {
                return reply.to_owned();
            }
        }
    }
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn a_thousand_callers_in_each_of_two_processes_cost_one_load() {
    let (mut programs, _) = Program::start_two().await;
    for crowd in ["get 100", "get 101", "get_with 100", "get_with 101"] {
        for command in ["close_gate", crowd, "open_gate"] {
            join_all(programs.iter_mut().map(|program| program.run(command))).await;
        }
        let mut loads = join_all(programs.iter_mut().map(|program| program.run("count_loads"))).await;
        loads.sort();
        assert_eq!(loads, ["0", "1"], "{crowd}");
    }
    for program in programs {
        program.stop().await;
    }
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn next_caller_loads_after_the_process_that_holds_the_ticket_is_killed() {
    let ([mut owner, mut holder], key) = Program::start_two().await;
    holder.run("close_gate").await;
    holder.run(&format!("hang {key}")).await;
    holder.child.kill().await.unwrap();
    assert_eq!(owner.run(&format!("take_over {key}")).await, r#"Some(User { team: "red" })"#);
}
