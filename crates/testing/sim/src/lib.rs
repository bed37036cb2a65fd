//! Runs real agents on a simulated network, disk and clock.

#![allow(dead_code, reason = "nothing runs a cluster yet")]

mod checks;
mod machine;
mod network;
mod plan;
mod programs;
mod report;
mod world;
