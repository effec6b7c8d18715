//! The coincidences that `docs/internals/races.md` lists. Each test asserts that a guarantee is broken. When a race is
//! fixed, its test fails, and its row on that page can be removed.

mod behind;
mod splits;

use crate::{replicated::*, *};
