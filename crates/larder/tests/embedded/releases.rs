//! Rolls three processes to the next release of a program and back, under load.
//!
//! The next release adds an optional field to `users`, a required one to `orders`, and the group `reviews`. Each process
//! is this test binary, running [`program`] on a shared SQLite file.

use std::{
    cell::{Cell, RefCell},
    collections::HashMap,
    env,
    rc::Rc,
};

use larder::{Error, GroupOf};
use rusqlite::{Connection, OptionalExtension};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value as Json, json};
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    sync::Mutex,
};

use super::{
    processes::{Program, REPLY},
    *,
};

/// The fields of the first release. `number` grows with each change of a row.
#[derive(Serialize, Deserialize)]
struct First {
    number: u64,
}

#[derive(Serialize, Deserialize)]
struct WithOptional {
    number: u64,
    extra: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct WithRequired {
    number: u64,
    extra: u64,
}

/// Rows by group and key. A write sets only the columns that its release knows.
struct Database(std::sync::Mutex<Connection>);

impl Database {
    fn open(path: &str) -> Arc<Self> {
        let connection = Connection::open(path).unwrap();
        connection
            .execute_batch("PRAGMA synchronous = OFF; CREATE TABLE IF NOT EXISTS rows (id PRIMARY KEY, json)")
            .unwrap();
        Arc::new(Self(connection.into()))
    }

    fn read(&self, id: &str) -> Option<Json> {
        let json = self.0.lock().unwrap().query_one("SELECT json FROM rows WHERE id = ?", [id], |row| row.get(0));
        json.optional().unwrap().map(|json: String| json.parse().unwrap())
    }

    fn write(&self, id: &str, columns: &Json) {
        let sql = "INSERT INTO rows VALUES (?1, ?2) ON CONFLICT DO UPDATE SET json = json_patch(json, ?2)";
        self.0.lock().unwrap().execute(sql, [id, &columns.to_string()]).unwrap();
    }
}

fn open<V>(node: &Node, name: &'static str, database: &Arc<Database>) -> GroupOf<u32, V>
where
    V: Serialize + DeserializeOwned + Send + 'static,
{
    let load = move |database: Arc<Database>, key| async move {
        database.read(&format!("{name} {key}")).map(serde_json::from_value).transpose()
    };
    let save = move |database: Arc<Database>, key, value: Option<V>| async move {
        serde_json::to_value(value).map(|columns| database.write(&format!("{name} {key}"), &columns))
    };
    node.typed_group(name).load_with(database.clone(), load).write_through_with(database.clone(), save).open().unwrap()
}

/// Runs a command such as `get 1`, `invalidate 1` or `put 1 7`, where 7 is the value of all fields.
async fn run<V>(group: &GroupOf<u32, V>, words: &[&str]) -> Result<Json, Error>
where
    V: Serialize + DeserializeOwned + 'static,
{
    let key: u32 = words[1].parse().unwrap();
    match words[0] {
        "get" => group.get(key).await.map(|value| json!(value)),
        "put" => {
            group.put(key, &serde_json::from_value(row(words[2].parse().unwrap())).unwrap()).await.map(|()| Json::Null)
        }
        _ => group.invalidate(key).await.map(|()| Json::Null),
    }
}

fn row(number: u64) -> Json {
    json!({ "number": number, "extra": number })
}

/// Takes a line with the release and the database's path, and then commands that begin with a group's name.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "run by the test below, as a child process"]
async fn program() {
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    let first = lines.next_line().await.unwrap().unwrap();
    let (release, path) = first.split_once(' ').unwrap();
    let builder = Node::builder().name(env::var("LARDER_TEST_NAME").unwrap()).listen(ANY_PORT);
    let node = builder.gossip(ANY_PORT, env::var("LARDER_TEST_SEED").ok()).start().await.unwrap();
    let database = Database::open(path);
    let olds = (release == "1").then(|| ["users", "orders"].map(|name| open::<First>(&node, name, &database)));
    let news = (release == "2").then(|| {
        let users = open::<WithOptional>(&node, "users", &database);
        (users, ["orders", "reviews"].map(|name| open::<WithRequired>(&node, name, &database)))
    });
    node.ready().await.unwrap();
    println!("\n{REPLY}{}", node.gossip_address().unwrap());
    while let Some(line) = lines.next_line().await.unwrap() {
        let words: Vec<&str> = line.split(' ').collect();
        let result = match (words[0], &olds, &news) {
            (name, Some(olds), _) => run(&olds[usize::from(name == "orders")], &words[1..]).await,
            ("users", _, Some((users, _))) => run(users, &words[1..]).await,
            (name, _, news) => run(&news.as_ref().unwrap().1[usize::from(name == "reviews")], &words[1..]).await,
        };
        let describe = |error: Error| json!({ "error": error.to_string(), "may_retry": error.is_retryable() });
        println!("{REPLY}{}", result.unwrap_or_else(describe));
    }
    node.shutdown().await;
}

struct Instance {
    release: u32,
    seed: String,
    /// `None` once it has been stopped.
    program: Mutex<Option<Program>>,
}

struct Service {
    path: String,
    database: Arc<Database>,
    instances: RefCell<Vec<Rc<Instance>>>,
    starts: Cell<usize>,
    steps: Cell<u64>,
}

impl Service {
    async fn start_instance(&self, release: u32) {
        let seed = self.instances.borrow().last().map(|instance| instance.seed.clone());
        let name = format!("n{}", self.starts.replace(self.starts.get() + 1));
        let mut program = Program::spawn("releases::program", &name, seed.as_deref());
        let seed = program.run(&format!("{release} {}", self.path)).await;
        self.instances.borrow_mut().push(Rc::new(Instance { release, seed, program: Mutex::new(Some(program)) }));
    }

    async fn roll_to(&self, release: u32) {
        for _ in 0..3 {
            let oldest = self.instances.borrow_mut().remove(0);
            let program = oldest.program.lock().await.take();
            program.unwrap().stop().await;
            self.start_instance(release).await;
            let enough = self.steps.get() + 3 * KEYS as u64;
            wait_until(|| self.steps.get() >= enough).await;
        }
    }

    /// Sends a command to one of the instances that have `group`, and returns its release and the reply.
    async fn send(&self, turn: u64, group: &str, command: &str) -> Option<(u32, Json)> {
        let mut instances = self.instances.borrow().clone();
        instances.retain(|instance| instance.release == 2 || group != "reviews");
        let instance = instances.get(turn as usize % instances.len().max(1))?;
        let reply = instance.program.lock().await.as_mut()?.run(&format!("{group} {command}")).await;
        Some((instance.release, reply.parse().unwrap()))
    }

    /// Changes rows, by a put or behind the cache, and checks every get against the last acknowledged change.
    async fn use_group(&self, group: &str) -> ! {
        let (mut acknowledged, mut rng) = (HashMap::new(), fastrand::Rng::with_seed(1));
        loop {
            self.steps.update(|steps| steps + 1);
            let (number, key) = (self.steps.get(), rng.usize(..KEYS));
            let id = format!("{group} {key}");
            let command = match rng.u8(..8) {
                0 => format!("put {key} {number}"),
                1 => format!("invalidate {key}"),
                _ => format!("get {key}"),
            };
            if command.starts_with("invalidate") {
                self.database.write(&id, &row(number));
            }
            match self.send(rng.u64(..), group, &command).await {
                None => sleep(Duration::from_millis(20)).await,
                Some((_, reply)) if command.starts_with("get") => {
                    let least = acknowledged.get(&key).copied().unwrap_or(0);
                    assert!(reply["number"].as_u64() >= Some(least), "{id} is {reply} after {least}");
                }
                Some((release, Json::Null)) => {
                    acknowledged.insert(key, number);
                    if release == 2 {
                        assert_eq!(self.database.read(&id), Some(row(number)), "{group} {command}");
                    }
                }
                Some((_, reply)) => assert_eq!(reply["may_retry"], true, "{group} {command}: {reply}"),
            }
        }
    }
}

#[tokio::test]
#[ignore = "needs an idle machine, minutes"]
async fn rolling_to_the_next_release_and_back_fails_no_get_and_loses_no_field() {
    const GROUPS: [&str; 3] = ["users", "orders", "reviews"];
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("rows.db").to_str().unwrap().to_owned();
    let database = Database::open(&path);
    for (group, key) in GROUPS.into_iter().flat_map(|group| (0..KEYS).map(move |key| (group, key))) {
        database.write(&format!("{group} {key}"), &row(0));
    }
    let service = Service { path, database, instances: RefCell::default(), starts: Cell::new(0), steps: Cell::new(0) };
    for _ in 0..3 {
        service.start_instance(1).await;
    }
    tokio::select! {
        _ = join_all(GROUPS.map(|group| service.use_group(group))) => {}
        () = async { service.roll_to(2).await; service.roll_to(1).await } => {}
    }
}
