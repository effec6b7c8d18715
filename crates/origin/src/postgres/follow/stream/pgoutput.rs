//! Decodes the messages of `pgoutput`, version 2. The server sends a large transaction in *blocks* while it is open, but
//! the decoder yields every transaction in one piece, at its commit.
//!
//! A message has a whole row, which may be gigabytes long. It is therefore decoded as it arrives, and never held.

use std::{collections::HashMap, io, sync::Arc, vec};

use aws_lc_rs::digest;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

use super::{
    open_transactions::OpenTransactions,
    row::{Cell, Row, RowChange, TEXT_LEN_MAX},
    wire::read_chunks,
};
use crate::postgres::follow::analysis::{Needs, TableNeeds};

/// No name of a schema, a table or a column is longer, even in a server that was built for long names.
const NAME_LEN_MAX: u64 = 4_096;

pub(super) enum Message {
    Begin,
    Commit {
        end: u64,
        /// The transaction, unless it has changed no published row.
        writer: Option<u32>,
    },
    Row(RowChange),
    Truncate {
        tables: Vec<u32>,
    },
    /// Rows of these tables have changed, but were not kept.
    UnknownRows {
        tables: Vec<u32>,
    },
    /// The content of a `pg_logical_emit_message` with Larder's prefix.
    Emitted(Box<str>),
    /// It concerns no query.
    Other,
}

pub(super) struct Column {
    name: Arc<str>,
    /// Whether it is part of the table's replica identity.
    is_identity: bool,
}

/// The columns of each table. The server describes a table before its first change, and again when they change.
pub(super) type TableColumns = HashMap<u32, Vec<Column>>;

#[derive(Default)]
pub(super) struct Decoder {
    tables: TableColumns,
    /// The top-level transaction that is being sent.
    transaction: u32,
    has_written: bool,
    is_in_block: bool,
    open: OpenTransactions,
    committed: vec::IntoIter<Message>,
}

impl Decoder {
    /// Reads one message, which is all of `data`. Of a row, it keeps only the columns in `needs`. Afterwards, call
    /// [`next_committed`](Self::next_committed) until that returns `None`.
    pub(super) async fn decode(
        &mut self,
        data: &mut (impl AsyncBufRead + Unpin),
        needs: &Needs,
    ) -> io::Result<Message> {
        let kind = data.read_u8().await?;
        let mut message = match kind {
            b'B' | b'C' | b'S' | b'E' | b'c' | b'A' => self.read_boundary(kind, data).await?,
            // The origin of a transaction, or a custom type.
            b'O' | b'Y' => Message::Other,
            _ => self.read_content(kind, data, needs).await?,
        };
        read_chunks(data, |_| {}).await?;
        if self.is_in_block {
            self.open.hold(self.transaction, std::mem::replace(&mut message, Message::Other));
        }
        Ok(message)
    }

    /// Returns the next message of a transaction that was sent in blocks, and whose commit has just been read.
    pub(super) fn next_committed(&mut self) -> Option<Message> {
        self.committed.next()
    }

    /// Reads the start or the end of a transaction or a block.
    async fn read_boundary(&mut self, kind: u8, data: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Message> {
        self.is_in_block = kind == b'S';
        match kind {
            b'B' => {
                let _end_and_time = data.read_u128().await?;
                self.transaction = data.read_u32().await?;
                self.has_written = false;
                return Ok(Message::Begin);
            }
            b'C' => {
                let writer = self.has_written.then_some(self.transaction);
                return Ok(Message::Commit { end: read_commit_end(data).await?, writer });
            }
            b'S' => self.transaction = data.read_u32().await?,
            b'A' => self.open.roll_back(data.read_u32().await?, data.read_u32().await?),
            b'c' => {
                let (tables, messages) = self.open.commit(data.read_u32().await?, read_commit_end(data).await?);
                self.tables.extend(tables);
                self.committed = messages.into_iter();
            }
            _ => {}
        }
        Ok(Message::Other)
    }

    async fn read_content(
        &mut self,
        kind: u8,
        data: &mut (impl AsyncBufRead + Unpin),
        needs: &Needs,
    ) -> io::Result<Message> {
        self.has_written |= b"IUDT".contains(&kind);
        // The server does not report the rollback of a savepoint whose changes it had spilled to its disk. A row that
        // was rolled back must not be remembered as the old row of a later change.
        let is_in_savepoint = self.is_in_block && data.read_u32().await? != self.transaction;
        let tables = if self.is_in_block { &mut self.open.get(self.transaction).tables } else { &mut self.tables };
        Ok(match kind {
            b'R' => {
                tables.insert(data.read_u32().await?, read_columns(data).await?);
                Message::Other
            }
            b'I' | b'U' | b'D' => {
                let table = data.read_u32().await?;
                match needs.get(&table).filter(|_| !is_in_savepoint) {
                    Some(needs) => {
                        let columns = tables.get(&table).ok_or_else(malformed)?;
                        let (old, new) = read_rows(kind, columns, needs, data).await?;
                        let mut change = RowChange { transaction: self.transaction, table, old, new };
                        change.copy_unchanged_cells();
                        Message::Row(change)
                    }
                    // Even if no query needs the table, one may join before the commit.
                    None if self.is_in_block => Message::UnknownRows { tables: vec![table] },
                    None => Message::Other,
                }
            }
            b'T' => read_truncation(data).await?,
            b'M' => read_emitted(data).await?,
            _ => return Err(malformed()),
        })
    }
}

async fn read_commit_end(data: &mut (impl AsyncBufRead + Unpin)) -> io::Result<u64> {
    let _flags = data.read_u8().await?;
    let _start = data.read_u64().await?;
    data.read_u64().await
}

/// Returns the old and the new row of a change.
async fn read_rows(
    kind: u8,
    columns: &[Column],
    needs: &TableNeeds,
    data: &mut (impl AsyncBufRead + Unpin),
) -> io::Result<(Option<Row>, Option<Row>)> {
    let only_identity = |mut row: Row| {
        row.retain(|name| columns.iter().any(|column| column.is_identity && *column.name == *name));
        row
    };
    let (mut old, mut new) = (None, None);
    while !data.fill_buf().await?.is_empty() {
        let tag = data.read_u8().await?;
        let row = read_row(columns, needs, data).await?;
        match tag {
            b'O' => old = Some(row),
            // The other columns are sent as NULL.
            b'K' => old = Some(only_identity(row)),
            b'N' => new = Some(row),
            _ => return Err(malformed()),
        }
    }
    if kind == b'U' && old.is_none() {
        // The identity has stayed the same.
        old = new.clone().map(only_identity);
    }
    Ok((old, new))
}

async fn read_columns(data: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Vec<Column>> {
    let _schema = read_name(data).await?;
    let _table = read_name(data).await?;
    let _identity = data.read_u8().await?;
    let mut columns = Vec::new();
    for _ in 0..data.read_u16().await? {
        let flags = data.read_u8().await?;
        let name = read_name(data).await?;
        let _type = data.read_u64().await?;
        columns.push(Column { name: name.into(), is_identity: flags & 1 == 1 });
    }
    Ok(columns)
}

async fn read_row(columns: &[Column], needs: &TableNeeds, data: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Row> {
    if usize::from(data.read_u16().await?) != columns.len() {
        return Err(malformed());
    }
    let mut cells = Vec::with_capacity(needs.columns.len());
    for Column { name, .. } in columns {
        let is_needed = needs.columns.contains(name);
        let cell = match data.read_u8().await? {
            b'n' if needs.doubtful_nulls.contains(name) => continue,
            b'n' => Cell::Null,
            b'u' => Cell::Unchanged,
            b't' if is_needed => read_value(data).await?,
            b't' => {
                let len = data.read_u32().await?;
                read_chunks(&mut data.take(len.into()), |_| {}).await?;
                continue;
            }
            _ => return Err(malformed()),
        };
        if is_needed {
            cells.push((name.clone(), cell));
        }
    }
    Ok(cells.into_iter().collect())
}

async fn read_value(data: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Cell> {
    let len = data.read_u32().await?;
    if len as usize <= TEXT_LEN_MAX {
        let mut text = vec![0; len as usize];
        data.read_exact(&mut text).await?;
        return String::from_utf8(text).map(|text| Cell::Text(text.into())).map_err(|_| malformed());
    }
    let mut hash = digest::Context::new(&digest::SHA256);
    read_chunks(&mut data.take(len.into()), |chunk| hash.update(chunk)).await?;
    Ok(Cell::Digest(data_encoding::HEXLOWER.encode(hash.finish().as_ref()).into()))
}

async fn read_truncation(data: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Message> {
    let len = data.read_u32().await?;
    let _options = data.read_u8().await?;
    let mut tables = Vec::new();
    for _ in 0..len {
        tables.push(data.read_u32().await?);
    }
    Ok(Message::Truncate { tables })
}

async fn read_emitted(data: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Message> {
    let _flags = data.read_u8().await?;
    let _position = data.read_u64().await?;
    if read_name(data).await? != "larder" {
        return Ok(Message::Other);
    }
    let len = data.read_u32().await?;
    let mut content = Vec::new();
    data.take(NAME_LEN_MAX.min(len.into())).read_to_end(&mut content).await?;
    Ok(Message::Emitted(String::from_utf8_lossy(&content).into()))
}

async fn read_name(data: &mut (impl AsyncBufRead + Unpin)) -> io::Result<String> {
    let mut name = Vec::new();
    data.take(NAME_LEN_MAX).read_until(0, &mut name).await?;
    name.pop_if(|last| *last == 0);
    Ok(String::from_utf8_lossy(&name).into_owned())
}

fn malformed() -> io::Error {
    io::Error::other("the server has sent a message that is not understood")
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// The table 1 has the key `k` and the column `v`.
    const TABLE: &[u8] = b"R\0\0\0\x01s\0t\0d\0\x02\x01k\0........\0v\0........";

    fn needs(columns: &[&str], doubtful_nulls: &[&str]) -> Needs {
        let [columns, doubtful_nulls] = [columns, doubtful_nulls].map(|it| it.iter().map(|it| (*it).into()).collect());
        [(1, TableNeeds { columns, doubtful_nulls, old_rows: None })].into()
    }

    fn decode(decoder: &mut Decoder, mut data: &[u8], needs: &Needs) -> io::Result<Message> {
        decoder.decode(&mut data, needs).now_or_never().unwrap()
    }

    /// Returns the cells `k` and `v` of the old and of the new row.
    fn update(rows: &[u8], needs: &Needs) -> [[Option<Cell>; 2]; 2] {
        let mut decoder = Decoder::default();
        decode(&mut decoder, TABLE, needs).unwrap();
        let Ok(Message::Row(change)) = decode(&mut decoder, &[b"U\0\0\0\x01", rows].concat(), needs) else { panic!() };
        [change.old, change.new].map(|row| ["k", "v"].map(|name| row.as_ref().unwrap().cell(name).cloned()))
    }

    fn text(text: &str) -> Option<Cell> {
        Some(Cell::Text(text.into()))
    }

    #[test]
    fn value_that_is_not_sent_is_never_taken_for_null() {
        let needs = needs(&["k", "v"], &[]);
        let with_same_key = update(b"N\0\x02t\0\0\0\x011n", &needs);
        assert_eq!(with_same_key, [[text("1"), None], [text("1"), Some(Cell::Null)]]);
        let with_new_key = update(b"K\0\x02t\0\0\0\x011nN\0\x02t\0\0\0\x012u", &needs);
        assert_eq!(with_new_key, [[text("1"), None], [text("2"), Some(Cell::Unchanged)]]);
        let with_full_identity = update(b"O\0\x02nt\0\0\0\x012N\0\x02t\0\0\0\x011u", &needs);
        assert_eq!(with_full_identity, [[Some(Cell::Null), text("2")], [text("1"), text("2")]]);
    }

    #[test]
    fn null_that_may_stand_for_a_default_is_unknown() {
        let rows = update(b"O\0\x02t\0\0\0\x011nN\0\x02t\0\0\0\x011t\0\0\0\x012", &needs(&["k", "v"], &["v"]));
        assert_eq!(rows, [[text("1"), None], [text("1"), text("2")]]);
    }

    #[test]
    fn long_value_is_kept_only_as_a_digest_and_only_if_it_is_needed() {
        let rows = [&b"N\0\x02t\0\0\0\x011t\0\x0f\x42\x40"[..], &vec![b'a'; 1_000_000]].concat();
        let digest = "cdc76e5c9914fb9281a1c7e284d73e67f1809a48a497200e046d39ccc7112cd0";
        assert_eq!(update(&rows, &needs(&["k", "v"], &[]))[1], [text("1"), Some(Cell::Digest(digest.into()))]);
        assert_eq!(update(&rows, &needs(&["k"], &[]))[1], [text("1"), None]);
    }

    #[test]
    fn fuzz_decoder_survives_any_message() {
        let mut decoder = Decoder::default();
        let needs = needs(&["k", "v"], &[]);
        let update = b"U\0\0\0\x01K\0\x02t\0\0\0\x011nN\0\x02t\0\0\0\x012u";
        let commit = b"c\0\0\0\x07\0................";
        let corpus = [TABLE, update, b"T\0\0\0\x01\0\0\0\0\x01", b"S\0\0\0\x07\x01", b"A\0\0\0\x07\0\0\0\x08", commit];
        let cases = larder_core::testing::fuzz::cases(&corpus, 3_000);
        let results = Vec::from_iter(cases.map(|case| decode(&mut decoder, &case.bytes, &needs).is_ok()));
        assert!(results.contains(&true) && results.contains(&false));
    }
}
