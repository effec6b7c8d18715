//! Walks a value as a serializer would, to find data that a format would silently corrupt, such as NaN in JSON.

use serde::{
    Serialize, Serializer,
    de::{Error as _, value::Error},
    ser,
};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    /// Writes NaN and the infinities as `null`.
    Json,
    /// Has no field names, so a field that is left out shifts the others.
    #[cfg_attr(not(feature = "postcard"), expect(dead_code, reason = "only postcard is such a format"))]
    Positional,
    /// Like JSON, but has no struct of this name.
    WithoutStruct(&'static str),
    /// Like JSON, but can't leave out one field of the struct `owner`.
    WithField { owner: &'static str, field: &'static str, is_in_owner: bool },
}

/// Fails if `format` would not keep all of `value`.
pub(super) fn check(value: &(impl Serialize + ?Sized), format: Format) -> Result<(), Error> {
    value.serialize(format)
}

/// Returns whether `value` has a struct, or an enum's variant with named fields, whose type has this name.
pub(super) fn has_struct(value: &impl Serialize, name: &'static str) -> bool {
    check(value, Format::WithoutStruct(name)).is_err()
}

/// Returns whether `skip_serializing_if` leaves a field out of a struct in `value` whose type has the name `owner`.
pub(super) fn skips_conditionally(value: &impl Serialize, owner: &'static str, field: &'static str) -> bool {
    check(value, Format::WithField { owner, field, is_in_owner: false }).is_err()
}

impl Format {
    fn enter_struct(self, name: &str) -> Result<Self, Error> {
        match self {
            Self::WithoutStruct(unwanted) if unwanted == name => Err(Error::custom(name)),
            Self::WithField { owner, field, .. } => Ok(Self::WithField { owner, field, is_in_owner: owner == name }),
            _ => Ok(self),
        }
    }

    fn check_skipped(self, field: &str) -> Result<(), Error> {
        match self {
            Self::WithField { field: needed, is_in_owner: true, .. } if needed == field => Err(Error::custom(field)),
            Self::Positional => Err(Error::custom(format_args!(
                "the field `{field}` is left out, which postcard can't read back: remove `skip_serializing_if`"
            ))),
            _ => Ok(()),
        }
    }
}

/// Implements the methods that have nothing to check.
macro_rules! accept {
    ($($method:ident($($argument:ty),*);)* => $output:ty, $result:expr) => {$(
        fn $method(self, $(_: $argument),*) -> Result<$output, Error> {
            Ok($result(self))
        }
    )*};
}

impl Serializer for Format {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    accept! {
        serialize_bool(bool); serialize_char(char); serialize_str(&str); serialize_bytes(&[u8]);
        serialize_i8(i8); serialize_i16(i16); serialize_i32(i32); serialize_i64(i64); serialize_i128(i128);
        serialize_u8(u8); serialize_u16(u16); serialize_u32(u32); serialize_u64(u64); serialize_u128(u128);
        serialize_none(); serialize_unit(); serialize_unit_struct(&'static str);
        serialize_unit_variant(&'static str, u32, &'static str);
        => (), |_| ()
    }

    accept! {
        serialize_seq(Option<usize>); serialize_map(Option<usize>); serialize_tuple(usize);
        serialize_tuple_struct(&'static str, usize);
        serialize_tuple_variant(&'static str, u32, &'static str, usize);
        => Self, std::convert::identity
    }

    fn serialize_struct(self, name: &str, _: usize) -> Result<Self, Error> {
        self.enter_struct(name)
    }

    fn serialize_struct_variant(self, name: &str, _: u32, _: &str, _: usize) -> Result<Self, Error> {
        self.enter_struct(name)
    }

    fn serialize_f32(self, number: f32) -> Result<(), Error> {
        self.serialize_f64(number.into())
    }

    fn serialize_f64(self, number: f64) -> Result<(), Error> {
        if self == Self::Json && !number.is_finite() {
            return Err(Error::custom(format_args!("JSON has no {number}: use an Option, or the postcard encoding")));
        }
        Ok(())
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<(), Error> {
        check(value, self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Result<(), Error> {
        check(value, self)
    }

    fn serialize_newtype_variant<T>(self, _: &'static str, _: u32, _: &'static str, value: &T) -> Result<(), Error>
    where
        T: Serialize + ?Sized,
    {
        check(value, self)
    }

    fn is_human_readable(&self) -> bool {
        !matches!(self, Self::Positional)
    }
}

/// Implements the traits for the parts of a compound value.
macro_rules! check_parts {
    ($($name:ident { $($method:ident($($label:ty)?)),* $(; $skip:ident)? })*) => {$(
        impl ser::$name for Format {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $(_: $label,)? part: &T) -> Result<(), Error> {
                check(part, *self)
            })*

            $(fn $skip(&mut self, field: &'static str) -> Result<(), Error> {
                self.check_skipped(field)
            })?

            fn end(self) -> Result<(), Error> {
                Ok(())
            }
        }
    )*};
}

check_parts! {
    SerializeSeq { serialize_element() }
    SerializeTuple { serialize_element() }
    SerializeTupleStruct { serialize_field() }
    SerializeTupleVariant { serialize_field() }
    SerializeMap { serialize_key(), serialize_value() }
    SerializeStruct { serialize_field(&'static str); skip_field }
    SerializeStructVariant { serialize_field(&'static str); skip_field }
}
