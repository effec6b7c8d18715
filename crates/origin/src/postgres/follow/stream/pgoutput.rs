//! Decodes the messages of `pgoutput`, version 1. In that version, the server sends a transaction only after its commit.

use std::{collections::HashMap, io};

use bytes::{Buf, Bytes};

pub(super) enum Message<'decoder> {
    Begin {
        transaction: u32,
    },
    Commit {
        end: u64,
    },
    Row(RowChange<'decoder>),
    Truncate {
        tables: Vec<u32>,
    },
    /// The content of a `pg_logical_emit_message`.
    Emitted(Bytes),
    /// It concerns only the decoder.
    Other,
}

/// An insert has no old row, and a delete no new one.
pub(super) struct RowChange<'decoder> {
    pub(super) table: u32,
    pub(super) old: Option<Row<'decoder>>,
    pub(super) new: Option<Row<'decoder>>,
}

pub(super) struct Row<'decoder> {
    columns: &'decoder [Column],
    cells: Vec<Cell>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Cell {
    Null,
    Text(Bytes),
    /// The server has not sent the value.
    Unknown,
}

struct Column {
    name: Bytes,
    /// Whether it is part of the table's replica identity.
    is_identity: bool,
}

impl Row<'_> {
    pub(super) fn cell(&self, name: &str) -> &Cell {
        let place = self.columns.iter().position(|column| column.name == name);
        place.and_then(|place| self.cells.get(place)).unwrap_or(&Cell::Unknown)
    }

    fn only_identity(&self) -> Self {
        let cells = self.columns.iter().zip(&self.cells);
        let cells = cells.map(|(column, cell)| if column.is_identity { cell.clone() } else { Cell::Unknown });
        Self { columns: self.columns, cells: cells.collect() }
    }
}

#[derive(Default)]
pub(super) struct Decoder {
    /// The server describes a table before its first change, and again when its columns change.
    tables: HashMap<u32, Vec<Column>>,
}

impl Decoder {
    pub(super) fn decode(&mut self, mut data: Bytes) -> io::Result<Message<'_>> {
        let data = &mut data;
        Ok(match data.try_get_u8()? {
            b'B' => {
                let (_end, _time) = (data.try_get_u64()?, data.try_get_u64()?);
                Message::Begin { transaction: data.try_get_u32()? }
            }
            b'C' => {
                let (_flags, _start) = (data.try_get_u8()?, data.try_get_u64()?);
                Message::Commit { end: data.try_get_u64()? }
            }
            b'R' => {
                self.tables.insert(data.try_get_u32()?, take_columns(data)?);
                Message::Other
            }
            kind @ (b'I' | b'U' | b'D') => Message::Row(self.take_change(kind, data)?),
            b'T' => {
                let (len, _options) = (data.try_get_u32()?, data.try_get_u8()?);
                Message::Truncate { tables: (0..len).map(|_| data.try_get_u32()).collect::<Result<_, _>>()? }
            }
            b'M' => {
                let (_flags, _position, _prefix) = (data.try_get_u8()?, data.try_get_u64()?, take_name(data)?);
                Message::Emitted(take_counted(data)?)
            }
            // The origin of a transaction, or a custom type.
            b'O' | b'Y' => Message::Other,
            _ => return Err(malformed()),
        })
    }

    fn take_change(&self, kind: u8, data: &mut Bytes) -> io::Result<RowChange<'_>> {
        let table = data.try_get_u32()?;
        let columns = self.tables.get(&table).ok_or_else(malformed)?;
        let (mut old, mut new) = (None, None);
        while let Ok(tag) = data.try_get_u8() {
            let row = Row { columns, cells: take_cells(data)? };
            match tag {
                b'O' => old = Some(row),
                // The other columns are sent as NULL.
                b'K' => old = Some(row.only_identity()),
                b'N' => new = Some(row),
                _ => return Err(malformed()),
            }
        }
        if let Some(new) = new.as_mut().filter(|_| kind == b'U') {
            // Without an old row, the identity has stayed the same.
            let old = old.get_or_insert_with(|| new.only_identity());
            // An update leaves out the large values that it has not changed.
            for (cell, before) in new.cells.iter_mut().zip(&old.cells).filter(|(cell, _)| **cell == Cell::Unknown) {
                cell.clone_from(before);
            }
        }
        Ok(RowChange { table, old, new })
    }
}

fn take_columns(data: &mut Bytes) -> io::Result<Vec<Column>> {
    let (_schema, _name, _identity) = (take_name(data)?, take_name(data)?, data.try_get_u8()?);
    let columns = (0..data.try_get_u16()?).map(|_| {
        let (flags, name, _type) = (data.try_get_u8()?, take_name(data)?, data.try_get_u64()?);
        // A slice would keep the whole buffer of the socket.
        Ok(Column { name: Bytes::copy_from_slice(&name), is_identity: flags & 1 == 1 })
    });
    columns.collect()
}

fn take_cells(data: &mut Bytes) -> io::Result<Vec<Cell>> {
    let cells = (0..data.try_get_u16()?).map(|_| match data.try_get_u8()? {
        b'n' => Ok(Cell::Null),
        b'u' => Ok(Cell::Unknown),
        b't' => take_counted(data).map(Cell::Text),
        _ => Err(malformed()),
    });
    cells.collect()
}

fn take_name(data: &mut Bytes) -> io::Result<Bytes> {
    let name = data.split_to(data.iter().position(|byte| *byte == 0).ok_or_else(malformed)?);
    data.advance(1);
    Ok(name)
}

fn take_counted(data: &mut Bytes) -> io::Result<Bytes> {
    let len = data.try_get_u32()? as usize;
    if len > data.len() { Err(malformed()) } else { Ok(data.split_to(len)) }
}

fn malformed() -> io::Error {
    io::Error::other("the server has sent a message that is not understood")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The table 1 has the key `k` and the column `v`.
    const TABLE: &[u8] = b"R\0\0\0\x01s\0t\0d\0\x02\x01k\0........\0v\0........";

    fn update(rows: &[u8]) -> [[Cell; 2]; 2] {
        let mut decoder = Decoder::default();
        decoder.decode(TABLE.into()).unwrap();
        let Ok(Message::Row(change)) = decoder.decode([b"U\0\0\0\x01", rows].concat().into()) else { panic!() };
        [change.old, change.new].map(|row| ["k", "v"].map(|name| row.as_ref().unwrap().cell(name).clone()))
    }

    #[test]
    fn value_that_is_not_sent_is_never_taken_for_null() {
        let [one, two] = ["1", "2"].map(|text| Cell::Text(text.into()));
        let with_same_key = update(b"N\0\x02t\0\0\0\x011n");
        assert_eq!(with_same_key, [[one.clone(), Cell::Unknown], [one.clone(), Cell::Null]]);
        let with_new_key = update(b"K\0\x02t\0\0\0\x011nN\0\x02t\0\0\0\x012u");
        assert_eq!(with_new_key, [[one.clone(), Cell::Unknown], [two.clone(), Cell::Unknown]]);
        let with_full_identity = update(b"O\0\x02nt\0\0\0\x012N\0\x02t\0\0\0\x011u");
        assert_eq!(with_full_identity, [[Cell::Null, two.clone()], [one, two]]);
    }

    #[test]
    fn fuzz_decoder_survives_any_message() {
        let mut decoder = Decoder::default();
        let corpus = [TABLE, b"U\0\0\0\x01K\0\x02t\0\0\0\x011nN\0\x02t\0\0\0\x012u", b"T\0\0\0\x01\0\0\0\0\x01"];
        let cases = larder_core::testing::fuzz::cases(&corpus, 3_000);
        let results = Vec::from_iter(cases.map(|case| decoder.decode(case.bytes.clone().into()).is_ok()));
        assert!(results.contains(&true) && results.contains(&false));
    }
}
