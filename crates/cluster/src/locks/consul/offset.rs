//! Stores the offset of fences in Consul. Escaped names contain no `/`, so these keys belong to no lock.

use base64::{Engine, engine::general_purpose::STANDARD};

use super::ConsulLockDriver;
use crate::{
    locks::fences::{OffsetRead, OffsetStore, RisingFences, parse_offset},
    registry::RegistryError,
};

const OFFSET_KEY: &str = "meta/fence-offset";

/// A key that is never written. Only the read of a missing key returns the index of the whole KV store.
const MISSING_KEY: &str = "meta/missing";

impl OffsetStore for ConsulLockDriver {
    type Error = RegistryError;

    fn fences(&self) -> &RisingFences {
        &self.fences
    }

    async fn read_offset(&self) -> Result<OffsetRead, RegistryError> {
        let (entry, index) = self.read_key(&format!("{}{OFFSET_KEY}", self.prefix), "consistent").await?;
        let Some(entry) = entry else { return Ok(OffsetRead { offset: 0, stored_at: 0, revision: index }) };
        let value = entry.value.and_then(|value| STANDARD.decode(value).ok());
        let offset = parse_offset::<Self>(&value.unwrap_or_default())?;
        let (_, revision) = self.read_key(&format!("{}{MISSING_KEY}", self.prefix), "consistent").await?;
        Ok(OffsetRead { offset, stored_at: entry.modify_index, revision })
    }

    async fn replace_offset(&self, stored_at: u64, offset: u64) -> Result<(), RegistryError> {
        let path = format!("/v1/kv/{}{OFFSET_KEY}?cas={stored_at}", self.prefix);
        self.client.put(&path, Some(offset.into())).await?.error_for_status().map(drop)
    }

    fn unavailable(cause: &str) -> RegistryError {
        RegistryError::Unavailable(cause.to_owned())
    }

    fn describe(error: &RegistryError) -> String {
        format!("locks can't be read from Consul: {error}")
    }
}
