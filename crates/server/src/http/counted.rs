//! [`count_writes`] tells a slow reader from a client that has stopped reading.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use tokio::io::AsyncWrite;
use tokio_util::io::InspectWriter;

/// Returns a socket that adds the bytes written to it to `written`. The sum may wrap.
pub(super) fn count_writes<Io: AsyncWrite>(
    socket: Io,
    written: Arc<AtomicUsize>,
) -> InspectWriter<Io, impl FnMut(&[u8])> {
    InspectWriter::new(socket, move |bytes| {
        written.fetch_add(bytes.len(), Ordering::Relaxed);
    })
}
