//! The settings that shape answers, as configured and as validated.

pub(crate) mod options;
pub(crate) mod settings;
pub(crate) mod ttls;
