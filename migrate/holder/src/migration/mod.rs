//! Arrival and hop.

pub(crate) mod arrival;
pub(crate) mod cleanup;
pub(crate) mod clock;
pub(crate) mod cpu;
pub(crate) mod dumper;
pub(crate) mod hop;
pub(crate) mod libraries;
pub(crate) mod quiet;
pub(crate) mod recall;
