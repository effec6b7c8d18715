//! Former names of public items, hidden from the docs. They exist only to keep existing programs compiling.
//!
//! Each module here is re-exported by the public module of the same name. `cargo xtask api` fails if a name is lost.

pub(crate) mod limits {
    #[doc(hidden)]
    pub use crate::grpc::limits::{
        DISPATCH_BATCH_DIVISOR as HANDED_PART, DISPATCH_BATCH_MAX as HANDED_MAX, DISPATCH_BATCH_MIN as HANDED_MIN,
        FRAMES_PER_POLL_MAX as FRAMES_A_TURN, REQUEST_FRAME_LEN_MAX as ASKER_FRAME_LEN_MAX,
        RESPONSE_FRAME_LEN_MAX as ANSWERER_FRAME_LEN_MAX,
    };
}

pub(crate) mod status {
    #[doc(hidden)]
    pub use crate::grpc::status::CLIENT_ONLY_ERRORS as OF_CLIENTS;
}
