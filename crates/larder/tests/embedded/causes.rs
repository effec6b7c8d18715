//! Tests the source chain of a loader's or writer's error, at the key's owner and across gRPC.

use std::{error::Error as StdError, fmt, io, iter};

use larder::{Error, UpdateError};
use larder_testkit::log::LogCapture;

use super::*;
use crate::web::server::Server;

const CHAIN: &str = "using the table: no such column";

#[derive(Debug)]
struct TableError(io::Error);

impl fmt::Display for TableError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("using the table")
    }
}

impl StdError for TableError {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(&self.0)
    }
}

async fn fail<T>() -> Result<T, TableError> {
    Err(TableError(io::Error::other("no such column")))
}

/// Checks that `error` names each cause once, and returns whether its source is the function's own error.
fn check_chain(error: &Error) -> bool {
    let is_own = error.source().unwrap().is::<TableError>();
    // The message quotes the function's own error.
    let chain = iter::successors(Some(error as &dyn StdError), |&error| error.source()).skip(is_own.into());
    let chain = chain.map(ToString::to_string).collect::<Vec<_>>().join(": ");
    for text in [chain, format!("{error:#}"), format!("{error:?}")] {
        let counts = CHAIN.split(": ").map(|cause| text.matches(cause).count());
        assert!(text.contains(CHAIN) && counts.eq([1, 1]), "{text}");
    }
    assert!(error.to_string().ends_with("using the table"), "{error}");
    is_own
}

#[tokio::test]
async fn each_cause_appears_once_on_every_node_and_in_the_owners_log_but_not_for_http_clients() {
    let (nodes, log) = (listed_pair().await, LogCapture::start());
    let open = |node: &Node| {
        let loaded = node.typed_group::<u32, u32>("loaded").load(|_| fail()).write_through(|_, _| fail());
        (loaded.open().unwrap(), node.typed_group::<u32, u32>("filled").open().unwrap())
    };
    let groups = nodes.each_ref().map(open);
    wait_until_formed(&nodes.each_ref()).await;
    for (node, (loaded, filled)) in nodes.iter().zip(&groups) {
        let is_owner = node.core().place("loaded", b"1").owner.as_ref() == Some(node.core().name());
        // The later gets are rejected during the key's backoff, with the same causes.
        for _ in 0..3 {
            let error = loaded.get(1).await.unwrap_err();
            assert_eq!(check_chain(&error), is_owner);
        }
        let body = Server::start(node.insecure_router()).await.send("GET /v1/groups/loaded/keys/1").await.body;
        assert!(body.contains("using the table") && !body.contains("column"), "{body}");
        assert!(check_chain(&filled.get_with(1, fail).await.unwrap_err()));
    }
    for (node, (loaded, _)) in nodes.iter().zip(&groups) {
        let is_owner = node.core().place("loaded", b"2").owner.as_ref() == Some(node.core().name());
        assert_eq!(check_chain(&loaded.put(2, &2).await.unwrap_err()), is_owner);
    }
    assert!(log.count("a load failed") > 0 && log.count("a write failed") > 0);
    assert_eq!(log.count("using the table"), log.count(CHAIN));
    assert!(log.count(CHAIN) >= log.count("a load failed") + log.count("a write failed"));
}

#[tokio::test]
async fn every_node_tells_a_refusal_from_an_unreachable_origin() {
    let nodes = listed_pair().await;
    let save = async |key, _| {
        let convert = if key == 1 { UpdateError::refused_by } else { UpdateError::unreached_by };
        fail().await.map_err(convert)
    };
    let open = |node: &Node| node.typed_group::<u32, u32>("rows").load(|_| fail()).write_through(save).open().unwrap();
    let groups = nodes.each_ref().map(open);
    wait_until_formed(&nodes.each_ref()).await;
    for rows in &groups {
        for key in [1, 2] {
            let error = rows.put(key, &0).await.unwrap_err();
            assert_eq!((format!("{error:#}"), error.is_refused()), (CHAIN.into(), key == 1));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn warning_of_an_outage_names_the_causes() {
    let (node, log) = (Node::builder().start().await.unwrap(), LogCapture::start());
    let rows = node.typed_group::<u32, u32>("rows").load(|_| fail()).open().unwrap();
    for key in 0..100 {
        rows.get(key).await.unwrap_err();
        sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(log.count(&format!("Error::for_one_key {CHAIN}")), 1);
}

#[tokio::test(start_paused = true)]
async fn errors_about_single_keys_do_not_crowd_a_failing_origin_out_of_the_log() {
    let (node, log) = (Node::builder().start().await.unwrap(), LogCapture::start());
    let load = async |key| match key {
        0 => Err(Error::origin("connection refused")),
        _ => Err(Error::for_one_key(format!("row {key} is hidden"))),
    };
    let save = async |key, _| Err(UpdateError::refused(format!("row {key} is locked")));
    let rows = node.typed_group::<u32, u32>("rows").load(load).write_through(save).open().unwrap();
    for key in 1..20 {
        rows.get(key).await.unwrap_err();
        rows.put(key, &0).await.unwrap_err();
    }
    rows.get(0).await.unwrap_err();
    assert_eq!(log.count("connection refused"), 1);
}
