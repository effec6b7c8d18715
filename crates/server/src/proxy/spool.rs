//! [`Spool`] holds the part of a body that its receiver has not taken yet, so that a slow client does not occupy one of
//! the application's workers. It keeps about one block in memory, and the rest in a temporary file.

use std::{
    collections::VecDeque,
    fs::File,
    io,
    os::unix::fs::FileExt,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, SizeHint};
use larder::internal::BufferSpace;
use tokio::{
    sync::mpsc,
    task::spawn_blocking,
    time::{Instant, sleep_until, timeout},
};

use super::{
    bodies::{BoxedError, ProxyBody, boxed, empty},
    buffers::BodyBuffers,
};

pub(super) const BLOCK_LEN: usize = 64 << 10;

/// How long a receiver that has kept up so far may take for a piece. A fast one then never needs the file.
const FAST_RECEIVER_WAIT: Duration = Duration::from_millis(2);

/// What a body yields. `None` is its end.
type BodyEvent = Option<Result<Frame<Bytes>, BoxedError>>;

/// A queue of bytes. The file has the older ones.
pub(super) struct Spool {
    buffers: Arc<BodyBuffers>,
    /// It has no name, so it disappears with the spool or the process.
    file: Option<Arc<File>>,
    file_space: BufferSpace,
    /// The offsets of the file's unread blocks, in order.
    blocks: VecDeque<usize>,
    /// The offsets of the others. They are reused, so the sender of a longer body than fits is slowed down evenly,
    /// instead of being stopped until it times out.
    free_blocks: Vec<usize>,
    has_write_failed: bool,
    newest: BytesMut,
}

impl Spool {
    pub(super) fn new(buffers: &Arc<BodyBuffers>) -> Self {
        Self {
            buffers: buffers.clone(),
            file: None,
            file_space: buffers.file_space(),
            blocks: VecDeque::new(),
            free_blocks: Vec::new(),
            has_write_failed: false,
            newest: BytesMut::new(),
        }
    }

    pub(super) fn has_room(&self) -> bool {
        self.newest.len() < BLOCK_LEN
    }

    pub(super) async fn push(&mut self, data: &[u8]) {
        self.newest.extend_from_slice(data);
        self.write_blocks().await;
    }

    /// Returns a body with the spool's bytes and then those of `source`, which is read as fast as there is room. If the
    /// receiver takes nothing for `stall_max`, the body fails and lets go of everything.
    pub(super) fn relay(self, source: ProxyBody, stall_max: Duration) -> ProxyBody {
        if source.is_end_stream() && self.blocks.is_empty() {
            return ProxyBody::Left(self.newest.freeze().into());
        }
        let len_left = source.size_hint().exact().map(|len| len.saturating_add(self.len() as u64));
        let (sender, events) = mpsc::channel(1);
        tokio::spawn(self.pump(source, sender, stall_max));
        boxed(RelayedBody { events, len_left })
    }

    async fn pump(mut self, mut source: ProxyBody, sender: mpsc::Sender<BodyEvent>, stall_max: Duration) {
        // The end, the trailers or an error. It follows the spool's bytes.
        let mut last_event = None;
        let mut offered_at = Instant::now();
        loop {
            let has_offer = self.len() > 0 || last_event.is_some();
            tokio::select! {
                biased;
                () = sender.closed() => return,
                Ok(permit) = sender.reserve(), if has_offer => {
                    if self.len() == 0 {
                        return permit.send(last_event.flatten());
                    }
                    permit.send(Some(self.pop().await.map(Frame::data).map_err(Into::into)));
                    self.write_blocks().await;
                    offered_at = Instant::now();
                }
                () = sleep_until(offered_at + stall_max), if has_offer => return,
                event = source.frame(), if last_event.is_none() && self.has_room() => {
                    if !has_offer {
                        offered_at = Instant::now();
                    }
                    match event {
                        Some(Ok(frame)) if frame.is_data() => self.pass_on(frame, &sender).await,
                        event => {
                            last_event = Some(event);
                            source = empty();
                        }
                    }
                }
            }
        }
    }

    async fn pass_on(&mut self, frame: Frame<Bytes>, sender: &mpsc::Sender<BodyEvent>) {
        if self.len() == 0
            && let Ok(Ok(permit)) = timeout(FAST_RECEIVER_WAIT, sender.reserve()).await
        {
            permit.send(Some(Ok(frame)));
        } else if let Some(data) = frame.data_ref() {
            self.push(data).await;
        }
    }

    fn len(&self) -> usize {
        self.blocks.len() * BLOCK_LEN + self.newest.len()
    }

    async fn pop(&mut self) -> io::Result<Bytes> {
        let Some((offset, file)) = self.blocks.pop_front().zip(self.file.clone()) else {
            return Ok(self.newest.split().freeze());
        };
        self.free_blocks.push(offset);
        let read = move || {
            let mut block = vec![0; BLOCK_LEN];
            file.read_exact_at(&mut block, offset as u64).map(|()| block.into())
        };
        spawn_blocking(read).await?
    }

    /// Moves whole blocks from memory to the file. Those that find no room stay, and the sender has to wait.
    async fn write_blocks(&mut self) {
        while !self.has_room()
            && !self.has_write_failed
            && let Some(offset) = self.free_blocks.pop().or_else(|| self.new_block())
        {
            if let Err(error) = self.write_block(offset).await {
                self.buffers.report_failure(&error);
                self.has_write_failed = true;
            }
        }
    }

    fn new_block(&mut self) -> Option<usize> {
        let file_len = self.blocks.len() * BLOCK_LEN;
        (file_len < self.buffers.file_len_max() && self.file_space.grow(BLOCK_LEN)).then_some(file_len)
    }

    async fn write_block(&mut self, offset: usize) -> io::Result<()> {
        let file = match &self.file {
            Some(file) => file.clone(),
            None => self.file.insert(Arc::new(spawn_blocking(tempfile::tempfile).await??)).clone(),
        };
        let block = self.newest[..BLOCK_LEN].to_vec();
        spawn_blocking(move || file.write_all_at(&block, offset as u64)).await??;
        self.newest.advance(BLOCK_LEN);
        self.blocks.push_back(offset);
        Ok(())
    }
}

struct RelayedBody {
    events: mpsc::Receiver<BodyEvent>,
    len_left: Option<u64>,
}

impl Body for RelayedBody {
    type Data = Bytes;
    type Error = BoxedError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<BodyEvent> {
        if self.is_end_stream() {
            return Poll::Ready(None);
        }
        let stalled = || Some(Err("the receiver of a body has stopped reading".into()));
        let event = ready!(self.events.poll_recv(cx)).unwrap_or_else(stalled);
        self.len_left = match event.as_ref().map(|frame| frame.as_ref().map(Frame::data_ref)) {
            Some(Ok(Some(data))) => self.len_left.map(|len| len.saturating_sub(data.len() as u64)),
            Some(Err(_)) => self.len_left,
            Some(Ok(None)) | None => Some(0),
        };
        Poll::Ready(event)
    }

    fn is_end_stream(&self) -> bool {
        self.len_left == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        self.len_left.map_or_else(SizeHint::new, SizeHint::with_exact)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use futures_util::stream;
    use http_body_util::StreamBody;
    use tokio::time::sleep;

    use super::*;

    const STALL_MAX: Duration = Duration::from_secs(60);
    const PIECE_LEN: usize = 50_000;

    /// Relays a hundred different pieces and an error. Also returns the count of the pieces that have been read.
    fn relay(buffers: &Arc<BodyBuffers>) -> (ProxyBody, Arc<AtomicUsize>) {
        let read = Arc::new(AtomicUsize::new(0));
        let count = read.clone();
        let piece = move |_| Ok(Frame::data(Bytes::from(vec![count.fetch_add(1, Relaxed) as u8; PIECE_LEN])));
        let source = StreamBody::new(stream::iter((0..100).map(piece).chain([Err(BoxedError::from("broken"))])));
        (Spool::new(buffers).relay(boxed(source), STALL_MAX), read)
    }

    #[tokio::test(start_paused = true)]
    async fn sender_runs_ahead_as_far_as_the_files_allow_and_everything_arrives_in_order() {
        for (files_len_max, lead) in [(0, 1..5), (4 << 20, 20..26), (1 << 30, 100..101)] {
            let (mut body, read) = relay(&Arc::new(BodyBuffers::new(files_len_max)));
            let mut received = Vec::new();
            let error = loop {
                sleep(STALL_MAX / 2).await;
                let read = read.load(Relaxed);
                assert!(lead.contains(&(read - received.len() / PIECE_LEN)) || read == 100 && !received.is_empty());
                match body.frame().await.unwrap() {
                    Ok(frame) => received.extend_from_slice(frame.data_ref().unwrap()),
                    Err(error) => break error.to_string(),
                }
            };
            assert!(received == Vec::from_iter((0..100).map(|byte| vec![byte; PIECE_LEN])).concat());
            assert_eq!(error, "broken");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn body_that_nobody_reads_fails_and_frees_its_file() {
        let buffers = Arc::new(BodyBuffers::new(1 << 30));
        let (body, _) = relay(&buffers);
        sleep(STALL_MAX / 2).await;
        assert!(buffers.usage()[1].1 > 4_000_000);
        sleep(STALL_MAX).await;
        assert_eq!(buffers.usage()[1], ("files", 0));
        assert!(body.collect().await.unwrap_err().to_string().contains("stopped reading"));
    }
}
