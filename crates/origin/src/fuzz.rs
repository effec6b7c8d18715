//! Fuzzes whole responses of the origins' servers, over loopback. Smaller parsers have their targets beside them.

#![expect(clippy::unwrap_used, clippy::expect_used, reason = "test helpers fail by panicking")]

use std::{net::SocketAddr, sync::Arc};

use larder_core::{
    Found, Key, LoadRequest, Loader, Value,
    testing::{
        fuzz::{assert_printable, cases},
        loader::request,
    },
};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy, sink},
    net::TcpListener,
    task::JoinSet,
    time::timeout_at,
};

const VALUE_LEN_MAX: usize = 100;

/// Sends the same bytes on every connection, after the client's first byte, and then closes its side.
struct CannedServer {
    address: SocketAddr,
    response: Arc<Mutex<Vec<u8>>>,
    _task: JoinSet<()>,
}

impl CannedServer {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, response) = (listener.local_addr().unwrap(), Arc::new(Mutex::new(Vec::new())));
        let (current, mut task) = (response.clone(), JoinSet::new());
        task.spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let response = current.lock().clone();
                tokio::spawn(async move {
                    stream.read_u8().await?;
                    stream.write_all(&response).await?;
                    stream.shutdown().await?;
                    // Closing with unread bytes would reset the connection.
                    copy(&mut stream, &mut sink()).await
                });
            }
        });
        Self { address, response, _task: task }
    }

    /// Loads a key with each case as the response. `expected` has a part of the value or error for each corpus entry.
    async fn fuzz(&self, origin: &impl Loader, corpus: &[(Vec<u8>, &str)], count: u64) {
        let responses: Vec<_> = corpus.iter().map(|(response, _)| response).collect();
        for case in cases(&responses, count) {
            self.response.lock().clone_from(&case.bytes);
            let previous = Some(Value::new("old").with_validator("\"1\""));
            let request = LoadRequest { previous, value_len_max: VALUE_LEN_MAX, ..request(&Key::new("k").unwrap()) };
            let loaded = timeout_at(request.deadline, origin.load(request)).await.expect("the load ends");
            let outcome = match loaded.map(|loaded| loaded.found) {
                Ok(Found::Value(value)) => {
                    assert!(value.len() <= VALUE_LEN_MAX);
                    value.escape_ascii().to_string()
                }
                Ok(found) => format!("{found:?}"),
                Err(error) => error.to_string(),
            };
            assert_printable(&outcome);
            assert!(!outcome.contains("hunter2"), "{outcome}");
            assert!(outcome.contains(corpus[case.entry].1) || !case.is_intact, "{outcome}");
        }
    }
}

#[cfg(feature = "http")]
fn http_response(head: &str, body: impl AsRef<[u8]>) -> Vec<u8> {
    let body = body.as_ref();
    let head = format!("HTTP/1.1 {head}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
    [head.as_bytes(), body].concat()
}

#[cfg(feature = "http")]
#[tokio::test]
async fn fuzz_http_responses() {
    use crate::{HttpConfig, HttpOrigin};

    let server = CannedServer::start().await;
    let config = HttpConfig::new(format!("http://me:hunter2@{}/{{key}}?token=hunter2", server.address));
    let origin = HttpOrigin::new(config.respect_cache_control(true)).unwrap();
    let date = "Thu, 01 Jan 2026 00:00:00 GMT";
    let control = r#"max-age=60, s-maxage="30", x="a,\"b", stale-while-revalidate=5, stale-if-error=9"#;
    let chunks = "HTTP/1.1 200 OK\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nvalue\r\n0\r\n\r\n";
    let corpus = [
        (http_response(&format!("200 OK\r\nCache-Control: {control}\r\nAge: 3\r\nETag: \"2\""), "value"), "value"),
        (http_response(&format!("200 OK\r\nDate: {date}\r\nExpires: {date}\r\nLast-Modified: {date}"), "v"), "v"),
        (chunks.into(), "value"),
        (chunks.replace("5\r\nvalue", &format!("ff\r\n{:255}", "")).into(), "more than 100 bytes"),
        (http_response("200 OK", [0; VALUE_LEN_MAX + 1]), "more than 100 bytes"),
        (http_response("200 OK\r\nContent-Encoding: gzip", "value"), "encoding"),
        (http_response("304 Not Modified\r\nCache-Control: no-cache", ""), "old"),
        (http_response("503 Busy\r\nRetry-After: 120", "busy"), "503"),
        (http_response(&format!("429 Busy\r\nDate: {date}\r\nRetry-After: {date}"), ""), "429"),
    ];
    server.fuzz(&origin, &corpus, 500).await;
}

#[cfg(feature = "object")]
#[tokio::test]
async fn fuzz_object_store_responses() {
    use std::io::Write;

    use crate::{ObjectConfig, ObjectOrigin};

    let server = CannedServer::start().await;
    // With an endpoint and credentials, the store contacts no other host.
    let config = ObjectConfig::new("s3://bucket/base")
        .option("aws_endpoint", format!("http://{}", server.address))
        .option("aws_access_key_id", "me")
        .option("aws_secret_access_key", "hunter2");
    let origin = ObjectOrigin::open(config).unwrap();
    let zipped = |value: &[u8]| {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
        encoder.write_all(value).unwrap();
        encoder.finish().unwrap()
    };
    let found = "200 OK\r\nETag: \"2\"\r\nLast-Modified: Thu, 01 Jan 2026 00:00:00 GMT";
    let gzip = format!("{found}\r\nContent-Encoding: gzip");
    let wrong_region = "<Error><Code>AuthorizationHeaderMalformed</Code><Region>eu-north-1</Region></Error>";
    let corpus = [
        (http_response(found, "value"), "value"),
        (http_response(&gzip, zipped(b"value")), "value"),
        (http_response(&gzip, zipped(&[0; 20_000])), "more than 100 bytes"),
        (http_response("400 Bad Request", wrong_region), "eu-north-1"),
        (http_response("301 Moved\r\nx-amz-bucket-region: eu-north-1", ""), "eu-north-1"),
        (http_response("404 Not Found", "<Error><Code>NoSuchKey</Code></Error>"), "Nothing"),
    ];
    server.fuzz(&origin, &corpus, 300).await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn fuzz_postgres_errors() {
    use crate::{PostgresConfig, PostgresOrigin};

    let server = CannedServer::start().await;
    let url = format!("postgres://me:hunter2@{}/db", server.address);
    let origin = PostgresOrigin::new(PostgresConfig::new(url, "SELECT $1")).unwrap();
    let error = |code: &str| {
        let fields = format!("SFATAL\0VFATAL\0C{code}\0Mlogin refused\0\0");
        [b"E", &u32::try_from(fields.len() + 4).unwrap().to_be_bytes()[..], fields.as_bytes()].concat()
    };
    let corpus = [
        (error("28P01"), "rejected the login"),
        (error("53300"), "53300"),
        (error(""), "SQLSTATE"),
        (error("5é\n"), "SQLSTATE"),
    ];
    server.fuzz(&origin, &corpus, 300).await;
}
