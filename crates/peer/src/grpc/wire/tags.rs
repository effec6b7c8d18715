//! A value's tags on the wire.

use larder_core::{
    Error, ErrorKind, Value,
    store::{Tag, TagList},
};

/// Lists the number of each of the value's tags, followed by its fingerprint.
pub(crate) fn encode(value: &Value) -> Vec<u32> {
    let mut numbers = Vec::new();
    for tag in value.tag_list() {
        numbers.push(tag.number().into());
        numbers.extend(tag.fingerprint());
    }
    numbers
}

/// Converts tag numbers to tags, and ignores invalid numbers. Fails if there are too many tags.
pub(crate) fn parse(numbers: &[u32]) -> Result<TagList, Error> {
    if numbers.is_empty() {
        return Ok(TagList::default());
    }
    let followers = numbers.iter().skip(1).chain(&[0]);
    let tag = |(number, next): (&u32, &u32)| Some(Tag::new(u16::try_from(*number).ok()?)?.with_fingerprint(*next));
    TagList::from_tags(numbers.iter().zip(followers).filter_map(tag))
        .ok_or_else(|| Error::new(ErrorKind::Invalid, format!("a value has more than {} tags", TagList::LEN_MAX)))
}
