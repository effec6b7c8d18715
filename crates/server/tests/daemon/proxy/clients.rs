//! Clients that are slow, cancel their requests, ask only for ranges or don't encode their URLs.

use super::*;

/// Returns bytes in which no two blocks of a buffer are alike.
fn varied_bytes(len: usize) -> Vec<u8> {
    Vec::from_iter(0..251).repeat(len / 251)
}

async fn read_bytes(socket: &mut TcpStream, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    within(TIME_MAX, "the body", socket.read_exact(&mut bytes)).await.unwrap();
    bytes
}

#[tokio::test]
async fn application_waits_neither_for_a_slow_upload_nor_for_a_slow_download() {
    let upstream = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let node = start_proxy(upstream.local_addr().unwrap(), "").await;
    // This is more than the sockets' buffers take.
    let body = varied_bytes(40 << 20);
    let head = |first_line| format!("{first_line}\r\nhost: h\r\ncontent-length: {}\r\n\r\n", body.len()).into_bytes();
    let mut slow = TcpStream::connect(node.proxy_address.unwrap()).await.unwrap();
    let upload = [head("PUT /slow HTTP/1.1"), body.clone()].concat();
    let (most, last) = upload.split_at(upload.len() - 1);
    within(TIME_MAX, "the upload", slow.write_all(most)).await.unwrap();
    let (_client, _server, first) = connect_through(&node, &upstream, "GET /other HTTP/1.1").await;
    assert!(first.starts_with("get /other"), "{first}");

    slow.write_all(last).await.unwrap();
    let (mut server, _) = within(TIME_MAX, "the request", upstream.accept()).await.unwrap();
    read_until(&mut server, "\r\n\r\n").await;
    assert!(read_bytes(&mut server, body.len()).await == body);
    let response = [head("HTTP/1.1 200 OK"), body.clone()].concat();
    within(TIME_MAX, "the response", server.write_all(&response)).await.unwrap();
    drop(server);
    read_until(&mut slow, "\r\n\r\n").await;
    assert!(read_bytes(&mut slow, body.len()).await == body);
}

#[tokio::test]
async fn range_of_a_file_that_fits_has_the_whole_file_cached_for_all_nodes() {
    let upstream = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let nodes = start_three_nodes(&table(upstream.local_addr().unwrap(), "")).await;
    let file = varied_bytes(1 << 20);
    let cacheable = "cache-control: max-age=600\r\nconnection: close\r\ncontent-length";
    for (path, len) in [("/film", 1 << 30), ("/clip", file.len())] {
        let request = format!("GET {path} HTTP/1.1\r\nrange: bytes=5-8");
        let (mut client, mut server, head) = connect_through(&nodes[0], &upstream, &request).await;
        assert!(head.contains(path) && head.contains("bytes=5-8"), "{head}");
        let response = format!("HTTP/1.1 206 OK\r\ncontent-range: bytes 5-8/{len}\r\n{cacheable}: 4\r\n\r\npart");
        server.write_all(response.as_bytes()).await.unwrap();
        read_until(&mut client, "\r\npart").await;
    }
    let (mut server, _) = within(TIME_MAX, "the whole file's request", upstream.accept()).await.unwrap();
    let head = read_until(&mut server, "\r\n\r\n").await;
    assert!(head.starts_with("get /clip") && !head.contains("range"), "{head}");
    server.write_all(format!("HTTP/1.1 200 OK\r\n{cacheable}: {}\r\n\r\n", file.len()).as_bytes()).await.unwrap();
    server.write_all(&file).await.unwrap();
    drop(upstream);
    for node in &nodes {
        poll_until(TIME_MAX, "a hit", async || {
            let response = get(node, "http://h/clip", &[("range", "bytes=1000-200999")]).await;
            assert!(!is_hit(&response) || response.body == file[1_000..201_000]);
            is_hit(&response)
        })
        .await;
    }
}

#[tokio::test]
async fn characters_that_a_url_may_not_have_reach_the_application_encoded() {
    let site = Site::start().await;
    let node = start_proxy(site.address, "").await;
    let mut client = TcpStream::connect(node.proxy_address.unwrap()).await.unwrap();
    let rest = b" HTTP/1.1\r\nhost: h\r\ncontent-length: 3\r\n\r\n<\">";
    client.write_all(&[&br#"PUT /?filter={"a":1}"#[..], rest, b"PUT /caf\xe9?price<10", rest].concat()).await.unwrap();
    for expected in ["PUT /?filter={%22a%22:1}\n", "<\">", "PUT /caf%E9?price%3C10\n", "<\">"] {
        read_until(&mut client, expected).await;
    }
}

#[tokio::test]
async fn http_2_connection_outlasts_the_cancellation_of_a_gallery() {
    let site = Site::start().await;
    let node = start_proxy(site.address, "").await;
    let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags], &stream.to_be_bytes()[..], payload].concat()
    };
    // HEADERS with `GET http://h/`, and RST_STREAM with CANCEL.
    let get = |stream| frame(1, 5, stream, b"\x82\x86\x84\x01\x01h");
    let cancel = |stream| frame(3, 0, stream, &8_u32.to_be_bytes());
    let mut sent = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(4, 0, 0, b"")].concat();
    sent.extend((1..400).step_by(2).flat_map(|stream| [get(stream), cancel(stream)].concat()));
    sent.extend(get(401));
    let mut client = TcpStream::connect(node.proxy_address.unwrap()).await.unwrap();
    client.write_all(&sent).await.unwrap();
    read_until(&mut client, "GET /\n").await;
}

#[tokio::test]
async fn text_that_is_resumed_by_its_date_starts_over_because_it_may_have_been_compressed() {
    const DATE: &str = "Sun, 09 Sep 2001 01:46:40 GMT";
    let site = Site::start().await;
    let node = start_proxy(site.address, "").await;
    let padding = "text ".repeat(500);
    for (media_type, is_resumed) in [("text/csv", false), ("image/png", true)] {
        let path = format!("/{media_type}");
        let file = [FRESH, ("reply-content-type", media_type), ("reply-last-modified", DATE), ("padding", &padding)];
        let range = [("range", "bytes=9-"), ("if-range", DATE)];
        get(&node, &path, &file).await;
        poll_until(TIME_MAX, "a hit", async || is_hit(&get(&node, &path, &file).await)).await;
        assert_eq!(get(&node, &path, &range).await.status, if is_resumed { 206 } else { 200 });

        let uncached = [&range[..], &file[1..], &[("reply-content-range", "bytes 9-4999/5000")]].concat();
        assert_eq!(get(&node, "/evicted", &uncached).await.text().contains("bytes=9-"), is_resumed);
    }
}

#[tokio::test]
async fn directory_that_takes_no_temporary_file_is_a_problem_before_any_client_needs_it() {
    let site = Site::start().await;
    let config = format!("{FREE_PORTS}{}", table(site.address, ""));
    let node = Daemon::start_with_env(&config, &[("TMPDIR", "/dev/null/buffers")]).await;
    assert_says(&named(&node, "buffer_files").await, "detail", "/dev/null/buffers");
}
