//! Brings steps that are too long for one message to their owner (P10).
//!
//! Each piece is an edit for a reserved editor, whose steps begin with an [`UploadHeader`]. The pieces add up to the
//! name of the real editor, a space, and the real steps. The reply to the last piece has the results.

use std::{collections::BTreeMap, sync::Arc};

use bytes::{Buf, BufMut, Bytes};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

use super::EditPath;
use crate::{
    Error, ErrorKind,
    cluster::Peer,
    message::{ControlCall, EditCall, PeerError},
};

pub(super) const UPLOAD_EDITOR: &str = "larder.upload";

/// Well within a transport's limit.
pub(super) const PIECE_LEN: usize = 256 << 10;

/// The most bytes in a group's unfinished uploads: eight values of the default `max_value`.
const UPLOADS_LEN_MAX: usize = 64 << 20;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct UploadId {
    id: u128,
    total_len: u64,
}

impl UploadId {
    /// Returns how much of [`UPLOADS_LEN_MAX`] the upload takes. The minimum limits the number of uploads.
    fn reserved_len(&self) -> u64 {
        self.total_len.max(PIECE_LEN as u64)
    }
}

/// Says where a piece belongs, in three big-endian integers.
struct UploadHeader {
    upload: UploadId,
    offset: u64,
}

impl UploadHeader {
    fn write(&self, steps: &mut Vec<u8>) {
        steps.put_u128(self.upload.id);
        steps.put_u64(self.upload.total_len);
        steps.put_u64(self.offset);
    }

    fn read(steps: &mut &[u8]) -> Option<Self> {
        let id = steps.try_get_u128().ok()?;
        let total_len = steps.try_get_u64().ok()?;
        let offset = steps.try_get_u64().ok()?;
        Some(Self { upload: UploadId { id, total_len }, offset })
    }
}

#[derive(Clone, Default)]
pub(super) struct Uploads(Arc<Mutex<BTreeMap<UploadId, Vec<u8>>>>);

impl Uploads {
    /// Adds a piece, and returns the whole edit after the last one.
    pub(super) fn add(&self, piece: &EditCall) -> Result<Option<EditCall>, Error> {
        let malformed = || Error::new(ErrorKind::Invalid, "the piece of an edit is malformed");
        let mut bytes = &piece.steps[..];
        let UploadHeader { upload, offset } = UploadHeader::read(&mut bytes).ok_or_else(malformed)?;
        if offset == 0 {
            self.begin(upload, piece.deadline)?;
        }
        let mut uploads = self.0.lock();
        let mut whole = match uploads.remove(&upload) {
            Some(received) if received.len() as u64 == offset => received,
            // The owner may have restarted since the last piece.
            Some(_) | None => return Err(Error::not_owner()),
        };
        whole.put_slice(bytes);
        if (whole.len() as u64) < upload.total_len {
            uploads.insert(upload, whole);
            return Ok(None);
        }
        let name_len = whole.iter().position(|byte| *byte == b' ').ok_or_else(malformed)?;
        let editor = String::from_utf8_lossy(&whole[..name_len]).into_owned().into();
        let steps = Bytes::from(whole).slice(name_len + 1..);
        Ok(Some(EditCall { editor, steps, ..piece.clone() }))
    }

    fn begin(&self, upload: UploadId, deadline: Instant) -> Result<(), Error> {
        if upload.total_len > UPLOADS_LEN_MAX as u64 {
            let message = format!("an edit may send up to {} MiB: nothing was written", UPLOADS_LEN_MAX >> 20);
            return Err(Error::new(ErrorKind::TooLarge, message));
        }
        let mut uploads = self.0.lock();
        let reserved_len: u64 = uploads.keys().map(UploadId::reserved_len).sum();
        if reserved_len + upload.reserved_len() > UPLOADS_LEN_MAX as u64 {
            let message = "too many large edits are on their way to the owner: nothing was written, try again";
            return Err(Error::new(ErrorKind::Overloaded, message));
        }
        uploads.insert(upload, Vec::new());
        let this = self.clone();
        tokio::spawn(async move {
            sleep_until(deadline).await;
            this.0.lock().remove(&upload);
        });
        Ok(())
    }
}

impl EditPath {
    pub(super) async fn edit_in_pieces(&self, owner: &Arc<Peer>, call: &EditCall) -> Result<Bytes, PeerError> {
        let whole = [call.editor.as_bytes(), b" ", &call.steps].concat();
        let version = self.cluster.next_version();
        let id = u128::from(version.reading().to_bits()) << 32 | u128::from(version.incarnation());
        let upload = UploadId { id, total_len: whole.len() as u64 };
        let mut results = Bytes::new();
        for (number, piece) in whole.chunks(PIECE_LEN).enumerate() {
            let mut steps = Vec::new();
            let header = UploadHeader { upload, offset: (number * PIECE_LEN) as u64 };
            header.write(&mut steps);
            steps.put_slice(piece);
            let piece = EditCall { editor: UPLOAD_EDITOR.into(), steps: steps.into(), ..call.clone() };
            results = owner.edit(self.cluster.control_message(ControlCall::Edit(piece)), call.deadline).await?;
        }
        Ok(results)
    }
}
