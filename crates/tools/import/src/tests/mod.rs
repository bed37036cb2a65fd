//! Tests that read files in Consul's formats. `files` and `records` build those.

mod agent;
mod auth_methods;
mod bolt;
mod commands;
mod connect_ca;
mod directory;
mod files;
mod left_out;
mod log;
mod records;
mod rows;
mod server;

#[track_caller]
fn assert_contains(value: &impl std::fmt::Display, part: &str) {
    let text = value.to_string();
    assert!(text.contains(part), "{text:?} lacks {part:?}");
}
