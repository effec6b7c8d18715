//! Follows a request from its URI's key to its entry.

use std::pin::pin;

use http::{HeaderName, request::Parts};
use larder_core::{Answer, Error, ErrorKind, group::Fill};

use super::{
    CacheLayer,
    body::LARGE_BODY_LEN,
    entry::{BodyCoding, EntryKey, LayerEntry},
    insight::reasons::MissReason,
    rule_changes::{PageFit, index_between},
    site::PageRule,
    variants::VariantPath,
    waiting::FillWait,
    writer::{EntryWriter, WriteRight},
};

/// The maximum number of entries that one request reads. It needs one for the chosen headers, one for `Vary` and one
/// for the response. The rest allow for further encodings, a `Vary` that grows, and races with invalidations.
pub(super) const READS_MAX: usize = 10;

/// The end of a request's path through the indexes.
pub(super) struct EntryLookup {
    /// What is stored there. A response may be stale.
    pub(super) entry: Option<LayerEntry>,
    pub(super) writer: EntryWriter,
}

impl EntryLookup {
    /// Returns whether the key has an entry that this request can't use, and therefore no fill ticket.
    pub(super) fn is_outdated(&self) -> bool {
        self.entry.is_none() && self.writer.replaces_entry()
    }
}

/// What a request finds at one key.
enum KeyContent {
    Entry(LayerEntry),
    /// The key is missing, or its entry is unreadable, purged or retired.
    Nothing,
    /// A page that only nodes with other rules can use, and the index that would keep it apart.
    ForeignPage(PageFit, Option<&'static HeaderName>),
}

/// How far a request gets with the entries on this node.
#[expect(clippy::large_enum_variant, reason = "a hit should not allocate")]
pub(super) enum LocalLookup {
    Found(EntryLookup),
    EndedAt(EntryKey, VariantPath),
}

impl CacheLayer {
    /// Finds the entry for a request. If it is missing, and unless `wait` forbids it, this either waits for another
    /// request's response or obtains the ticket. Returns `None` if the cache has failed.
    pub(super) async fn lookup(
        &self,
        key: EntryKey,
        request: &Parts,
        rule: &PageRule,
        wait: FillWait,
    ) -> Option<EntryLookup> {
        match self.lookup_here(key, request, rule) {
            LocalLookup::Found(found) => Some(found),
            LocalLookup::EndedAt(key, path) => self.continue_lookup(key, path, request, rule, wait).await,
        }
    }

    /// The first part of a lookup. Most requests are hits on this node, which need no timer.
    #[inline]
    pub(super) fn lookup_here(&self, mut key: EntryKey, request: &Parts, rule: &PageRule) -> LocalLookup {
        let mut path = VariantPath::under(rule);
        for _ in 0..READS_MAX {
            let Some(answer) = self.get_now(key) else { break };
            match self.decode(key, answer, rule) {
                (KeyContent::Entry(LayerEntry::Index(index)), _) => key = index.follow(&request.headers, &mut path),
                (KeyContent::Entry(entry), right) if path.covers(&rule.actions.vary) && self.has_room_for(&entry) => {
                    let writer = EntryWriter::new(key, path, right);
                    return LocalLookup::Found(EntryLookup { entry: Some(entry), writer });
                }
                _ => break,
            }
        }
        LocalLookup::EndedAt(key, path)
    }

    pub(super) async fn continue_lookup(
        &self,
        key: EntryKey,
        path: VariantPath,
        request: &Parts,
        rule: &PageRule,
        wait: FillWait,
    ) -> Option<EntryLookup> {
        let result = Box::pin(self.in_time(self.lookup_anywhere(key, path, request, rule, wait))).await;
        self.or_warn(result)
    }

    async fn lookup_anywhere(
        &self,
        mut key: EntryKey,
        mut path: VariantPath,
        request: &Parts,
        rule: &PageRule,
        wait: FillWait,
    ) -> Result<EntryLookup, Error> {
        let may_fill = wait != FillWait::Never;
        for _ in 0..READS_MAX {
            // Pinned in place, because passing the future by value would store it twice.
            let read = self.watched(key, wait, pin!(self.read(key, rule, may_fill))).await?;
            // A request that has waited too long runs the handler, and stores nothing.
            let (content, right) = read.unwrap_or((KeyContent::Nothing, WriteRight::None));
            let mut missing = path.missing(&rule.actions.vary);
            let mut index_by_rules = None;
            let entry = match content {
                KeyContent::Entry(LayerEntry::Index(index)) => {
                    key = index.follow(&request.headers, &mut path);
                    continue;
                }
                KeyContent::Entry(entry) => Some(entry),
                KeyContent::Nothing => None,
                KeyContent::ForeignPage(fit, index) => {
                    index_by_rules = index.filter(|name| !path.covers(std::slice::from_ref(name)));
                    missing.extend(index_by_rules.filter(|_| fit == PageFit::Incompatible).cloned());
                    None
                }
            };
            if entry.as_ref().is_some_and(|entry| !self.has_room_for(entry)) {
                return Err(Error::new(ErrorKind::Overloaded, "slow clients occupy all buffers for responses"));
            }
            let writer = EntryWriter::new(key, path, right).with_index_by_rules(index_by_rules);
            if missing.is_empty() {
                return Ok(EntryLookup { entry, writer });
            }
            // The key does not depend on all the chosen headers yet, so its entry may be meant for other clients.
            if !may_fill {
                return Ok(EntryLookup { entry: None, writer });
            }
            // The index of the chosen headers needs no response, so requests for different variants never wait for each
            // other. Reading the key again finds this index, or a newer entry.
            let too_many_hosts = || Error::new(ErrorKind::Invalid, "a request names too many hosts");
            let mut writer = writer.with_url_tags(self, request, rule).ok_or_else(too_many_hosts)?;
            path = writer.write_index(self, missing, rule.actions.longest_ttl()).await?;
        }
        let message = "the URI's entries kept changing, or its Vary did: send the same Vary in all its responses";
        Err(Error::new(ErrorKind::Overloaded, message))
    }

    async fn read(&self, key: EntryKey, rule: &PageRule, may_fill: bool) -> Result<(KeyContent, WriteRight), Error> {
        let answer = if may_fill {
            match self.get_or_ticket(key).await? {
                Fill::Found(answer) => answer,
                Fill::Ticket(ticket) => return Ok((KeyContent::Nothing, WriteRight::Ticket(ticket))),
            }
        } else {
            self.get(key).await?
        };
        Ok(self.decode(key, answer, rule))
    }

    /// Returns whether the entry's body could wait in memory for a slow client. The proxy moves such bodies to files
    /// long before its memory is used up, so it lacks room only if the files are full too.
    fn has_room_for(&self, entry: &LayerEntry) -> bool {
        let len = match entry {
            LayerEntry::Response(stored) => match stored.coding {
                BodyCoding::Gzip { plain_len } | BodyCoding::SentAsGzip { plain_len } => plain_len,
                BodyCoding::AsSent | BodyCoding::Compressible => stored.body.len(),
            },
            _ => 0,
        };
        if len < LARGE_BODY_LEN || !self.policy.is_proxy {
            return true;
        }
        // This only tests for room: the reservation is dropped at once.
        self.reserve().grow(len)
    }

    /// Returns what `answer` holds for a request under `rule`, and the right to replace it.
    fn decode(&self, key: EntryKey, answer: Answer, rule: &PageRule) -> (KeyContent, WriteRight) {
        let right = answer.version.map_or(WriteRight::None, WriteRight::Replace);
        let Some(value) = answer.value else { return (KeyContent::Nothing, right) };
        let Some(mut entry) = LayerEntry::decode(&value.to_bytes()) else { return (KeyContent::Nothing, right) };
        match (&mut entry, answer.version) {
            (LayerEntry::Response(stored), _) => {
                let is_retired = !self.adopt(rule, stored);
                let fit = self.fit(rule, stored);
                if fit == PageFit::Usable && !is_retired {
                    self.shared.seen.note(key, &value, stored.requested_at, stored.freshness.expires_ms);
                } else {
                    self.shared.seen.note_refused(key, MissReason::RulesChanged);
                }
                // The store dates a put from its arrival, so it misses a purge made while the handler ran.
                if is_retired || self.group.cache().is_invalidated_since(&value, stored.requested_at) {
                    return (KeyContent::Nothing, right);
                }
                if fit != PageFit::Usable {
                    return (KeyContent::ForeignPage(fit, index_between(rule, stored)), right);
                }
            }
            (LayerEntry::Index(_), Some(version)) => {
                self.shared.seen.note(key, &value, version.reading().to_bits(), u64::MAX);
            }
            _ => {}
        }
        (KeyContent::Entry(entry), right)
    }
}
