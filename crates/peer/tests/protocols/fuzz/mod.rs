//! Fuzzes the peer protocol by sending seeded mutations of a corpus to a real server and a real link.
//!
//! Each case is a [script](script::Script) of what one side of an exchange sends. The other side must respond correctly
//! or end the exchange with a reason. It must also keep serving other peers, never panic and use bounded memory.
//!
//! `cargo xtask fuzz peer` runs more cases than the regular tests. A failing case is printed in corpus format, with its
//! seed.
//!
//! [`groupcache`] and [`client_calls`] fuzz the crate's other protocols, and belong to `cargo xtask fuzz parsers`.

mod client_calls;
mod corrupting_stream;
mod groupcache;
mod hostile_requester;
mod hostile_responder;
mod memory;
mod mutate;

mod run;
mod script;

#[global_allocator]
static ALLOCATOR: peak_alloc::PeakAlloc = peak_alloc::PeakAlloc;
