//! The simulator's history checkers, which the daemon's tests share. The simulator itself starts in `main.rs`.

pub mod check;
