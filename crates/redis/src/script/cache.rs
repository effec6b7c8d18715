//! [`Scripts`] finds a script's source by its digest. `sharing.rs` gives all nodes the same scripts.

use std::{collections::HashMap, mem};

use aws_lc_rs::digest::SHA1_FOR_LEGACY_USE_ONLY;
use bytes::Bytes;
use indexmap::IndexMap;
use parking_lot::RwLock;

use crate::commands::{COMMANDS, is_removal};

/// How many scripts a node keeps. The oldest goes first, and its client loads it again.
const SCRIPTS_MAX: usize = 1_000;

#[derive(Clone)]
pub(crate) struct KeptScript {
    pub(crate) source: Bytes,
    /// Whether it quotes the name of a removal, and of no other command. Only such scripts are worth a rehearsal.
    pub(crate) may_only_remove: bool,
    /// Whether it has used a key that it hadn't declared, so that a run on the declared one is likely to be in vain.
    pub(crate) uses_other_keys: bool,
}

impl KeptScript {
    fn new(source: &[u8]) -> Self {
        let is_command = |text: &&[u8]| COMMANDS.iter().any(|it| it.name.as_bytes().eq_ignore_ascii_case(text));
        let mut commands = source.split(|byte| matches!(byte, b'\'' | b'"')).filter(is_command).peekable();
        let may_only_remove = commands.peek().is_some() && commands.all(is_removal);
        Self { source: Bytes::copy_from_slice(source), may_only_remove, uses_other_keys: false }
    }

    /// Returns what `EVAL_RO` runs: the script with a first line that forbids writes.
    pub(crate) fn read_only(self) -> Self {
        let source = match self.source.iter().position(|byte| *byte == b'\n') {
            Some(line_len) if self.source.starts_with(b"#!") => &self.source[line_len + 1..],
            _ => &self.source,
        };
        Self { source: [b"#!lua flags=no-writes\n", source].concat().into(), may_only_remove: false, ..self }
    }
}

#[derive(Default)]
pub(crate) struct Scripts(RwLock<ScriptTables>);

#[derive(Default)]
struct ScriptTables {
    by_digest: IndexMap<Vec<u8>, KeptScript>,
    /// Spares `EVAL` the digest, which takes longer than a short script runs.
    by_source: HashMap<Bytes, KeptScript, foldhash::fast::RandomState>,
}

impl ScriptTables {
    fn renew(&mut self, digest: &[u8]) {
        if let Some(index) = self.by_digest.get_index_of(digest) {
            self.by_digest.move_index(index, self.by_digest.len() - 1);
        }
    }

    fn forget(&mut self, index: usize) {
        if let Some((_, script)) = self.by_digest.shift_remove_index(index) {
            self.by_source.remove(&script.source);
        }
    }
}

impl Scripts {
    /// Renews a script that is halfway to being forgotten, because its client may never load it again.
    pub(crate) fn by_digest(&self, digest: &[u8]) -> Option<KeptScript> {
        let tables = self.0.read();
        let (index, _, script) = tables.by_digest.get_full(digest)?;
        let (script, is_old) = (script.clone(), tables.by_digest.len() - index > SCRIPTS_MAX / 2);
        drop(tables);
        if is_old {
            self.0.write().renew(digest);
        }
        Some(script)
    }

    pub(crate) fn by_source(&self, source: &[u8]) -> Option<KeptScript> {
        self.0.read().by_source.get(source).cloned()
    }

    pub(crate) fn note_other_keys(&self, source: &[u8]) {
        let digest = digest(source);
        let ScriptTables { by_digest, by_source } = &mut *self.0.write();
        for script in [by_digest.get_mut(digest.as_bytes()), by_source.get_mut(source)].into_iter().flatten() {
            script.uses_other_keys = true;
        }
    }

    pub(super) fn digests(&self) -> Vec<Vec<u8>> {
        self.0.read().by_digest.keys().cloned().collect()
    }

    pub(super) fn insert(&self, source: &[u8]) -> KeptScript {
        let (digest, script) = (digest(source), KeptScript::new(source));
        let mut tables = self.0.write();
        if let Some(replaced) = tables.by_digest.insert(digest.into(), script.clone()) {
            tables.by_source.remove(&replaced.source);
        }
        tables.by_source.insert(script.source.clone(), script.clone());
        if tables.by_digest.len() > SCRIPTS_MAX {
            tables.forget(0);
        }
        script
    }

    pub(super) fn clear(&self) {
        drop(mem::take(&mut *self.0.write()));
    }
}

pub(crate) fn digest(source: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(aws_lc_rs::digest::digest(&SHA1_FOR_LEGACY_USE_ONLY, source).as_ref())
}
