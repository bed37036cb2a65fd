//! Shows the progress of long work on standard error, if that is a terminal. Dropping a
//! [`ProgressBar`] erases its line, which must happen before anything else is printed.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

/// Shows the elapsed time of work that cannot be measured.
pub(super) fn spinner(message: &'static str) -> ProgressBar {
    start(ProgressBar::no_length(), "{spinner} {elapsed} {msg}", message)
}

/// Counts the bytes of a download, whose size is not known.
pub(super) fn download(message: &'static str) -> ProgressBar {
    start(ProgressBar::no_length(), "{spinner} {msg}: {decimal_bytes}", message)
}

/// Counts the bytes of an upload.
pub(super) fn upload(message: &'static str, total_bytes: u64) -> ProgressBar {
    let template = "{spinner} {msg} {bar:24} {decimal_bytes} of {decimal_total_bytes}";
    start(ProgressBar::new(total_bytes), template, message)
}

/// Counts up to `total` items.
pub(super) fn items(message: &'static str, total: usize) -> ProgressBar {
    start(ProgressBar::new(total as u64), "{spinner} {msg} {bar:24} {pos} of {len}", message)
}

fn start(progress: ProgressBar, template: &str, message: &'static str) -> ProgressBar {
    progress.set_style(ProgressStyle::with_template(template).expect("the template is valid"));
    progress.set_message(message);
    // Redrawing takes a thread, which a script does not need.
    if !progress.is_hidden() {
        progress.enable_steady_tick(REDRAW_INTERVAL);
    }
    progress
}
