//! [`KeyAudit`] checks at the end of an import that Larder still has the keys that were counted. Any node may have
//! evicted or lost some since.

use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, Write};

use tempfile::SpooledTempFile;
use tokio::time::Instant;

use super::target::TargetWriter;
use crate::commands::Failure;

/// A longer list of keys goes to a temporary file without a name. This is enough for about a million.
const MEMORY_LEN_MAX: usize = 64 << 20;

/// How many keys are checked in one pipeline.
const PAGE_LEN: usize = 1024;

/// The servers round times to milliseconds, so a key may expire this much before the time that was noted.
const ROUNDING_MS: u64 = 5;

pub(super) struct KeyAudit {
    started_at: Instant,
    /// For each key: its database in the source, its expiry and its length as 64 bits each, and then its name.
    list: BufWriter<SpooledTempFile>,
}

struct AuditedKey {
    database: i64,
    /// Counts from the start of the import.
    expires_ms: u64,
    name: Vec<u8>,
}

impl KeyAudit {
    pub(super) fn new() -> Self {
        Self { started_at: Instant::now(), list: BufWriter::new(SpooledTempFile::new(MEMORY_LEN_MAX)) }
    }

    pub(super) fn add(&mut self, database: i64, key: &[u8], expires_at: Option<Instant>) -> Result<(), Failure> {
        let expires_ms = expires_at.map_or(u64::MAX, |at| (at - self.started_at).as_millis() as u64);
        let header = [database.cast_unsigned(), expires_ms, key.len() as u64].map(u64::to_le_bytes);
        self.list
            .write_all(header.as_flattened())
            .and_then(|()| self.list.write_all(key))
            .map_err(|it| list_failure(&it))
    }

    /// Returns how many keys are missing although they have not expired.
    pub(super) async fn count_missing(mut self, target: &mut TargetWriter) -> Result<usize, Failure> {
        self.list.rewind().map_err(|it| list_failure(&it))?;
        let mut list = BufReader::new(self.list.get_mut());
        let mut missing = 0;
        loop {
            let page = read_page(&mut list).map_err(|it| list_failure(&it))?;
            if page.is_empty() {
                return Ok(missing);
            }
            for keys in page.chunk_by(|one, next| one.database == next.database) {
                target.select_for(keys[0].database).await?;
                let found = target.which_exist(keys.iter().map(|key| &key.name[..])).await?;
                let now_ms = self.started_at.elapsed().as_millis() as u64 + ROUNDING_MS;
                missing += keys.iter().zip(found).filter(|(key, exists)| !exists && now_ms < key.expires_ms).count();
            }
        }
    }
}

fn read_page(list: &mut BufReader<impl Read>) -> io::Result<Vec<AuditedKey>> {
    let mut page = Vec::new();
    while page.len() < PAGE_LEN && !list.fill_buf()?.is_empty() {
        let mut header = [[0; 8]; 3];
        list.read_exact(header.as_flattened_mut())?;
        let [database, expires_ms, len] = header.map(u64::from_le_bytes);
        let mut name = vec![0; len as usize];
        list.read_exact(&mut name)?;
        page.push(AuditedKey { database: database.cast_signed(), expires_ms, name });
    }
    Ok(page)
}

fn list_failure(error: &io::Error) -> Failure {
    Failure::failed(format!("can't keep the list of imported keys ({error}): set TMPDIR to a directory with room"))
}
