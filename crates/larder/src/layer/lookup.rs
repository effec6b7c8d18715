//! Follows a request from its URI's key to its entry.

use http::HeaderMap;
use larder_core::{Answer, Error, ErrorKind, Outcome, group::Fill, internal::is_invalidated_since};

use super::{
    CacheLayer,
    entry::{EntryKey, LayerEntry},
    variants::VariantPath,
    waiting::FillWait,
    writer::{EntryWriter, WriteRight},
};

/// The maximum number of entries that one request reads. It needs one for the chosen headers, one for `Vary` and one
/// for the response. The rest allow for further encodings, a `Vary` that grows, and races with invalidations.
const READS_MAX: usize = 10;

/// From this size, a body that another node has sent counts against the proxy's buffers until its client has it.
const LARGE_BODY_LEN: usize = 64 << 10;

/// The end of a request's path through the indexes.
pub(super) struct EntryLookup {
    /// What is stored there. A response may be stale.
    pub(super) entry: Option<LayerEntry>,
    pub(super) writer: EntryWriter,
}

impl CacheLayer {
    /// Finds the entry for a request. If it is missing, and unless `wait` forbids it, this either waits for another
    /// request's response or obtains the ticket. Returns `None` if the cache has failed.
    pub(super) async fn lookup(&self, mut key: EntryKey, request: &HeaderMap, wait: FillWait) -> Option<EntryLookup> {
        let mut path = VariantPath::default();
        // Most requests are hits on this node, which need no timer.
        for _ in 0..READS_MAX {
            let Some(answer) = self.group.get_now(key.as_ref()) else { break };
            match self.decode(answer) {
                (Some(LayerEntry::Index(index)), _) => key = index.follow(request, &mut path),
                (entry @ Some(_), right) if path.missing(&self.vary).is_empty() => {
                    return Some(EntryLookup { entry, writer: EntryWriter::new(key, path, right) });
                }
                _ => break,
            }
        }
        self.or_warn(Box::pin(self.in_time(self.lookup_anywhere(key, path, request, wait))).await)
    }

    async fn lookup_anywhere(
        &self,
        mut key: EntryKey,
        mut path: VariantPath,
        request: &HeaderMap,
        wait: FillWait,
    ) -> Result<EntryLookup, Error> {
        let may_fill = wait != FillWait::Never;
        for _ in 0..READS_MAX {
            let (entry, right) =
                self.watched(key, wait, self.read(key, may_fill)).await?.unwrap_or((None, WriteRight::None));
            if let Some(LayerEntry::Index(index)) = entry {
                key = index.follow(request, &mut path);
                continue;
            }
            let missing = path.missing(&self.vary);
            let mut writer = EntryWriter::new(key, path, right);
            if missing.is_empty() || !may_fill {
                return Ok(EntryLookup { entry: entry.filter(|_| missing.is_empty()), writer });
            }
            // The index of the chosen headers needs no response, so requests for different variants never wait for each
            // other. Reading the key again finds this index, or a newer entry.
            path = writer.write_index(self, missing).await?;
        }
        let message = "the URI's entries kept changing, or its Vary did: send the same Vary in all its responses";
        Err(Error::new(ErrorKind::Overloaded, message))
    }

    async fn read(&self, key: EntryKey, may_fill: bool) -> Result<(Option<LayerEntry>, WriteRight), Error> {
        let answer = if may_fill {
            match self.group.get_or_ticket(key.as_ref(), self.fill_time, self.timeout).await? {
                Fill::Found(answer) => answer,
                Fill::Ticket(ticket) => return Ok((None, WriteRight::Ticket(ticket))),
            }
        } else {
            self.group.get(key.as_ref(), self.timeout).await?
        };
        let is_copy = matches!(answer.outcome, Outcome::Miss { .. });
        let (mut entry, right) = self.decode(answer);
        if let Some(LayerEntry::Response(stored)) = &mut entry
            && self.policy.is_proxy
            && is_copy
            && stored.body.len() >= LARGE_BODY_LEN
        {
            let full = || Error::new(ErrorKind::Overloaded, "slow clients occupy all buffers for responses");
            stored.body = self.reserve().hold(stored.body.clone()).ok_or_else(full)?;
        }
        Ok((entry, right))
    }

    fn decode(&self, answer: Answer) -> (Option<LayerEntry>, WriteRight) {
        let entry = answer.value.and_then(|value| match LayerEntry::decode(&value.to_bytes())? {
            // The store dates a put from its arrival, and so misses a purge that it has only just followed.
            LayerEntry::Response(it) if is_invalidated_since(&self.group, &value, it.requested_at) => None,
            entry => Some(entry),
        });
        (entry, answer.version.map_or(WriteRight::None, WriteRight::Replace))
    }
}
