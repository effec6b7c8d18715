//! Fuzzes the responses of a Consul agent to membership and locks.

use http::Version;
use larder_core::{
    LockService,
    lock::{Acquired, FENCE_MAX, LockName, LockRequest},
    testing::{
        clock::TokioClock,
        fuzz::{assert_printable, cases},
    },
};
use larder_testkit::http::scripted::ScriptedServer;
use parking_lot::Mutex;

use super::*;
use crate::locks::ConsulLocks;

const SESSION: &str = "0a1b2c3d-0000-4000-8000-00000000002a";

#[test]
fn fuzz_health_lists() {
    let entry = |id: &str, name: &str| {
        let meta = r#""incarnation":"7","address":"a:1","http":"","weight":"1","zone":"z","state":"serving""#;
        let service = format!(r#"{{"ID":"{id}","CreateIndex":4,"Meta":{{"name":"{name}",{meta}}}}}"#);
        format!(r#"{{"Service":{service},"Checks":[{{"CheckID":"serfHealth","Status":"passing","ModifyIndex":5}}]}}"#)
    };
    let corpus = [
        format!("[{},{}]", entry("1", "a"), entry("2", "a")),
        // Instance IDs are unique only within one agent.
        format!("[{},{}]", entry("1", "a"), entry("1", "a")),
        // An instance of another program must not hide the members.
        format!(r#"[{},{{"Service":{{"ID":"web","Meta":null}},"Checks":null}}]"#, entry("1", "a")),
    ];
    for case in cases(&corpus, 2_000) {
        let members =
            instances::parse(&case.bytes, "").map(|listed| Members::new(instances::members(&listed)).unwrap());
        assert!(members.is_ok_and(|members| members.len() == 1) || !case.is_intact);
    }
}

#[tokio::test]
async fn fuzz_lock_responses() {
    let script = [
        ("/v1/session/create", StatusCode::OK, format!(r#"{{"ID":"{SESSION}"}}"#)),
        ("/v1/session/renew/", StatusCode::OK, format!(r#"[{{"ID":"{SESSION}","TTL":"10000ms"}}]"#)),
        ("/v1/session/destroy/", StatusCode::OK, "true".to_owned()),
        ("/v1/kv/", StatusCode::OK, r#"[{"Session":null}]"#.to_owned()),
        ("/v1/txn", StatusCode::OK, r#"{"Results":[{"KV":{"ModifyIndex":42,"Value":"bm90ZQ=="}}]}"#.to_owned()),
        ("/v1/txn", StatusCode::CONFLICT, r#"{"Errors":[{"OpIndex":0,"What":"lock is already held"}]}"#.to_owned()),
        ("/v1/txn", StatusCode::FORBIDDEN, "Permission denied".to_owned()),
    ];
    let corpus = script.clone().map(|(.., body)| body);
    let mutated = Arc::new(Mutex::new((0, Vec::new())));
    let current = mutated.clone();
    let server = ScriptedServer::start(Version::HTTP_11, move |path, _| {
        if let Some(id) = ["/v1/session/renew/", "/v1/session/destroy/"].iter().find_map(|at| path.strip_prefix(at)) {
            assert!(id.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-'), "{path}");
        }
        if path.contains("fence-offset") {
            return (StatusCode::NOT_FOUND, Vec::new());
        }
        let (entry, bytes) = current.lock().clone();
        if path.starts_with(script[entry].0) {
            return (script[entry].1, bytes);
        }
        let (_, status, body) = script.iter().find(|(prefix, ..)| path.starts_with(prefix)).unwrap();
        (*status, body.clone().into())
    })
    .await;
    let (ttl, name) = (Duration::from_secs(10), LockName::new("job").unwrap());
    let locks = ConsulLocks::new(ConsulConfig::new(&server.url), ttl, TokioClock::new(), 1).unwrap();
    for case in cases(&corpus, 150) {
        *mutated.lock() = (case.entry, case.bytes.clone());
        let request = LockRequest::new(name.clone(), ttl, Duration::ZERO).unwrap().with_note("note".into());
        match locks.acquire(request).await {
            Ok(Acquired::Granted(grant)) => {
                assert!((1..=FENCE_MAX).contains(&grant.fence));
                locks.renew(&name, &grant.token).await.err().into_iter().for_each(assert_printable);
            }
            outcome => {
                assert!(!case.is_intact || case.entry >= 5, "{outcome:?}");
                outcome.err().into_iter().for_each(assert_printable);
            }
        }
    }
}
