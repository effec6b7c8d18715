//! The public modules, which sort the less common types by subject, so that the crate's first page stays short.

/// How the keys and values of a [`GroupOf`](crate::GroupOf) become bytes.
pub mod encoding {
    #[cfg(feature = "postcard")]
    pub use crate::typed::Postcard;
    pub use crate::typed::{AsKey, Encoding, GroupKey, Json, KeyBuffer, Parts, Shape};
}

/// What [`GroupOf::events`](crate::GroupOf::events) reports.
pub mod events {
    pub use larder_core::group::Event;

    pub use crate::typed::Events;
}

/// The services and tokens with which a node becomes a part of your own server.
pub mod serving {
    pub use larder_peer::grpc::PeerEndpoint;
    #[cfg(feature = "tls")]
    pub use larder_peer::security::{Permission, Token};

    #[cfg(feature = "tower")]
    pub use crate::layer::{CacheBody, CacheService};
}

/// Further settings for the builders, and the parts of a node that you can replace.
pub mod setup {
    pub use larder_core::{
        Clock, GroupConfig, LockService, Locks, Member, Members, Membership, Ring, Transport, store::Policy,
    };

    pub use crate::clock::SystemClock;
}

/// Groups whose keys and values are bytes, with the traits for their loaders and writers. Use these for the built-in
/// origins, or to see versions and ages.
pub mod untyped {
    pub use larder_core::{
        Answer, Change, Key, LoadRequest, Loaded, Loader, Outcome, Store, Update, Value, Version,
        store::{Tag, TagList, Tags},
    };

    pub use crate::{
        group::{Group, GroupBuilder},
        loader::{LoaderFn, loader_fn},
        store::{StoreFn, store_fn},
    };
}
