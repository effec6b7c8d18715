//! Measures pipelined Redis commands at their keys' owner, from parsing the request to writing the reply.

use std::future::pending;

use larder_core::GroupConfig;
use larder_redis::{RedisConfig, RedisServer};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use crate::{
    REQUESTS, count_instructions,
    node::{NodeFixture, config_for, keys, sample_evenly},
};

const PIPELINE_LEN: usize = 16;

const LIMITER: &str =
    "local n = redis.call('incr', KEYS[1]) if n == 1 then redis.call('pexpire', KEYS[1], ARGV[1]) end return n";

/// Stands for the key, and for a value of 100 bytes.
const KEY: &str = "KEY";
const VALUE: &str = "VALUE";

const SET: &[&str] = &["set", KEY, VALUE, "ex", "600"];
const INCR: &[&str] = &["incr", KEY];

pub(crate) fn get(count: usize) -> usize {
    measure(count, (SET, "+OK\r\n"), (&["get", KEY], &format!("$100\r\n{}\r\n", value())))
}

pub(crate) fn set(count: usize) -> usize {
    measure(count, (SET, "+OK\r\n"), (SET, "+OK\r\n"))
}

pub(crate) fn incr(count: usize) -> usize {
    measure(count, (INCR, ":1\r\n"), (INCR, ":2\r\n"))
}

pub(crate) fn hset(count: usize) -> usize {
    measure(count, (&["hset", KEY, "f", VALUE, "g", "1"], ":2\r\n"), (&["hset", KEY, "f", VALUE, "g", "2"], ":0\r\n"))
}

pub(crate) fn eval(count: usize) -> usize {
    measure(count, (INCR, ":1\r\n"), (&["eval", LIMITER, "1", KEY, "60000"], ":2\r\n"))
}

/// Runs `fill` on all keys, and counts `measured` on some. Each is a command with its reply.
fn measure(count: usize, fill: (&[&str], &str), measured: (&[&str], &str)) -> usize {
    let setup = NodeFixture::standalone(GroupConfig::default());
    let (node, config) = (setup.group.node(), config_for(count));
    let _database = node.open_group("default", config, None).expect("the settings are valid");
    let server = RedisServer::new(node.clone(), RedisConfig::default());
    // A slow edit yields to other tasks, so with a running clock the count would depend on the speed of the machine.
    // While a blocking task runs, tokio does not advance a paused clock.
    let (_keep_paused, ended) = std::sync::mpsc::channel::<()>();
    setup.runtime.spawn_blocking(move || ended.recv());
    let mut client = setup.runtime.block_on(async {
        tokio::time::pause();
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let client = TcpStream::connect(listener.local_addr().expect("an address")).await.expect("the port listens");
        tokio::spawn(async move { server.serve(listener, Default::default(), pending()).await });
        client
    });
    let mut send = |pipelines: &[(String, String)]| {
        setup.runtime.block_on(async {
            for (requests, expected) in pipelines {
                let mut replies = vec![0; expected.len()];
                client.write_all(requests.as_bytes()).await.expect("the server reads");
                client.read_exact(&mut replies).await.expect("the server replies");
                assert_eq!(replies, expected.as_bytes());
            }
        });
    };
    let keys = keys(0, count);
    send(&pipelines(&Vec::from_iter(&keys), fill));
    let requested = sample_evenly(&keys, REQUESTS / PIPELINE_LEN * PIPELINE_LEN);
    let measured = pipelines(&requested, measured);
    count_instructions(&mut || send(&measured));
    requested.len()
}

/// Returns the requests and the replies of each pipeline.
fn pipelines(keys: &[&String], (command, reply): (&[&str], &str)) -> Vec<(String, String)> {
    let request = |key: &&String| {
        let words = command.iter().map(|word| word.replace(VALUE, &value())).map(|word| match word == KEY {
            true => format!("${}\r\n{key}\r\n", key.len()),
            false => format!("${}\r\n{word}\r\n", word.len()),
        });
        format!("*{}\r\n{}", command.len(), String::from_iter(words))
    };
    keys.chunks(PIPELINE_LEN).map(|keys| (keys.iter().map(request).collect(), reply.repeat(keys.len()))).collect()
}

fn value() -> String {
    "v".repeat(100)
}
