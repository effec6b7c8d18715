//! What only nodes of the previous release send.

/// They send most edits under this name instead of [`NAME`](crate::editor::NAME).
pub(crate) const EDITOR_NAME: &str = "redis";
