//! Write-behind groups, while nodes, disks and origins fail.

mod dead_letters;
mod draining;
mod failing_disk;
mod full_disk;
mod outage;
mod poison;
mod restarts;
mod single_node;
mod three_nodes;
mod torture;
