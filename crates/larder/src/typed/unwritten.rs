//! Finds a field that a type reads but never writes, as with `#[serde(skip_serializing, default)]`. A group's writer
//! would get that field's default, and store it in the origin.
//!
//! A serializer hears nothing of such a field, but a deserializer is given the names of all fields of a struct. So the
//! value is decoded once more, by a deserializer that compares those names with the document's. It learns none for
//! fields with `skip`, for structs with `flatten`, and for enums with `tag` or `untagged`.

use std::{any::type_name, cell::RefCell, collections::BTreeSet, marker::PhantomData, mem::discriminant};

use serde::{
    Deserialize, Deserializer, Serialize,
    de::{
        DeserializeOwned, DeserializeSeed, EnumAccess, IntoDeserializer, MapAccess, VariantAccess, Visitor,
        value::{SeqDeserializer, StrDeserializer},
    },
    forward_to_deserialize_any,
};
use serde_json::{Error, Map, Value as Json, map};

use super::inspect::{has_struct, skips_conditionally};

type FieldNames = &'static [&'static str];

/// A field that some object of the document lacks.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AbsentField {
    /// The name of its struct or enum.
    owner: &'static str,
    /// Its name and its aliases.
    names: Vec<&'static str>,
}

impl AbsentField {
    /// A struct that is only read, as with `#[serde(from = "…")]`, may well have more fields than the one that is written.
    fn is_never_written(&self, value: &impl Serialize) -> bool {
        has_struct(value, self.owner) && !self.names.iter().any(|name| skips_conditionally(value, self.owner, name))
    }
}

/// Names a field that `encoded`, the JSON of `value`, would lack whatever the field held.
pub(super) fn find<V: Serialize + DeserializeOwned>(value: &V, encoded: &[u8]) -> Option<&'static str> {
    let document = serde_json::from_slice(encoded).ok()?;
    let absent = RefCell::default();
    // A type that only JSON's own deserializer can read ends the search early. What was found until then still counts.
    drop(V::deserialize(FieldProbe { json: &document, owner: "", absent: &absent }));
    absent.into_inner().into_iter().find(|field| field.is_never_written(value)).map(|field| field.names[0])
}

/// Decodes a part of the document.
#[derive(Clone, Copy)]
struct FieldProbe<'de> {
    json: &'de Json,
    /// The name of the innermost struct or enum.
    owner: &'static str,
    absent: &'de RefCell<BTreeSet<AbsentField>>,
}

impl<'de> FieldProbe<'de> {
    fn at(self, json: &'de Json) -> Self {
        Self { json, ..self }
    }

    fn visit<V: Visitor<'de>>(self, fields: FieldNames, visitor: V) -> Result<V::Value, Error> {
        match self.json {
            Json::Object(object) => {
                visitor.visit_map(ObjectProbe { object, entries: object.iter(), fields, value: self })
            }
            Json::Array(elements) => visitor.visit_seq(SeqDeserializer::new(elements.iter().map(|it| self.at(it)))),
            json => json.deserialize_any(visitor),
        }
    }
}

impl<'de> IntoDeserializer<'de, Error> for FieldProbe<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for FieldProbe<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.visit(&[], visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        owner: &'static str,
        fields: FieldNames,
        visitor: V,
    ) -> Result<V::Value, Error> {
        Self { owner, ..self }.visit(fields, visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.json.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value, Error> {
        // `RawValue` asks for its text under such a name.
        if name.starts_with('$') {
            return self.json.deserialize_newtype_struct(name, visitor);
        }
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        owner: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.json.as_object().and_then(|object| object.iter().next()) {
            Some((name, json)) => visitor.visit_enum(VariantProbe { name, content: Self { json, owner, ..self } }),
            None => self.json.deserialize_enum(owner, variants, visitor),
        }
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf
        unit unit_struct seq tuple tuple_struct map identifier ignored_any
    }
}

/// Decodes a struct or a map.
struct ObjectProbe<'de> {
    object: &'de Map<String, Json>,
    entries: map::Iter<'de>,
    /// The fields that have not been compared with the object yet.
    fields: FieldNames,
    /// Stands at the value of the last key.
    value: FieldProbe<'de>,
}

impl<'de> ObjectProbe<'de> {
    /// `K` is the enum that serde derives for a struct's keys. A field and its aliases decode to the same variant.
    fn note_absent_fields<K: Deserialize<'de>>(&mut self) {
        let fields = std::mem::take(&mut self.fields);
        // Other code, such as that for protobuf's JSON, leaves out empty fields without telling the serializer.
        if fields.is_empty() || !type_name::<K>().ends_with("::__Field") {
            return;
        }
        let variant = |name| K::deserialize(StrDeserializer::<Error>::new(name)).ok().map(|key| discriminant(&key));
        for &name in fields.iter().filter(|&&name| !self.object.contains_key(name)) {
            let field = variant(name);
            let names = Vec::from_iter(fields.iter().copied().filter(|&other| variant(other) == field));
            if !names.iter().any(|&name| self.object.contains_key(name)) {
                self.value.absent.borrow_mut().insert(AbsentField { owner: self.value.owner, names });
            }
        }
    }
}

impl<'de> MapAccess<'de> for ObjectProbe<'de> {
    type Error = Error;

    fn next_key<K: Deserialize<'de>>(&mut self) -> Result<Option<K>, Error> {
        self.note_absent_fields::<K>();
        self.next_key_seed(PhantomData)
    }

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        let Some((key, value)) = self.entries.next() else { return Ok(None) };
        self.value.json = value;
        // Only within an object does serde_json read a number from a string.
        Json::from_iter([(key, Json::Null)]).deserialize_map(FirstKey(seed))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.value)
    }
}

struct FirstKey<S>(S);

impl<'de, S: DeserializeSeed<'de>> Visitor<'de> for FirstKey<S> {
    type Value = Option<S::Value>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self::Value, A::Error> {
        object.next_key_seed(self.0)
    }
}

/// Decodes a variant that has content.
struct VariantProbe<'de> {
    name: &'de str,
    content: FieldProbe<'de>,
}

impl<'de> EnumAccess<'de> for VariantProbe<'de> {
    type Error = Error;
    type Variant = FieldProbe<'de>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), Error> {
        Ok((seed.deserialize(StrDeserializer::<Error>::new(self.name))?, self.content))
    }
}

impl<'de> VariantAccess<'de> for FieldProbe<'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Error> {
        self.visit(&[], visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: FieldNames, visitor: V) -> Result<V::Value, Error> {
        self.visit(fields, visitor)
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, time::Duration};

    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    #[expect(dead_code, reason = "nothing reads a field that is not written")]
    struct HiddenHash {
        #[serde(skip_serializing, default)]
        hash: String,
    }

    #[derive(Serialize, Deserialize)]
    enum Account {
        Guest,
        Local(HiddenHash),
        Pair(u8, HiddenHash),
        Remote {
            #[serde(skip_serializing)]
            token: Option<String>,
        },
    }

    fn unwritten<V: Serialize + DeserializeOwned>(value: &V) -> Option<&'static str> {
        find(value, &serde_json::to_vec(value).unwrap())
    }

    #[test]
    fn field_that_is_never_written_is_found_at_any_depth() {
        assert_eq!(unwritten(&HiddenHash::default()), Some("hash"));
        assert_eq!(unwritten(&BTreeMap::from([(7, vec![None, Some(HiddenHash::default())])])), Some("hash"));
        assert_eq!(unwritten(&(Account::Guest, Account::Local(HiddenHash::default()))), Some("hash"));
        assert_eq!(unwritten(&Account::Pair(1, HiddenHash::default())), Some("hash"));
        assert_eq!(unwritten(&Account::Remote { token: None }), Some("token"));
    }

    #[test]
    fn aliases_and_fields_that_are_left_out_while_empty_are_no_loss() {
        #[derive(Default, Serialize, Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Profile {
            #[serde(alias = "alias")]
            full_name: String,
            #[serde(alias = "address", skip_serializing_if = "Option::is_none")]
            home_page: Option<String>,
            #[serde(skip_serializing_if = "Option::is_none")]
            hash: Option<u8>,
            session_time: Duration,
            login: Option<HiddenHash>,
        }
        assert_eq!(unwritten(&Profile::default()), None);
        assert_eq!(unwritten(&Profile { login: Some(HiddenHash::default()), ..Profile::default() }), Some("hash"));
    }

    #[test]
    fn type_may_be_read_through_another_with_more_fields() {
        #[derive(Serialize, Deserialize)]
        #[serde(from = "AnyRelease")]
        struct RenamedUser {
            name: Option<String>,
        }
        #[derive(Deserialize)]
        struct AnyRelease {
            name: Option<String>,
            old_name: Option<String>,
        }
        impl From<AnyRelease> for RenamedUser {
            fn from(read: AnyRelease) -> Self {
                Self { name: read.name.or(read.old_name) }
            }
        }
        assert_eq!(unwritten(&RenamedUser { name: None }), None);
    }
}
