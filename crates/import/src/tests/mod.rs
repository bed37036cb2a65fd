//! Tests that read files in Consul's formats. `files` and `records` build those.

mod bolt;
mod files;
mod log;
mod records;
mod server;

#[track_caller]
fn assert_contains(value: &impl std::fmt::Display, part: &str) {
    let text = value.to_string();
    assert!(text.contains(part), "{text:?} lacks {part:?}");
}
