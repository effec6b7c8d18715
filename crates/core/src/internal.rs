//! Items that only Larder's own crates need. They are not offered to users, and may change in any release.
