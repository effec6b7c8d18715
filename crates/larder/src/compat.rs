//! The names at the crate's root that its documentation no longer shows. Programs that use them keep compiling.

pub use larder_core::trace;

pub use crate::{
    facade::{encoding::*, events::*, serving::*, setup::*, untyped::*},
    store::typed_store_fn,
    typed::{TypedGroup, typed_loader_fn},
};
