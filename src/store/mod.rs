//! The replicated state.

pub mod catalog;
