//! Invalidation marks.

use std::iter::repeat;

use larder_core::{
    Error,
    claim::MARKS_MAX,
    store::{Mark, Tag},
    version::HybridTime,
};

use super::fields::invalid;
use crate::grpc::proto;

pub(super) fn encode(raised: &[(Mark, HybridTime)], page: Option<u16>) -> proto::Marks {
    let (marks, fingerprints) = encode_list(raised.iter().map(|(mark, _)| *mark));
    let readings = raised.iter().map(|(_, reading)| reading.to_bits()).collect();
    proto::Marks { marks, readings, fingerprints, page: page.map(u32::from), since: 0 }
}

pub(super) fn parse_page(marks: &proto::Marks) -> Result<Option<u16>, Error> {
    marks.page.map(u16::try_from).transpose().map_err(|_| invalid("there is no such page of marks"))
}

pub(super) fn parse(message: &proto::Marks) -> Result<Vec<(Mark, HybridTime)>, Error> {
    let proto::Marks { marks, readings, fingerprints, .. } = message;
    if marks.len() != readings.len() {
        return Err(invalid("each mark needs exactly one timestamp"));
    }
    Ok(parse_list(marks, fingerprints)?.into_iter().zip(readings.iter().copied().map(HybridTime::from_bits)).collect())
}

pub(super) fn parse_list(numbers: &[u32], fingerprints: &[u32]) -> Result<Vec<Mark>, Error> {
    if numbers.len() > MARKS_MAX {
        return Err(invalid("the message has too many marks"));
    }
    numbers.iter().zip(fingerprints.iter().chain(repeat(&0))).map(|(number, bits)| parse_mark(*number, *bits)).collect()
}

/// Returns the marks' numbers (0 for the whole group, otherwise the tag number plus one) and their fingerprints.
pub(super) fn encode_list(marks: impl Iterator<Item = Mark>) -> (Vec<u32>, Vec<u32>) {
    let encode = |mark| match mark {
        Mark::All => (0, 0),
        Mark::Tag(tag) => (u32::from(tag.number()) + 1, tag.fingerprint().unwrap_or(0)),
    };
    let (numbers, mut fingerprints): (Vec<u32>, Vec<u32>) = marks.map(encode).unzip();
    if fingerprints.iter().all(|bits| *bits == 0) {
        fingerprints.clear();
    }
    (numbers, fingerprints)
}

fn parse_mark(number: u32, fingerprint: u32) -> Result<Mark, Error> {
    let Some(tag) = number.checked_sub(1) else { return Ok(Mark::All) };
    let tag = u16::try_from(tag).ok().and_then(Tag::new).ok_or_else(|| invalid("there is no such mark"))?;
    Ok(Mark::Tag(tag.with_fingerprint(fingerprint)))
}
