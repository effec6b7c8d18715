//! Measures gRPC gets of keys that another node owns.
//!
//! Each of the two nodes has its own thread and runtime. A run counts either the requester or the owner.

use std::{
    hint::black_box,
    io::{Read, Write},
    net::TcpListener,
    os::unix::net::UnixStream,
    pin::pin,
    sync::{
        Arc,
        mpsc::{Sender, channel},
    },
    thread,
};

use futures_util::future::{join_all, pending, select};
use larder_core::{Member, stats::Protocol};
use larder_peer::grpc::{GrpcTransport, serve};
use tokio::{
    runtime::{Builder, Runtime},
    sync::oneshot,
};

use crate::{
    REQUESTS, count_instructions,
    node::{NodeFixture, TIMEOUT, config_for, keys, sample_evenly},
};

/// The number of concurrent gets, which are sent in one frame.
const BATCH_LEN: usize = 64;

#[derive(Clone, Copy, PartialEq)]
enum MeasuredSide {
    Requester,
    /// The requester, with one `get_many` for each batch.
    BatchRequester,
    Owner,
}

pub(crate) fn request_one(keys: usize) -> usize {
    measure_remote_gets(keys, 1, MeasuredSide::Requester)
}

pub(crate) fn request_batch(keys: usize) -> usize {
    measure_remote_gets(keys, BATCH_LEN, MeasuredSide::Requester)
}

pub(crate) fn request_many(keys: usize) -> usize {
    measure_remote_gets(keys, BATCH_LEN, MeasuredSide::BatchRequester)
}

pub(crate) fn serve_one(keys: usize) -> usize {
    measure_remote_gets(keys, 1, MeasuredSide::Owner)
}

pub(crate) fn serve_batch(keys: usize) -> usize {
    measure_remote_gets(keys, BATCH_LEN, MeasuredSide::Owner)
}

fn measure_remote_gets(count: usize, batch_len: usize, side: MeasuredSide) -> usize {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port on loopback");
    let address = listener.local_addr().expect("a port on loopback").to_string();
    let members = [Member { weight: 0, ..Member::new("asker", "127.0.0.1:1") }, Member::new("owner", address)];
    let lockstep = Lockstep::new();
    let node = |name| {
        NodeFixture::with_runtime(lockstep.runtime(), name, config_for(count), members.clone(), GrpcTransport::new())
    };
    let (requester, owner) = (node("asker"), node("owner"));
    let keys = keys(0, count + 1);
    lockstep.run(|| owner.fill(&keys));
    let (first, keys) = keys.split_last().expect("one more than were wanted");
    let requested = sample_evenly(keys, REQUESTS / batch_len * batch_len);
    let send_gets = || {
        requester.runtime.block_on(async {
            for keys in requested.chunks(batch_len) {
                let answers = if side == MeasuredSide::BatchRequester {
                    requester.group.get_many(keys, TIMEOUT).await.expect("few keys")
                } else {
                    join_all(keys.iter().map(|key| requester.group.get(key, TIMEOUT))).await
                };
                answers.into_iter().for_each(|answer| drop(black_box(answer.expect("the owner has it"))));
            }
        });
    };
    let (ready, is_ready) = channel();
    let (begin, begun) = oneshot::channel();
    let (end, ended) = oneshot::channel();
    thread::scope(|scope| {
        scope.spawn(|| run_owner(owner, &lockstep, listener, begun, &ready, ended, side));
        // The first get opens the connection.
        lockstep.run(|| requester.runtime.block_on(requester.group.get(first, TIMEOUT))).expect("the owner has it");
        begin.send(()).expect("the owner is there");
        is_ready.recv().expect("the owner is there");
        if side == MeasuredSide::Owner {
            lockstep.run(send_gets);
        } else {
            lockstep.run(|| count_instructions(&mut || send_gets()));
        }
        end.send(()).expect("the owner is there");
    });
    requested.len()
}

/// Runs the owner. If it is the measured side, counts the requests between `begun` and `ended`.
fn run_owner(
    owner: NodeFixture,
    lockstep: &Lockstep,
    listener: TcpListener,
    begun: oneshot::Receiver<()>,
    ready: &Sender<()>,
    ended: oneshot::Receiver<()>,
    side: MeasuredSide,
) {
    let NodeFixture { runtime, group, .. } = owner;
    listener.set_nonblocking(true).expect("a non-blocking listener");
    let listener = {
        let _entered = runtime.enter();
        tokio::net::TcpListener::from_std(listener).expect("a listener")
    };
    let node = group.node();
    let mut served = pin!(serve(listener, node.service(Protocol::Grpc), node.identity().clone(), pending()));
    lockstep.run(|| drop(runtime.block_on(select(&mut served, begun))));
    let mut answer = Some(|| lockstep.run(|| drop(runtime.block_on(select(&mut served, ended)))));
    ready.send(()).expect("the requester is waiting");
    let mut answer = || answer.take().into_iter().for_each(|answer| answer());
    if side == MeasuredSide::Owner { count_instructions(&mut answer) } else { answer() }
}

/// Runs two threads in lockstep: one runs only when the other is idle. That makes the read sizes and wakeups the same
/// in every run.
///
/// The right to run is a byte passed through a socket. A mutex would execute extra instructions when contended.
#[derive(Clone)]
struct Lockstep(Arc<(UnixStream, UnixStream)>);

/// Lets the other thread run when dropped, so that a panic doesn't block it forever.
struct LockstepGuard<'a>(&'a Lockstep);

impl Drop for LockstepGuard<'_> {
    fn drop(&mut self) {
        self.0.release();
    }
}

impl Lockstep {
    fn new() -> Self {
        let lockstep = Self(Arc::new(UnixStream::pair().expect("a pair of sockets")));
        lockstep.release();
        lockstep
    }

    fn acquire(&self) {
        (&self.0.1).read_exact(&mut [0]).expect("both ends are here");
    }

    fn release(&self) {
        (&self.0.0).write_all(&[0]).expect("both ends are here");
    }

    fn run<R>(&self, work: impl FnOnce() -> R) -> R {
        self.acquire();
        let _turn = LockstepGuard(self);
        work()
    }

    /// Builds a runtime that lets the other thread run whenever it parks.
    fn runtime(&self) -> Runtime {
        let (ending, beginning) = (self.clone(), self.clone());
        let mut builder = Builder::new_current_thread();
        builder.enable_all().on_thread_park(move || ending.release()).on_thread_unpark(move || beginning.acquire());
        builder.build().expect("a runtime")
    }
}
