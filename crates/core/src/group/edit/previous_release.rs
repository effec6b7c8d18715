//! Sends and receives long steps in pieces, as a node of the previous release does.
//!
//! Each piece is an edit for a reserved editor, whose steps begin with an [`UploadHeader`]. The pieces add up to the
//! name of the real editor, a space, and the real steps. The reply to the last piece has the results.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};

use super::EditPath;
use crate::{
    Error, ErrorKind,
    cluster::Peer,
    message::{ControlCall, EditCall, PeerError, ProtocolVersion},
    support::previous_release::{PartialValues, Piece, PieceError},
};

pub(super) const UPLOAD_EDITOR: &str = "larder.upload";

/// Well within a transport's limit.
const PIECE_LEN: usize = 256 << 10;

/// The most bytes in an upload: eight values of the default `max_value`.
const UPLOAD_LEN_MAX: usize = 64 << 20;

/// Says where a piece belongs, in three big-endian integers.
struct UploadHeader {
    id: u128,
    total_len: usize,
    offset: usize,
}

impl UploadHeader {
    fn write(&self, steps: &mut Vec<u8>) {
        steps.put_u128(self.id);
        steps.put_u64(self.total_len as u64);
        steps.put_u64(self.offset as u64);
    }

    fn read(steps: &mut &[u8]) -> Option<Self> {
        let id = steps.try_get_u128().ok()?;
        let total_len = steps.try_get_u64().ok()?.try_into().ok()?;
        let offset = steps.try_get_u64().ok()?.try_into().ok()?;
        Some(Self { id, total_len, offset })
    }
}

#[derive(Default)]
pub(super) struct Uploads(PartialValues<u128>);

impl Uploads {
    /// Adds a piece, and returns the whole edit after the last one.
    pub(super) fn add(&self, call: &EditCall) -> Result<Option<EditCall>, Error> {
        let malformed = || Error::new(ErrorKind::Invalid, "the piece of an edit is malformed");
        let mut bytes = &call.steps[..];
        let UploadHeader { id, total_len, offset } = UploadHeader::read(&mut bytes).ok_or_else(malformed)?;
        if total_len > UPLOAD_LEN_MAX {
            let message = format!("an edit may send up to {} MiB: nothing was written", UPLOAD_LEN_MAX >> 20);
            return Err(Error::new(ErrorKind::TooLarge, message));
        }
        let piece = Piece { offset, bytes, total_len: Some(total_len), abandoned_at: call.deadline };
        let whole = match self.0.add(id, &piece) {
            Ok(Some(whole)) => whole,
            Ok(None) => return Ok(None),
            // The owner may have restarted since the last piece.
            Err(PieceError::OutOfOrder) => return Err(Error::not_owner()),
            Err(PieceError::NoRoom) => {
                let message = "too many large edits are on their way to the owner: nothing was written, try again";
                return Err(Error::new(ErrorKind::Overloaded, message));
            }
        };
        let name_len = whole.iter().position(|byte| *byte == b' ').ok_or_else(malformed)?;
        let editor = String::from_utf8_lossy(&whole[..name_len]).into_owned().into();
        Ok(Some(EditCall { editor, steps: whole.slice(name_len + 1..), ..call.clone() }))
    }
}

/// Returns whether `owner` can get the steps of `call` only in pieces, if they are too long for its link.
pub(super) fn needs_pieces(owner: &Peer, call: &EditCall) -> bool {
    call.steps.len() > PIECE_LEN && owner.protocol_version().is_some_and(ProtocolVersion::is_older)
}

impl EditPath {
    pub(super) async fn edit_in_pieces(&self, owner: &Arc<Peer>, call: &EditCall) -> Result<Bytes, PeerError> {
        let whole = [call.editor.as_bytes(), b" ", &call.steps].concat();
        let version = self.cluster.next_version();
        let id = u128::from(version.reading().to_bits()) << 32 | u128::from(version.incarnation());
        let mut results = Bytes::new();
        for (number, piece) in whole.chunks(PIECE_LEN).enumerate() {
            let mut steps = Vec::new();
            let header = UploadHeader { id, total_len: whole.len(), offset: number * PIECE_LEN };
            header.write(&mut steps);
            steps.put_slice(piece);
            let piece = EditCall { editor: UPLOAD_EDITOR.into(), steps: steps.into(), ..call.clone() };
            results = owner.edit(self.cluster.control_message(ControlCall::Edit(piece)), call.deadline).await?;
        }
        Ok(results)
    }
}
