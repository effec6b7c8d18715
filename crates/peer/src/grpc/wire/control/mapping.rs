//! States once, for both directions, how a core type corresponds to a protobuf message.
//!
//! A mapping lists the message's fields, each with its [`Format`]. `ttl as ttl_ms: Millis` says that the core's `ttl`
//! is the message's `ttl_ms`, in whole milliseconds. A mapping that omits a field or a variant of either side does not
//! compile. A message whose fields do not correspond one to one implements [`Format`] by hand.

use larder_core::Error;

/// A way to represent a core value in protobuf, with the limits that a received value must keep.
///
/// A protobuf message is its own format. [`fields`](super::fields) has the formats that many messages share.
pub(super) trait Format {
    type Core;
    type Wire;

    fn encode(value: &Self::Core) -> Self::Wire;

    /// Validates and converts a value from a peer.
    fn parse(wire: Self::Wire) -> Result<Self::Core, Error>;
}

/// Implements [`Format`] for a protobuf message. The core's side is a struct, or a pattern with its type.
///
/// ```text
/// message! { Granted <=> GrantedLock { fence: Fence, ttl as ttl_ms: LockTtl } }
/// message! { (group, key): (Arc<str>, Key) <=> GroupKey { group: Text, key: Key } }
/// ```
macro_rules! message {
    ($core:ident <=> $message:ident { $($name:ident $(as $field:ident)?: $format:ty),* $(,)? }) => {
        message!(@impl [$core { $($name),* }] $core, $message { $($name $(as $field)?: $format),* });
    };
    ($pattern:tt: $core:tt $(<$item:ty>)? <=> $message:ident $fields:tt) => {
        message!(@impl [$pattern] $core $(<$item>)?, $message $fields);
    };
    (@impl [$($pattern:tt)+] $core:ty, $message:ident $fields:tt) => {
        impl super::mapping::Format for proto::$message {
            type Core = $core;
            type Wire = Self;

            fn encode($($pattern)+: &$core) -> Self {
                super::mapping::encode_fields!($message $fields)
            }

            fn parse(message: Self) -> Result<$core, larder_core::Error> {
                super::mapping::parse_fields!(message, $message $fields);
                Ok($($pattern)+)
            }
        }
    };
}

/// Defines the two functions that convert between a core enum and a protobuf `oneof`. Each function is one `match`,
/// with an arm for every row, followed by the arms in the function's own braces.
///
/// ```text
/// Held { slots } <=> Held { slots: Slots };      // The row maps the message's fields.
/// Claim(claim) <=> Claim(claim);                 // The message has a `Format` of its own.
/// Scan { group } <=> Scan {}, header.group;      // `header.group()?` supplies a value that the message lacks.
/// ```
macro_rules! oneof {
    (
        $core:ident <=> $wire:ident {
            $($variant:ident $pattern:tt <=> $message:ident $fields:tt $(, $source:ident.$extra:ident)*;)*
        }
        $encode_vis:vis fn $encode:ident($value:ident: $value_type:ty) { $($encode_arms:tt)* }
        $parse_vis:vis fn $parse:ident($received:ident: $received_type:ty $(, $arg:ident: $arg_type:ty)?) {
            $($parse_arms:tt)*
        }
    ) => {
        $encode_vis fn $encode($value: $value_type) -> $wire {
            match $value {
                $($core::$variant $pattern => {
                    $(let _ = $extra;)*
                    // `into` boxes the message if the variant needs that.
                    $wire::$message(super::mapping::encode_fields!($message $fields).into())
                })*
                $($encode_arms)*
            }
        }

        $parse_vis fn $parse($received: $received_type $(, $arg: $arg_type)?) -> Result<$core, larder_core::Error> {
            Ok(match $received {
                $($wire::$message(message) => {
                    $(let $extra = $source.$extra()?;)*
                    let message: proto::$message = super::mapping::Unbox::unbox(message);
                    super::mapping::parse_fields!(message, $message $fields);
                    $core::$variant $pattern
                })*
                $($parse_arms)*
            })
        }
    };
}

/// Builds a message from the variables that its mapping names.
macro_rules! encode_fields {
    ($message:ident($name:ident)) => {
        <proto::$message as super::mapping::Format>::encode(&$name)
    };
    ($message:ident { $($name:ident $(as $field:ident)?: $format:ty),* $(,)? }) => {{
        $(let $name = <$format as super::mapping::Format>::encode(&$name);)*
        proto::$message { $($($field:)? $name),* }
    }};
}

/// Parses a message into the variables that its mapping names, or returns the first error.
macro_rules! parse_fields {
    ($received:ident, $message:ident($name:ident)) => {
        let $name = <proto::$message as super::mapping::Format>::parse($received)?;
    };
    ($received:ident, $message:ident { $($name:ident $(as $field:ident)?: $format:ty),* $(,)? }) => {
        let proto::$message { $($($field:)? $name),* } = $received;
        $(let $name = match <$format as super::mapping::Format>::parse($name) {
            Ok(value) => value,
            Err(error) => return Err(super::mapping::in_field(stringify!($name), &error)),
        };)*
    };
}

pub(super) use {encode_fields, message, oneof, parse_fields};

/// Adds the name of the rejected field to a format's error.
#[cold]
pub(super) fn in_field(name: &str, error: &Error) -> Error {
    Error::new(error.kind(), format!("{name}: {}", error.message()))
}

/// Lets a row ignore whether the generated `oneof` boxes its message, as it does for large ones.
pub(super) trait Unbox<M> {
    fn unbox(self) -> M;
}

impl<M> Unbox<M> for M {
    fn unbox(self) -> M {
        self
    }
}

impl<M> Unbox<M> for Box<M> {
    fn unbox(self) -> M {
        *self
    }
}
