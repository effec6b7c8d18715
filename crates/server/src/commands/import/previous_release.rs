//! Some nodes of 0.1.1 can neither save their values nor hand them over, so their upgrade is an import.

const VERSION: &str = "0.1.1";

/// Returns whether an import between Larder nodes of these versions is such an upgrade.
pub(super) fn is_upgrade(source_version: &str, target_version: &str) -> bool {
    source_version == VERSION && target_version != VERSION
}
