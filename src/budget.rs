//! The admission policy: the memory and the connections that clients may take, and the reports of a shortage.

pub(crate) mod connection_slots;
pub(crate) mod memory;
pub(crate) mod pressure;
