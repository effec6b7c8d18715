//! Former names of public items, hidden from the docs. They exist only to keep existing programs compiling.
//!
//! Each module here is re-exported by the public module of the same name. `cargo xtask api` fails if a name is lost.

#[cfg(feature = "journal")]
pub(crate) mod journal {
    #[doc(hidden)]
    pub use crate::journal::{
        DAMAGED_ITEMS_MAX as BAD_NAMED_MAX, DamagedItem as Bad, JournalItem as Met, RecordKey as Place,
    };
}

#[cfg(feature = "journal")]
#[doc(hidden)]
impl crate::behind::Behind {
    pub fn over(journal: crate::journal::Journal) -> Self {
        Self::from_journal(journal)
    }
}

#[cfg(feature = "journal")]
#[doc(hidden)]
impl crate::flush::Flusher {
    pub fn hurry(&mut self, now: tokio::time::Instant) {
        self.suspend_delay(now);
    }

    pub fn calm(&mut self) {
        self.resume_delay();
    }
}

// Programs may rely on this trait, which the compiler can't infer for the Redis clients inside.
#[cfg(feature = "redis")]
impl std::panic::UnwindSafe for crate::RedisOrigin {}
