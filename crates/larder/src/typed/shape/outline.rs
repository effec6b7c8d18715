//! A value's *outline*: the structs and variants that occur in it, with the names of their fields.
//!
//! A serializer sees the parts of a type that serde hides from a deserializer, but only those that the value uses. An
//! outline is a set without data, lengths or the keys of maps, so that many values share one.

use std::{any::type_name, cell::RefCell, collections::BTreeSet};

use larder_core::internal::crc_64;
use serde::{
    Serialize, Serializer,
    de::{Error as _, value::Error},
    ser,
};

use super::mix;

pub(super) fn checksum<V: Serialize>(value: &V, is_human_readable: bool) -> u64 {
    let parts = RefCell::default();
    let walked = value.serialize(OutlineWalker { parts: &parts, parent: 0, tuple_index: None, is_human_readable });
    // A value that fails to serialize does so in the same place for its writer and its readers.
    parts.into_inner().into_iter().fold(walked.is_ok().into(), mix)
}

#[derive(Clone, Copy)]
struct OutlineWalker<'a> {
    parts: &'a RefCell<BTreeSet<u64>>,
    /// The checksum of the nearest field or variant. A whole path would give each tree an outline of its own.
    parent: u64,
    /// The position in the nearest tuple.
    tuple_index: Option<u64>,
    is_human_readable: bool,
}

impl<'a> OutlineWalker<'a> {
    fn note(self, part: u64) {
        let place = mix(self.parent, self.tuple_index.unwrap_or(u64::MAX));
        self.parts.borrow_mut().insert(mix(place, part));
    }

    /// Only a binary format misreads a scalar of another type, and only tuples hide such a format's types.
    fn note_scalar(self, kind: &str, index: u32) {
        if self.tuple_index.is_some() && !self.is_human_readable {
            self.note(mix(checksum_of(kind), index.into()));
        }
    }

    fn enter_variant(self, index: u32, variant: &str) -> Self {
        let parent = checksum_of(variant);
        self.note(mix(parent, index.into()));
        Self { parent, ..self }
    }

    fn tuple(self) -> Self {
        Self { tuple_index: Some(0), ..self }
    }

    /// The name tells apart the variants of a tagged enum that have the same fields.
    fn fields(self, name: &str) -> FieldWalker<'a> {
        FieldWalker { walker: self, names: checksum_of(name) }
    }
}

fn checksum_of(name: &str) -> u64 {
    crc_64(name.as_bytes())
}

/// Returns the text of a string literal, which is how derived code passes a tag, or a field's name as the key of a map.
/// A value's own data is never a bare `str`.
fn literal<T: Serialize + ?Sized>(part: &T) -> Result<Option<String>, Error> {
    (type_name::<T>() == "str").then(|| serde_json::to_string(part).map_err(Error::custom)).transpose()
}

macro_rules! scalars {
    ($($method:ident($($argument:ty)?))*) => {$(
        fn $method(self $(, _: $argument)?) -> Result<(), Error> {
            self.note_scalar(stringify!($method), 0);
            Ok(())
        }
    )*};
}

impl<'a> Serializer for OutlineWalker<'a> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = FieldWalker<'a>;
    type SerializeStruct = FieldWalker<'a>;
    type SerializeStructVariant = FieldWalker<'a>;

    scalars! {
        serialize_bool(bool) serialize_char(char) serialize_str(&str) serialize_bytes(&[u8])
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_f32(f32) serialize_f64(f64) serialize_none() serialize_unit() serialize_unit_struct(&'static str)
    }

    fn serialize_unit_variant(self, _: &str, index: u32, variant: &str) -> Result<(), Error> {
        self.note_scalar(variant, index);
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Result<(), Error> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T>(self, _: &str, index: u32, variant: &str, value: &T) -> Result<(), Error>
    where
        T: Serialize + ?Sized,
    {
        value.serialize(self.enter_variant(index, variant))
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self, Error> {
        Ok(self)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self, Error> {
        Ok(self.tuple())
    }

    fn serialize_tuple_struct(self, _: &str, len: usize) -> Result<Self, Error> {
        // Unlike a tuple, it can gain an element that has a default.
        self.note(len as u64);
        Ok(self.tuple())
    }

    fn serialize_tuple_variant(self, _: &str, index: u32, variant: &str, len: usize) -> Result<Self, Error> {
        self.enter_variant(index, variant).serialize_tuple_struct("", len)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<FieldWalker<'a>, Error> {
        Ok(self.fields(""))
    }

    fn serialize_struct(self, name: &str, _: usize) -> Result<FieldWalker<'a>, Error> {
        Ok(self.fields(name))
    }

    fn serialize_struct_variant(self, _: &str, index: u32, variant: &str, _: usize) -> Result<FieldWalker<'a>, Error> {
        Ok(self.enter_variant(index, variant).fields(""))
    }

    fn is_human_readable(&self) -> bool {
        self.is_human_readable
    }
}

impl ser::SerializeSeq for OutlineWalker<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_element<T: Serialize + ?Sized>(&mut self, element: &T) -> Result<(), Error> {
        element.serialize(*self)
    }

    fn end(self) -> Result<(), Error> {
        Ok(())
    }
}

macro_rules! walk_tuples {
    ($($name:ident $method:ident)*) => {$(
        impl ser::$name for OutlineWalker<'_> {
            type Ok = ();
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, element: &T) -> Result<(), Error> {
                element.serialize(*self)?;
                self.tuple_index = self.tuple_index.map(|index| index + 1);
                Ok(())
            }

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        }
    )*};
}

walk_tuples! {
    SerializeTuple serialize_element
    SerializeTupleStruct serialize_field
    SerializeTupleVariant serialize_field
}

/// Walks a struct, or a map, which is how serde writes a struct with `flatten`.
struct FieldWalker<'a> {
    walker: OutlineWalker<'a>,
    /// The checksum of the names so far.
    names: u64,
}

impl FieldWalker<'_> {
    fn add_name(&mut self, name: &str) {
        self.names = mix(self.names, checksum_of(name));
    }

    fn add_field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result<(), Error> {
        self.add_name(name);
        if let Some(tag) = literal(value)? {
            self.add_name(&tag);
        }
        value.serialize(OutlineWalker { parent: checksum_of(name), ..self.walker })
    }
}

impl ser::SerializeMap for FieldWalker<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        key.serialize(self.walker)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        value.serialize(self.walker)
    }

    fn serialize_entry<K: Serialize + ?Sized, V: Serialize + ?Sized>(
        &mut self,
        key: &K,
        value: &V,
    ) -> Result<(), Error> {
        if let Some(name) = literal(key)? {
            return self.add_field(&name, value);
        }
        self.serialize_key(key)?;
        self.serialize_value(value)
    }

    fn end(self) -> Result<(), Error> {
        self.walker.note(self.names);
        Ok(())
    }
}

macro_rules! walk_structs {
    ($($name:ident)*) => {$(
        impl ser::$name for FieldWalker<'_> {
            type Ok = ();
            type Error = Error;

            fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result<(), Error> {
                self.add_field(name, value)
            }

            fn skip_field(&mut self, name: &'static str) -> Result<(), Error> {
                self.add_name(name);
                Ok(())
            }

            fn end(self) -> Result<(), Error> {
                self.walker.note(self.names);
                Ok(())
            }
        }
    )*};
}

walk_structs! { SerializeStruct SerializeStructVariant }
