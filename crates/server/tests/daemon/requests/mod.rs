//! What clients see when they read and write through a cluster.

mod downstream;
mod faults;
mod grpc;
mod keys;
mod one_load;
mod reads;
mod writes;
