//! A node of 0.2.0 passes a put on with a ttl of zero. If the put has a ttl of its own, that follows [`TTL_MARK`] in
//! milliseconds.

use std::time::Duration;

use super::TTL_MARK;
use crate::message::WriteOp;

/// Gives such a put its own ttl again.
pub(in crate::group) fn restore_ttl(op: &mut WriteOp) {
    if let WriteOp::Put { value, ttl: ttl @ Some(Duration::ZERO) } = op
        && let Some((marked, ms)) = value.marked_content_type().and_then(|marked| marked.rsplit_once(TTL_MARK))
    {
        *ttl = ms.parse().ok().map(Duration::from_millis);
        *value = value.clone().with_content_type(marked);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Key, Value, group::alias::with_spelling};

    #[test]
    fn put_that_the_previous_release_passes_on_gets_its_own_ttl() {
        let spelled = with_spelling(Value::from("v").with_content_type("text/plain"), &Key::new("Ada").unwrap());
        for (ms, ttl) in [("", None), ("0", Some(Duration::ZERO)), ("1500", Some(Duration::from_millis(1_500)))] {
            let value = Value::from("v").with_content_type(format!("text/plain;larder-key=416461;larder-ttl={ms}"));
            let mut op = WriteOp::Put { value, ttl: Some(Duration::ZERO) };
            restore_ttl(&mut op);
            assert_eq!(op, WriteOp::Put { value: spelled.clone(), ttl });
        }
    }
}
