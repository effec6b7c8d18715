//! Invalidation marks.

use larder_core::{
    Error,
    claim::MARKS_MAX,
    store::{Mark, Tag},
    version::HybridTime,
};

use super::fields::invalid;
use crate::grpc::proto;

pub(super) fn encode(marks: &[(Mark, HybridTime)]) -> proto::Marks {
    proto::Marks {
        marks: marks.iter().map(|(mark, _)| encode_mark(*mark)).collect(),
        readings: marks.iter().map(|(_, reading)| reading.to_bits()).collect(),
    }
}

pub(super) fn parse(proto::Marks { marks, readings }: &proto::Marks) -> Result<Vec<(Mark, HybridTime)>, Error> {
    if marks.len() != readings.len() {
        return Err(invalid("each mark needs exactly one timestamp"));
    }
    Ok(parse_list(marks)?.into_iter().zip(readings.iter().copied().map(HybridTime::from_bits)).collect())
}

pub(super) fn parse_list(numbers: &[u32]) -> Result<Vec<Mark>, Error> {
    if numbers.len() > MARKS_MAX {
        return Err(invalid("the message has too many marks"));
    }
    numbers.iter().copied().map(parse_mark).collect()
}

/// Encodes an invalidation mark: 0 for the whole group, otherwise the tag number plus one.
pub(super) fn encode_mark(mark: Mark) -> u32 {
    match mark {
        Mark::All => 0,
        Mark::Tag(tag) => u32::from(tag.number()) + 1,
    }
}

fn parse_mark(number: u32) -> Result<Mark, Error> {
    let Some(tag) = number.checked_sub(1) else { return Ok(Mark::All) };
    let tag = u16::try_from(tag).ok().and_then(Tag::new).ok_or_else(|| invalid("there is no such mark"))?;
    Ok(Mark::Tag(tag))
}
