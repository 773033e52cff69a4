//! The processes and services of the host on which konsulctl runs.

pub(crate) mod child;
pub(crate) mod interrupt;
pub(crate) mod own_unit;
pub(crate) mod ports;
pub(crate) mod process;
pub(crate) mod program;
pub(crate) mod shutdown;
