//! [`OpenTransactions`]: holds back what the server has sent of large transactions, until they commit.
//!
//! The server would otherwise spill such a transaction to its disk and decode it at its commit, even if it changes no
//! published table, and every later commit would wait for that.

use std::collections::{BTreeSet, HashMap};

use super::{
    pgoutput::{Message, TableColumns},
    row::RowChange,
};

/// The memory for held rows, which is enough for about 50,000 rows of a few columns.
const HELD_SIZE_MAX: usize = 16 << 20;

#[derive(Default)]
pub(super) struct OpenTransactions {
    /// By the ID of the top-level transaction. Each takes one of the server's connections or prepared transactions.
    transactions: HashMap<u32, OpenTransaction>,
    /// The sum of their sizes.
    size: usize,
}

#[derive(Default)]
pub(super) struct OpenTransaction {
    /// The tables as this transaction sees them. The server describes them anew for it, and again after any rollback.
    pub(super) tables: TableColumns,
    rows: Vec<RowChange>,
    size: usize,
    /// The tables with changes that are not among the rows.
    unknown: BTreeSet<u32>,
    /// A small transaction may be sent early too, and so a barrier, which has no other message.
    emitted: Option<Box<str>>,
}

impl OpenTransactions {
    pub(super) fn get(&mut self, id: u32) -> &mut OpenTransaction {
        self.transactions.entry(id).or_default()
    }

    pub(super) fn hold(&mut self, id: u32, message: Message) {
        let transaction = self.transactions.entry(id).or_default();
        match message {
            Message::Row(change) if !transaction.unknown.contains(&change.table) => {
                transaction.size += change.size();
                self.size += change.size();
                transaction.rows.push(change);
            }
            Message::Truncate { tables } | Message::UnknownRows { tables } => transaction.unknown.extend(tables),
            Message::Emitted(content) => transaction.emitted = Some(content),
            Message::Row(_) | Message::Begin | Message::Commit { .. } | Message::Other => {}
        }
        if self.size > HELD_SIZE_MAX
            && let Some(largest) = self.transactions.values_mut().max_by_key(|transaction| transaction.size)
        {
            self.size -= largest.drop_rows();
        }
    }

    /// Handles the rollback of the `part`, which is the transaction itself or one of its savepoints.
    pub(super) fn roll_back(&mut self, id: u32, part: u32) {
        if part != id {
            self.get(id).tables.clear();
        } else if let Some(transaction) = self.transactions.remove(&id) {
            self.size -= transaction.size;
        }
    }

    /// Returns the tables that the transaction has described, and its messages. The last is its commit, at `end`.
    pub(super) fn commit(&mut self, id: u32, end: u64) -> (TableColumns, Vec<Message>) {
        let OpenTransaction { tables, rows, size, unknown, emitted } =
            self.transactions.remove(&id).unwrap_or_default();
        self.size -= size;
        let writer = (!rows.is_empty() || !unknown.is_empty()).then_some(id);
        let mut messages = Vec::from_iter(rows.into_iter().map(Message::Row));
        messages.push(Message::UnknownRows { tables: unknown.into_iter().collect() });
        messages.extend(emitted.map(Message::Emitted));
        messages.push(Message::Commit { end, writer });
        (tables, messages)
    }
}

impl OpenTransaction {
    /// Keeps only which tables have changed, and returns the memory that this frees.
    fn drop_rows(&mut self) -> usize {
        self.unknown.extend(std::mem::take(&mut self.rows).into_iter().map(|change| change.table));
        std::mem::take(&mut self.size)
    }
}
