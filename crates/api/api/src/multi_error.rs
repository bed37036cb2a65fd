//! Joins several errors into one message, in the format that Consul's clients expect.

/// Formats `errors` as a header with their count, followed by one line each.
pub fn multi_error(errors: &[String]) -> String {
    let header = match errors.len() {
        1 => "1 error occurred:".to_owned(),
        count => format!("{count} errors occurred:"),
    };
    let lines = errors.iter().map(|error| format!("\n\t* {error}"));
    std::iter::once(header).chain(lines).collect::<String>() + "\n\n"
}
