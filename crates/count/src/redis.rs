//! Measures Redis commands from parsing the request to writing the reply, on all nodes that take part.

use std::future::pending;

use larder_redis::{RedisConfig, RedisServer};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    runtime::Builder,
};

use crate::{
    REQUESTS,
    cluster::{self, Deployment},
    count_instructions,
    node::{keys, sample_evenly},
};

const PIPELINE_LEN: usize = 16;

const LIMITER: &str =
    "local n = redis.call('incr', KEYS[1]) if n == 1 then redis.call('pexpire', KEYS[1], ARGV[1]) end return n";

/// Stands for the key, and for a value of 100 bytes.
const KEY: &str = "KEY";
const VALUE: &str = "VALUE";

/// A command with its reply.
type Exchange<'a> = (&'a [&'a str], &'a str);

const SET: Exchange<'_> = (&["set", KEY, VALUE, "ex", "600"], "+OK\r\n");
const FIRST_INCR: Exchange<'_> = (&["incr", KEY], ":1\r\n");
const SECOND_INCR: Exchange<'_> = (&["incr", KEY], ":2\r\n");

pub(crate) fn get(count: usize) -> usize {
    measure(Deployment::OneNode, count, PIPELINE_LEN, SET, (&["get", KEY], &format!("$100\r\n{}\r\n", value())))
}

pub(crate) fn set(count: usize) -> usize {
    measure(Deployment::OneNode, count, PIPELINE_LEN, SET, SET)
}

pub(crate) fn incr(count: usize) -> usize {
    measure(Deployment::OneNode, count, PIPELINE_LEN, FIRST_INCR, SECOND_INCR)
}

pub(crate) fn hset(count: usize) -> usize {
    let fill: Exchange<'_> = (&["hset", KEY, "f", VALUE, "g", "1"], ":2\r\n");
    measure(Deployment::OneNode, count, PIPELINE_LEN, fill, (&["hset", KEY, "f", VALUE, "g", "2"], ":0\r\n"))
}

pub(crate) fn zadd(count: usize) -> usize {
    let fill: Exchange<'_> = (&["zadd", KEY, "1", "a", "2", "b"], ":2\r\n");
    measure(Deployment::OneNode, count, PIPELINE_LEN, fill, (&["zadd", KEY, "3", "a"], ":0\r\n"))
}

pub(crate) fn mset(count: usize) -> usize {
    let further = Vec::from_iter((1..10).map(|number| format!("further:{number}")));
    let mut command = vec!["mset", KEY, VALUE];
    command.extend(further.iter().flat_map(|key| [key.as_str(), VALUE]));
    measure(Deployment::OneNode, count, PIPELINE_LEN, SET, (&command, "+OK\r\n"))
}

pub(crate) fn eval(count: usize) -> usize {
    measure(Deployment::OneNode, count, PIPELINE_LEN, FIRST_INCR, (&["eval", LIMITER, "1", KEY, "60000"], ":2\r\n"))
}

pub(crate) fn traced_incr(count: usize) -> usize {
    measure(Deployment::Traced, count, PIPELINE_LEN, FIRST_INCR, SECOND_INCR)
}

pub(crate) fn copied_set(count: usize) -> usize {
    measure(Deployment::WithCopies, count, PIPELINE_LEN, SET, SET)
}

pub(crate) fn copied_incr(count: usize) -> usize {
    measure(Deployment::WithCopies, count, PIPELINE_LEN, FIRST_INCR, SECOND_INCR)
}

pub(crate) fn copied_lone_incr(count: usize) -> usize {
    measure(Deployment::WithCopies, count, 1, FIRST_INCR, SECOND_INCR)
}

/// Runs `fill` on `count` keys through the first node, and counts `measured` on some, in pipelines of `pipeline_len`.
fn measure(
    deployment: Deployment,
    count: usize,
    pipeline_len: usize,
    fill: Exchange<'_>,
    measured: Exchange<'_>,
) -> usize {
    let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().expect("a runtime");
    // A slow edit yields to other tasks, so with a running clock the count would depend on the speed of the machine.
    // While a blocking task runs, tokio does not advance a paused clock.
    let (_keep_paused, ended) = std::sync::mpsc::channel::<()>();
    runtime.spawn_blocking(move || ended.recv());
    let groups = runtime.block_on(cluster::start(deployment, count));
    let new_server = |group: &larder_core::Group| RedisServer::new(group.node().clone(), RedisConfig::default());
    let servers = Vec::from_iter(groups.iter().map(new_server));
    let server = servers[0].clone();
    let mut client = runtime.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let client = TcpStream::connect(listener.local_addr().expect("an address")).await.expect("the port listens");
        tokio::spawn(async move { server.serve(listener, Default::default(), pending()).await });
        client
    });
    let mut send = |pipelines: &[(String, String)]| {
        runtime.block_on(async {
            for (requests, expected) in pipelines {
                let mut replies = vec![0; expected.len()];
                client.write_all(requests.as_bytes()).await.expect("the server reads");
                client.read_exact(&mut replies).await.expect("the server replies");
                assert_eq!(replies, expected.as_bytes());
            }
        });
    };
    let keys = keys(0, count);
    send(&pipelines(&Vec::from_iter(&keys), PIPELINE_LEN, fill));
    let requested = sample_evenly(&keys, REQUESTS / PIPELINE_LEN * PIPELINE_LEN);
    let measured = pipelines(&requested, pipeline_len, measured);
    count_instructions(&mut || send(&measured));
    requested.len()
}

/// Returns the requests and the replies of each pipeline.
fn pipelines(keys: &[&String], len: usize, (command, reply): Exchange<'_>) -> Vec<(String, String)> {
    let request = |key: &&String| {
        let words = command.iter().map(|word| word.replace(VALUE, &value())).map(|word| match word == KEY {
            true => format!("${}\r\n{key}\r\n", key.len()),
            false => format!("${}\r\n{word}\r\n", word.len()),
        });
        format!("*{}\r\n{}", command.len(), String::from_iter(words))
    };
    keys.chunks(len).map(|keys| (keys.iter().map(request).collect(), reply.repeat(keys.len()))).collect()
}

fn value() -> String {
    "v".repeat(100)
}
