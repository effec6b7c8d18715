//! Tests the node-to-node HTTP transport over real sockets.

mod contract;
mod foreign;
