//! Joins several errors into one message, in the format that Consul's clients expect.

/// Formats `errors` as a header with their count, followed by one line each.
pub fn multi_error(errors: &[String]) -> String {
    let mut message = match errors.len() {
        1 => "1 error occurred:".to_owned(),
        count => format!("{count} errors occurred:"),
    };
    for error in errors {
        message.push_str("\n\t* ");
        message.push_str(error);
    }
    message.push_str("\n\n");
    message
}
