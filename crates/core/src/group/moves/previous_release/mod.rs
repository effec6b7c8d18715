//! Moves values to and from a node of the previous release.
//!
//! Without copies, such a node pushes its entries instead of offering them, and expects pushes (`pushes.rs`). It reads
//! single entries, and the large values of any page, with gets (`gets.rs`).

mod gets;
mod pushes;

pub(in crate::group) use self::gets::{answer_get, get_values, into_response, omit_large_values};
pub(crate) use self::pushes::{PushSource, accept_piece, accept_push, push_offer};
pub(super) use self::{
    gets::{fetch_keys, peek},
    pushes::{PushedPieces, wait_for_pushes},
};
