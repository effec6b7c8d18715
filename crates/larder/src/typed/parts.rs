//! [`Parts`]: a key made of several keys.

use super::{AsKey, GroupKey, KeyBuffer};

const SEPARATOR: u8 = b':';
const ESCAPE: u8 = b'\\';

/// A key of two to six parts, such as `Parts<(u32, i64)>`. The parts are joined by colons: `(7, 42)` is `7:42`. A colon
/// or backslash within a part gets a backslash before it.
///
/// Calls take the bare tuple. The tuple itself can't be a [`GroupKey`], which every type with `Display` is.
///
/// ```
/// use larder::encoding::Parts;
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), larder::Error> {
/// # let node = larder::Node::builder().start().await?;
/// let greetings = node
///     .typed_group::<Parts<(String, u32)>, String>("greetings")
///     .load(async |Parts((name, age))| Ok::<_, std::io::Error>(Some(format!("{name} is {age}"))))
///     .open()?;
/// assert_eq!(greetings.get(("Ada", 36)).await?.as_deref(), Some("Ada is 36"));
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Parts<T>(pub T);

impl<T> From<T> for Parts<T> {
    fn from(parts: T) -> Self {
        Self(parts)
    }
}

/// Appends the part at `index`.
#[inline]
fn write_part(key: &mut KeyBuffer, index: usize, part: &KeyBuffer) {
    if index > 0 {
        key.push(&[SEPARATOR]);
    }
    for byte in part.iter() {
        if matches!(*byte, SEPARATOR | ESCAPE) {
            key.push(&[ESCAPE]);
        }
        key.push(&[*byte]);
    }
}

fn split_parts(key: &[u8]) -> Option<Vec<Vec<u8>>> {
    let (mut parts, mut bytes) = (vec![Vec::new()], key.iter().copied());
    while let Some(byte) = bytes.next() {
        match byte {
            SEPARATOR => parts.push(Vec::new()),
            ESCAPE => parts.last_mut()?.push(bytes.next()?),
            byte => parts.last_mut()?.push(byte),
        }
    }
    Some(parts)
}

/// Takes the number of parts, and for each its index, its key type and the type that a caller may pass for it.
macro_rules! tuples {
    ($($len:literal: $($index:tt $part:ident $given:ident),*;)*) => {$(
        impl<$($part: GroupKey),*> GroupKey for Parts<($($part,)*)> {
            #[inline]
            fn write_key(&self, key: &mut KeyBuffer) {
                $(write_part(key, $index, &KeyBuffer::of::<$part>(&self.0.$index));)*
            }

            fn parse_key(key: &[u8]) -> Option<Self> {
                let parts = split_parts(key).filter(|parts| parts.len() == $len)?;
                Some(Self(($($part::parse_key(&parts[$index])?,)*)))
            }
        }

        impl<$($part, $given: AsKey<$part>),*> AsKey<Parts<($($part,)*)>> for ($($given,)*) {
            #[inline]
            fn write_as_key(&self, key: &mut KeyBuffer) {
                $(write_part(key, $index, &KeyBuffer::of::<$part>(&self.$index));)*
            }
        }

        impl<$($part, $given: AsKey<$part>),*> AsKey<Parts<($($part,)*)>> for &($($given,)*) {
            #[inline]
            fn write_as_key(&self, key: &mut KeyBuffer) {
                $(write_part(key, $index, &KeyBuffer::of::<$part>(&self.$index));)*
            }
        }
    )*};
}

tuples! {
    2: 0 A QA, 1 B QB;
    3: 0 A QA, 1 B QB, 2 C QC;
    4: 0 A QA, 1 B QB, 2 C QC, 3 D QD;
    5: 0 A QA, 1 B QB, 2 C QC, 3 D QD, 4 E QE;
    6: 0 A QA, 1 B QB, 2 C QC, 3 D QD, 4 E QE, 5 F QF;
}
