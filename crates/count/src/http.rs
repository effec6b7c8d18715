//! Measures cache hits over HTTP, from parsing the request to writing the response.

use std::{
    collections::VecDeque,
    future::pending,
    io,
    pin::Pin,
    task::{Context, Poll, Waker},
};

use larder_core::{Locks, lock::ClusterLocks};
use larder_server::http::{Accept, Api, ApiConfig, HttpLimits, serve};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::{oneshot, watch},
};

use crate::{
    REQUESTS, count_instructions,
    node::{GROUP, NodeFixture, config_for, keys, sample_evenly},
};

pub(crate) fn hit(count: usize) -> usize {
    let setup = NodeFixture::standalone(config_for(count));
    let keys = keys(0, count);
    setup.fill(&keys);
    let requested = sample_evenly(&keys, REQUESTS);
    let head = |key: &&String| {
        format!(
            "GET /v1/groups/{GROUP}/keys/{key} HTTP/1.1\r\nHost: 127.0.0.1:5273\r\nUser-Agent: larder-count\r\nAccept: */*\r\n\r\n"
        )
    };
    let (done, done_rx) = oneshot::channel();
    let client = ScriptedConnection {
        requests: requested.iter().map(head).collect(),
        is_awaiting_response: false,
        reader: None,
        responses: 0,
        done: Some(done),
    };
    let node = setup.group.node().clone();
    let locks = ClusterLocks::new(node.clone(), || Ok(1));
    let locks = Locks::at(node.name().clone(), std::sync::Arc::new(locks), std::sync::Arc::new(setup.clock.clone()));
    let (_draining, watched) = watch::channel(false);
    let api = Api::new(ApiConfig { node, locks, max_ages: Default::default(), draining: watched });
    let mut done_rx = Some(done_rx);
    let mut client = Some(client);
    let missed = setup.group.stats().misses.sum();
    count_instructions(&mut || {
        setup.runtime.block_on(async {
            let served = serve(SingleClientListener(client.take()), api.clients(), HttpLimits::default(), pending());
            tokio::select! {
                _ = served => {}
                responses = async { done_rx.take().expect("once").await } => assert_eq!(responses, Ok(requested.len())),
            }
        });
    });
    assert_eq!(setup.group.stats().misses.sum(), missed);
    requested.len()
}

/// A listener that accepts exactly one connection.
struct SingleClientListener(Option<ScriptedConnection>);

impl Accept for SingleClientListener {
    type Io = ScriptedConnection;

    async fn accept(&mut self) -> io::Result<ScriptedConnection> {
        match self.0.take() {
            Some(client) => Ok(client),
            None => pending().await,
        }
    }
}

/// An in-memory connection that sends each request after receiving the previous response.
struct ScriptedConnection {
    requests: VecDeque<String>,
    is_awaiting_response: bool,
    reader: Option<Waker>,
    responses: usize,
    /// Reports the number of successful responses at the end.
    done: Option<oneshot::Sender<usize>>,
}

impl AsyncRead for ScriptedConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, read: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.is_awaiting_response {
            self.reader = Some(cx.waker().clone());
            return Poll::Pending;
        }
        match self.requests.pop_front() {
            Some(request) => {
                self.is_awaiting_response = true;
                read.put_slice(request.as_bytes());
            }
            None => {
                let responses = self.responses;
                self.done.take().into_iter().for_each(|done| done.send(responses).expect("it is waited for"));
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ScriptedConnection {
    fn poll_write(mut self: Pin<&mut Self>, _cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.is_awaiting_response = false;
        self.responses += usize::from(bytes.starts_with(b"HTTP/1.1 200"));
        self.reader.take().into_iter().for_each(Waker::wake);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let len = slices.iter().map(|slice| slice.len()).sum();
        self.poll_write(cx, slices.first().map_or(&[], |first| first)).map_ok(|_| len)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
