//! Gets: one load per key, hot copies, and origins and owners that fail.

mod batches;
mod broken_keys;
mod failures;
mod fills;
mod leases;
mod load_lock;
mod one_load;
mod overload;
mod overtaken_loads;
mod pauses;
mod poison;
mod private_values;
mod reads;
mod stand_ins;
