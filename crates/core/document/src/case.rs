//! The spelling of a name in files, given its spelling in the HTTP API.

/// Converts an HTTP API name to its spelling in files: `TLSSkipVerify` becomes `tls_skip_verify`.
pub fn snake_case(name: &str) -> String {
    let mut key = String::new();
    for (index, ch) in name.char_indices() {
        let before = &name[..index];
        let after = &name[index + ch.len_utf8()..];
        // In `TLSSkip`, the second `S` starts a new word because a lowercase letter follows it.
        let ends_acronym =
            before.ends_with(char::is_uppercase) && after.starts_with(char::is_lowercase);
        if ch.is_uppercase() && (before.ends_with(char::is_lowercase) || ends_acronym) {
            key.push('_');
        }
        key.push(ch.to_ascii_lowercase());
    }
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_and_acronyms_are_separated() {
        assert_eq!(snake_case("ID"), "id");
        assert_eq!(snake_case("ServiceID"), "service_id");
        assert_eq!(snake_case("TLSSkipVerify"), "tls_skip_verify");
    }

    #[test]
    fn characters_of_several_bytes_are_kept() {
        assert_eq!(snake_case("CaféName"), "café_name");
    }
}
