//! The tables that only a [`DaemonConfig`](super::DaemonConfig) holds, because a new field would break the programs
//! that construct a [`Config`](super::Config).

use super::{
    difference::Differences,
    kind::{Boolean, Nested},
    section::{Default, Key, Presence, Reader, Section, section},
};

section! {
    /// How operators watch the node.
    pub(crate) struct ObservabilityConfig {
        /// What the admin listener shows.
        console: ConsoleConfig = Nested::<ConsoleConfig>::new(), Default("{}");
    }
}

section! {
    /// What the console, `larder top` and the admin API show.
    pub(crate) struct ConsoleConfig {
        /// Whether the lists of hot keys hide the keys' text. Set it on every node if keys hold personal data or
        /// secrets.
        mask_keys: bool = Boolean, Default("false");
    }
}

impl std::default::Default for ObservabilityConfig {
    fn default() -> Self {
        Self { console: ConsoleConfig { mask_keys: false } }
    }
}
