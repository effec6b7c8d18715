//! Runs the programs in `examples/`, which cargo builds along with the tests, and their frozen copies of 0.2.0.

use std::{env, fs, path::Path, process::Stdio};

use larder_testkit::{daemon::built_program, servers::postgres::PostgresServer};
use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    process::{Child, Command},
};

use super::{programs_0_2_0::HARNESS_OUTPUT, *};

/// Each file of an example should fit on two screens.
const LINES_MAX: usize = 79;

/// Which version of an example runs.
#[derive(Clone, Copy, Debug)]
enum Edition {
    Current,
    Frozen,
}

const EDITIONS: [Edition; 2] = [Edition::Current, Edition::Frozen];

impl Edition {
    fn example(self, name: &str) -> Command {
        println!("running {name}: {self:?}");
        let mut command = match self {
            Self::Current => {
                let path = built_program(&format!("examples/{name}"));
                Command::new(
                    path.unwrap_or_else(|| panic!("{name} is not built: run `cargo build --examples --all-features`")),
                )
            }
            Self::Frozen => programs_0_2_0::example(name),
        };
        command.stdout(Stdio::piped()).kill_on_drop(true);
        command
    }

    async fn output_of(self, name: &str) -> String {
        let output = in_time(self.example(name).output()).await.unwrap();
        assert!(output.status.success(), "{name} failed: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().trim_start_matches(HARNESS_OUTPUT).to_owned()
    }
}

/// Starts an axum example, and returns it with its HTTP address and its gossip address.
async fn start_service(mut example: Command, url: &str, name: &str, seed: Option<&str>) -> (Child, String, String) {
    let variables =
        [("DATABASE_URL", url), ("DATABASE", url), ("NAME", name)].into_iter().chain(seed.map(|seed| ("SEED", seed)));
    let mut child = example.env_remove("SEED").envs(variables).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut next = async || in_time(lines.next_line()).await.unwrap().expect("the service prints its addresses");
    let mut http = next().await;
    while HARNESS_OUTPUT.lines().any(|line| line == http) {
        http = next().await;
    }
    let seed = next().await;
    (child, http.split('/').nth(2).unwrap().to_owned(), seed.trim_start_matches("SEED=").to_owned())
}

async fn send(address: &str, request: &str, body: &str) -> String {
    let (mut stream, mut response) = (TcpStream::connect(address).await.unwrap(), String::new());
    let head = format!("{request} HTTP/1.1\r\nhost: h\r\nconnection: close\r\ncontent-length: {}", body.len());
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await.unwrap();
    in_time(stream.read_to_string(&mut response)).await.unwrap();
    response
}

#[test]
fn every_example_is_short_and_has_a_test() {
    for entry in fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("examples")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        let files =
            fs::read_dir(&path).map_or(vec![path.clone()], |dir| dir.map(|file| file.unwrap().path()).collect());
        assert!(
            files.iter().all(|file| fs::read_to_string(file).unwrap().lines().count() <= LINES_MAX),
            "{name} is too long"
        );
        assert!(include_str!("examples.rs").contains(&format!("(\"{name}\")")), "no test runs {name}");
    }
}

#[tokio::test]
async fn embedding_examples_share_a_load_and_serve_a_stale_value() {
    for edition in EDITIONS {
        assert!(edition.output_of("embed").await.starts_with("100 callers: 1 load"));
        assert!(edition.output_of("typed").await.contains("the exchange is down; USD as of"));
    }
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn cluster_example_loads_once() {
    for edition in EDITIONS {
        let output = edition.output_of("cluster").await;
        assert!(output.lines().count() == 4 && output.lines().all(|line| line.contains(": 1 load")), "{output}");
    }
}

#[tokio::test]
async fn write_through_example_keeps_the_database_and_the_cache_in_step() {
    for edition in EDITIONS {
        let output = edition.output_of("write_through").await;
        assert!(output.starts_with("after a put: Some(12)\nrefused: "), "{output}");
        assert!(output.ends_with("from the database: Some(12)\n  loading flour\nafter a delete: None\n"), "{output}");
    }
}

#[tokio::test]
async fn lock_example_runs_one_job_at_a_time_with_rising_fences() {
    for edition in EDITIONS {
        let output = edition.output_of("lock").await;
        let lines: Vec<&str> = output.lines().collect();
        let fence = |job: &[&str]| {
            let (name, fence) = job[0].split_once(" begins with fence ").expect(&output);
            assert_eq!(job[1], format!("{name} ends"), "{output}");
            fence.parse::<u64>().unwrap()
        };
        assert!(lines.len() == 8 && lines.chunks(2).map(fence).is_sorted_by(|one, next| one < next), "{output}");
    }
}

#[tokio::test]
#[ignore = "needs postgres, an idle machine"]
async fn axum_example_serves_cached_rows_until_any_instance_changes_them() {
    for edition in EDITIONS {
        let mut database = PostgresServer::start();
        let admin = database.admin();
        admin
            .run("CREATE TABLE users (id bigint PRIMARY KEY, name text NOT NULL); INSERT INTO users VALUES (1, 'Ada')");
        let (_first, a, seed) = start_service(edition.example("axum_postgres"), &database.url(), "a", None).await;
        let (_second, b, _) = start_service(edition.example("axum_postgres"), &database.url(), "b", Some(&seed)).await;

        assert!(send(&a, "GET /users/1", "").await.ends_with(r#"{"id":1,"name":"Ada"}"#));
        admin.run("UPDATE users SET name = 'changed behind the cache'");
        assert!(send(&b, "GET /users/1", "").await.ends_with(r#""Ada"}"#));
        assert!(send(&b, "PUT /users/1", "Grace").await.starts_with("HTTP/1.1 204"));
        assert!(send(&a, "GET /users/1", "").await.ends_with(r#""Grace"}"#));
        let through_api = send(&a, "GET /v1/groups/users/keys/1", "").await;
        assert!(through_api.starts_with("HTTP/1.1 401"), "{through_api}");
        database.stop();
        database.restart();
        assert!(send(&a, "GET /users/2", "").await.starts_with("HTTP/1.1 404"));
    }
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn sqlite_example_counts_the_raises_of_all_instances() {
    for edition in EDITIONS {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("prices.db").to_str().unwrap().to_owned();
        let (_first, a, seed) = start_service(edition.example("axum_sqlite"), &path, "a", None).await;
        let (_second, b, _) = start_service(edition.example("axum_sqlite"), &path, "b", Some(&seed)).await;
        let database = rusqlite::Connection::open(&path).unwrap();
        database.execute("INSERT INTO prices VALUES (7, 1, 250, 60)", []).unwrap();

        assert!(send(&a, "GET /7/1/cached", "").await.ends_with("null"));
        assert!(send(&b, "GET /7", "").await.ends_with(r#"{"1":{"cents":250,"valid_seconds":60}}"#));
        assert!(send(&a, "GET /7/1/cached", "").await.contains("250"));
        join_all([&a, &b].repeat(10).into_iter().map(|address| send(address, "POST /7/42/raise/5", ""))).await;
        assert!(send(&b, "GET /7/42", "").await.contains(r#""cents":100,"#));
        assert_eq!(database.query_one("SELECT cents FROM prices WHERE item = 42", [], |row| row.get(0)), Ok(100));

        assert!(send(&a, "POST /7/42/raise/-101", "").await.starts_with("HTTP/1.1 502"));
        assert!(send(&b, "GET /7/42/cached", "").await.contains(r#""cents":100,"#), "a refusal keeps the value cached");
    }
}

#[tokio::test]
#[ignore = "needs an idle machine"]
async fn sqlite_example_hands_its_entries_over_on_sigterm() {
    for edition in EDITIONS {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("prices.db").to_str().unwrap().to_owned();
        let (mut first, a, seed) = start_service(edition.example("axum_sqlite"), &path, "a", None).await;
        let (_second, b, _) = start_service(edition.example("axum_sqlite"), &path, "b", Some(&seed)).await;
        join_all((0..KEYS).map(async |item| send(&a, &format!("POST /7/{item}/raise/5"), "").await)).await;

        kill_process(Pid::from_raw(first.id().unwrap().try_into().unwrap()).unwrap(), Signal::TERM).unwrap();
        assert!(in_time(first.wait()).await.unwrap().success());
        for item in 0..KEYS {
            assert!(send(&b, &format!("GET /7/{item}/cached"), "").await.contains(r#""cents":5,"#));
        }
    }
}
