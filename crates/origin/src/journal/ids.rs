//! Stores journal IDs. The encoding is this journal's own ID, followed by each member's name and journal ID.

use larder_core::behind::JournalIds;

use super::{
    Journal, JournalError,
    ops::JournalOp,
    record::{FieldReader, push_text, table_keys::push_version},
};

/// The key in the metadata table.
pub(super) const IDS: &str = "ids";

impl Journal {
    pub(crate) fn ids(&self) -> Option<JournalIds> {
        self.ids.lock().clone()
    }

    pub(crate) async fn remember_ids(&self, ids: JournalIds) -> Result<(), JournalError> {
        let mut bytes = Vec::new();
        push_version(ids.own, &mut bytes);
        for (name, id) in &ids.members {
            push_text(name, &mut bytes);
            push_version(*id, &mut bytes);
        }
        self.submit(JournalOp::SaveIds(bytes)).await?;
        *self.ids.lock() = Some(ids);
        Ok(())
    }
}

pub(super) fn decode(bytes: &[u8]) -> Option<JournalIds> {
    let mut fields = FieldReader(bytes);
    Some(JournalIds {
        own: fields.version()?,
        members: std::iter::from_fn(|| Some((fields.text()?.into(), fields.version()?))).collect(),
    })
}
