//! Describes a type without having a value of it, by watching what it asks of a deserializer.
//!
//! Each part of the type gets a run of its own, which follows one path of fields, variants and elements, notes what is
//! asked for at its end, and fails. No value is ever made up, so a type that validates its input is no obstacle.
//!
//! A run can't see into what serde buffers (`flatten`, `tag` and `untagged`), nor past the first element of a tuple.

use std::{any::type_name, cell::Cell, collections::HashMap};

use serde::{
    Deserializer,
    de::{
        DeserializeOwned, DeserializeSeed, EnumAccess, Error as _, MapAccess, SeqAccess, VariantAccess, Visitor,
        value::{BorrowedStrDeserializer, Error},
    },
};

/// How deep the search goes, which bounds its stack. Deeper parts count as hidden.
const DEPTH_MAX: usize = 128;

/// How long a description gets, which bounds the time to open a group. Further parts count as hidden.
const TEXT_LEN_MAX: usize = 1 << 20;

type Names = &'static [&'static str];

#[derive(Default)]
pub(super) struct Definition {
    /// Has no names of types, so that renaming or moving a type keeps its values.
    pub(super) text: String,
    pub(super) has_hidden_parts: bool,
    /// Numbers the containers that have been described. A repetition refers to the number, which ends a recursion.
    described: HashMap<(&'static str, String), usize>,
}

pub(super) fn describe<V: DeserializeOwned>(is_human_readable: bool) -> Definition {
    let find = |path: &[usize]| {
        let found = Cell::new(None);
        // The run fails on purpose.
        drop(V::deserialize(PathProbe { path, is_human_readable, is_variant: false, found: &found }));
        found.take()
    };
    let mut definition = Definition::default();
    definition.text.push_str(if is_human_readable { "text " } else { "binary " });
    definition.add(&find, &mut Vec::new());
    definition
}

impl Definition {
    fn add(&mut self, find: &dyn Fn(&[usize]) -> Option<TypePart>, path: &mut Vec<usize>) {
        let is_within_limits = path.len() < DEPTH_MAX && self.text.len() < TEXT_LEN_MAX;
        let Some(part) = is_within_limits.then(|| find(path)).flatten() else {
            self.has_hidden_parts = true;
            self.text.push('?');
            return;
        };
        if let Some(visitor) = part.visitor {
            let next = self.described.len();
            let number = *self.described.entry((visitor, part.label.clone())).or_insert(next);
            if number != next {
                self.text.push_str(&format!("#{number}"));
                return;
            }
        }
        self.text.push_str(&part.label);
        for child in 0..part.children {
            self.text.push('(');
            path.push(child);
            self.add(find, path);
            path.pop();
            self.text.push(')');
        }
    }
}

/// What a type asks for at the end of a path.
struct TypePart {
    label: String,
    children: usize,
    /// The type of a container's visitor, which identifies the container within this program.
    visitor: Option<&'static str>,
}

/// Follows `path`, in which each step is the index of a child.
#[derive(Clone, Copy)]
struct PathProbe<'a> {
    path: &'a [usize],
    is_human_readable: bool,
    /// Whether this is the content of a variant. The visitors of an enum's variants all have one name.
    is_variant: bool,
    found: &'a Cell<Option<TypePart>>,
}

impl<'a> PathProbe<'a> {
    fn end_at_leaf<T>(self, label: &str) -> Result<T, Error> {
        self.found.set(Some(TypePart { label: label.into(), children: 0, visitor: None }));
        Err(end_of_run())
    }

    /// Steps into the container that `V` visits, or notes the container if the path ends here.
    fn enter<V>(self, label: String, children: usize, names: Names) -> Result<ChildProbe<'a>, Error> {
        let Some((&index, path)) = self.path.split_first() else {
            let visitor = (!self.is_variant).then(type_name::<V>);
            self.found.set(Some(TypePart { label, children, visitor }));
            return Err(end_of_run());
        };
        Ok(ChildProbe { index, names, probe: Self { path, is_variant: false, ..self }, is_spent: false })
    }
}

fn end_of_run() -> Error {
    Error::custom("only the type is being examined")
}

macro_rules! leaves {
    ($($method:ident $label:literal)*) => {$(
        fn $method<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
            self.end_at_leaf($label)
        }
    )*};
}

impl<'de> Deserializer<'de> for PathProbe<'_> {
    type Error = Error;

    leaves! {
        deserialize_bool "bool" deserialize_char "char" deserialize_f32 "f32" deserialize_f64 "f64"
        deserialize_i8 "i8" deserialize_i16 "i16" deserialize_i32 "i32" deserialize_i64 "i64" deserialize_i128 "i128"
        deserialize_u8 "u8" deserialize_u16 "u16" deserialize_u32 "u32" deserialize_u64 "u64" deserialize_u128 "u128"
        deserialize_str "string" deserialize_string "string" deserialize_bytes "bytes" deserialize_byte_buf "bytes"
        deserialize_unit "unit" deserialize_identifier "name" deserialize_ignored_any "ignored"
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(end_of_run())
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, _: V) -> Result<V::Value, Error> {
        self.end_at_leaf("unit")
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self.enter::<V>("option".into(), 1, &[])?.probe)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self.enter::<V>("newtype".into(), 1, &[])?.probe)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(self.enter::<V>("list".into(), 1, &[])?)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        // The second child stands for all elements that a run can't reach.
        visitor.visit_seq(self.enter::<V>(format!("tuple of {len}"), len.min(2), &[])?)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        // A derived visitor asks for a map only if its struct has `flatten`. Serde never names a field there that is
        // left out while it is empty, so the struct's size is the only sign of it.
        let has_flatten = type_name::<V>().contains("::__Visitor");
        let label = if has_flatten { format!("struct of {} bytes", size_of::<V::Value>()) } else { "map".into() };
        visitor.visit_map(self.enter::<V>(label, 2, &[])?)
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, fields: Names, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(self.enter::<V>(format!("struct {}", fields.join(",")), fields.len(), fields)?)
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, variants: Names, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_enum(self.enter::<V>(format!("enum {}", variants.join(",")), variants.len(), variants)?)
    }

    fn is_human_readable(&self) -> bool {
        self.is_human_readable
    }
}

/// Offers a container's visitor the one child that the path leads to.
struct ChildProbe<'a> {
    index: usize,
    /// The container's fields or variants.
    names: Names,
    probe: PathProbe<'a>,
    is_spent: bool,
}

impl<'a> ChildProbe<'a> {
    /// Fails the second time, because a visitor may ignore a child's error and carry on.
    fn take(&mut self) -> Result<PathProbe<'a>, Error> {
        let was_spent = std::mem::replace(&mut self.is_spent, true);
        if was_spent { Err(end_of_run()) } else { Ok(self.probe) }
    }

    fn name<'de, S: DeserializeSeed<'de>>(&self, seed: S) -> Result<S::Value, Error> {
        let name = self.names.get(self.index).filter(|_| !self.is_spent).ok_or_else(end_of_run)?;
        seed.deserialize(BorrowedStrDeserializer::new(name))
    }
}

impl<'de> SeqAccess<'de> for ChildProbe<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        if self.index > 0 {
            return Err(end_of_run());
        }
        seed.deserialize(self.take()?).map(Some)
    }
}

impl<'de> MapAccess<'de> for ChildProbe<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.name(seed).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.take()?)
    }

    /// A map asks for whole entries, so its values can be reached without a valid key.
    fn next_entry_seed<K, V>(&mut self, key: K, value: V) -> Result<Option<(K::Value, V::Value)>, Error>
    where
        K: DeserializeSeed<'de>,
        V: DeserializeSeed<'de>,
    {
        let probe = self.take()?;
        if self.names.is_empty() && self.index == 0 {
            key.deserialize(probe)?;
        } else {
            value.deserialize(probe)?;
        }
        Err(end_of_run())
    }
}

impl<'de, 'a> EnumAccess<'de> for ChildProbe<'a> {
    type Error = Error;
    type Variant = PathProbe<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), Error> {
        Ok((self.name(seed)?, self.probe))
    }
}

impl<'de> VariantAccess<'de> for PathProbe<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        self.end_at_leaf("unit")
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        Self { is_variant: true, ..self }.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value, Error> {
        Self { is_variant: true, ..self }.deserialize_struct("", fields, visitor)
    }
}
