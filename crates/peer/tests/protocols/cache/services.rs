//! Tests of reflection, health checks and listener shutdown.

use std::{sync::atomic::Ordering, time::Duration};

use futures_util::{StreamExt, stream};
use larder_testkit::{http::channel::Channel, isolation::passed_in_own_process};
use prost::Message;
use tokio::{net::TcpStream, time::timeout};
use tonic::Code;
use tonic_health::pb::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient};
use tonic_reflection::pb::{v1, v1alpha};

use crate::cache::node::{PLAIN, TestServer, USERS, get, put};

const TEST_TIMEOUT: Duration = Duration::from_secs(10);

const SERVICES: [&str; 4] = ["grpc.health.v1.Health", "larder.peer.v1.Peer", "larder.v1.Cache", "larder.v1.Lock"];

macro_rules! ask_reflection {
    ($served:expr, $version:ident, $question:ident($argument:expr)) => {{
        use $version::{
            ServerReflectionRequest, server_reflection_client::ServerReflectionClient,
            server_reflection_request::MessageRequest,
        };
        let (channel, _) = Channel::connect($served.address).await;
        let uri = format!("http://{}", $served.address).parse().unwrap();
        let message_request = Some(MessageRequest::$question($argument.to_owned()));
        let asked = stream::iter([ServerReflectionRequest { host: String::new(), message_request }]);
        let mut told = ServerReflectionClient::with_origin(channel, uri).server_reflection_info(asked).await.unwrap();
        told.get_mut().message().await.map(|message| message.unwrap().message_response.unwrap())
    }};
}

#[tokio::test]
async fn reflection_lists_the_services_and_describes_them() {
    let server = TestServer::start().await;
    let v1::server_reflection_response::MessageResponse::ListServicesResponse(listed) =
        ask_reflection!(server, v1, ListServices("")).unwrap()
    else {
        panic!("no list")
    };
    let mut names: Vec<String> = listed.service.into_iter().map(|service| service.name).collect();
    names.sort();
    assert_eq!(names, [&["grpc.health.v1.Health", "grpc.reflection.v1.ServerReflection"], &SERVICES[1..]].concat());

    let v1alpha::server_reflection_response::MessageResponse::FileDescriptorResponse(described) =
        ask_reflection!(server, v1alpha, FileContainingSymbol("larder.v1.Cache")).unwrap()
    else {
        panic!("no file")
    };
    let file = prost_types::FileDescriptorProto::decode(&described.file_descriptor_proto[0][..]).unwrap();
    assert_eq!(file.name(), "larder/v1/cache.proto");
    let methods: Vec<&str> = file.service[0].method.iter().map(|method| method.name()).collect();
    assert_eq!(methods, ["Get", "GetMany", "Put", "Delete", "Invalidate", "Sync"]);
    let comments = file.source_code_info.unwrap().location;
    assert!(comments.iter().any(|location| location.leading_comments().contains("Returns the value of a key")));
    assert!(ask_reflection!(server, v1, FileContainingSymbol("nothing")).is_err());
}

/// grpcurl prints the details of an error only if it can look up their types and every file that those import.
#[tokio::test]
async fn reflection_describes_the_error_details_and_their_imports() {
    let server = TestServer::start().await;
    let decode = |response| match response {
        v1::server_reflection_response::MessageResponse::FileDescriptorResponse(found) => {
            prost_types::FileDescriptorProto::decode(&found.file_descriptor_proto[0][..]).unwrap()
        }
        other => panic!("{other:?}"),
    };
    for symbol in ["google.rpc.ErrorInfo", "google.rpc.RetryInfo", "google.rpc.Status"] {
        let file = decode(ask_reflection!(server, v1, FileContainingSymbol(symbol)).unwrap());
        assert!(file.message_type.iter().any(|message| format!("{}.{}", file.package(), message.name()) == symbol));
        for import in &file.dependency {
            assert_eq!(decode(ask_reflection!(server, v1, FileByFilename(import)).unwrap()).name(), import);
        }
    }
}

fn health_client(server: &TestServer, channel: Channel) -> HealthClient<Channel> {
    HealthClient::with_origin(channel, format!("http://{}", server.address).parse().unwrap())
}

fn health_request(service: &str) -> HealthCheckRequest {
    HealthCheckRequest { service: service.into() }
}

#[tokio::test]
async fn health_check_reports_readiness() {
    let server = TestServer::start().await;
    let mut client = health_client(&server, Channel::connect(server.address).await.0);
    for (is_ready, expected) in [(true, ServingStatus::Serving), (false, ServingStatus::NotServing)] {
        server.ready.store(is_ready, Ordering::Relaxed);
        for service in ["", "larder.v1.Cache", "larder.peer.v1.Peer"] {
            assert_eq!(
                client.check(health_request(service)).await.unwrap().into_inner().status(),
                expected,
                "{service}"
            );
        }
        assert_eq!(client.check(health_request("larder.v1.Other")).await.unwrap_err().code(), Code::NotFound);
    }
}

#[tokio::test]
async fn health_watch_reports_changes_and_shutdown() {
    let mut server = TestServer::start().await;
    let mut client = health_client(&server, Channel::connect(server.address).await.0);
    let mut updates = client.watch(health_request("larder.v1.Cache")).await.unwrap().into_inner();
    let mut unknown = client.watch(health_request("other")).await.unwrap().into_inner();
    assert_eq!(unknown.message().await.unwrap().unwrap().status(), ServingStatus::ServiceUnknown);
    for is_ready in [true, false, true] {
        server.ready.store(is_ready, Ordering::Relaxed);
        let response = timeout(TEST_TIMEOUT, updates.message()).await.unwrap().unwrap().unwrap();
        assert_eq!(response.status() == ServingStatus::Serving, is_ready);
    }
    drop(server.stop.take());
    let response = timeout(TEST_TIMEOUT, updates.message()).await.unwrap().unwrap().unwrap();
    assert_eq!(response.status(), ServingStatus::NotServing);
    assert!(timeout(TEST_TIMEOUT, updates.next()).await.unwrap().is_none());
    timeout(TEST_TIMEOUT, &mut server.listener).await.expect("nothing is under way any more").unwrap();
}

#[tokio::test]
async fn shutdown_finishes_running_calls_and_rejects_new_ones() {
    if passed_in_own_process() {
        return;
    }
    let mut server = TestServer::start().await;
    let (channel, closed) = Channel::connect(server.address).await;
    let mut client = server.client_on(channel);
    let (_idle, idle_closed) = Channel::connect(server.address).await;
    client.put(put("k", "v")).await.unwrap();
    server.origin.close_gate();
    let mut running = client.clone();
    let running = tokio::spawn(async move { running.get(get(USERS, "k")).await });
    timeout(TEST_TIMEOUT, server.origin.wait_for_requests(1)).await.unwrap();
    drop(server.stop.take());
    // The server sends GOAWAY even while calls are in progress.
    timeout(TEST_TIMEOUT, idle_closed).await.unwrap().unwrap();
    timeout(TEST_TIMEOUT, async { while client.get(get(PLAIN, "k")).await.is_ok() {} })
        .await
        .expect("calls are refused");
    assert!(TcpStream::connect(server.address).await.is_err(), "and so are connections");
    server.origin.let_through(1);
    let value = running.await.unwrap().unwrap().into_inner().value.unwrap();
    assert_eq!(value.data, "k=0");
    timeout(TEST_TIMEOUT, &mut server.listener).await.unwrap().unwrap();
    timeout(TEST_TIMEOUT, closed).await.unwrap().unwrap();
}
