//! Conventions of the components that register instances on behalf of another system, such as a
//! container engine.

/// The key of a service's metadata that names the system from which it came.
pub const META_KEY: &str = "external-source";

/// The name of the service that reports what could not be registered. It has one instance for each
/// such container or Kubernetes Service. The instance's tag is the intended service name, and its
/// check has a warning whose output gives the reason.
pub const SKIPPED_SERVICE: &str = "herald-skipped";

/// Splits a list of tags at commas. `\,` stands for a comma in a tag.
pub fn split_tags(list: &str) -> Vec<String> {
    let mut tags: Vec<String> = Vec::new();
    for part in list.split(',') {
        if let Some(previous) = tags.last_mut()
            && previous.ends_with('\\')
        {
            // The comma was escaped, so it replaces the backslash and the tag continues.
            previous.pop();
            previous.push(',');
            previous.push_str(part);
        } else {
            tags.push(part.to_owned());
        }
    }
    tags.iter().map(|tag| tag.trim().to_owned()).filter(|tag| !tag.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn escaped_comma_stays_in_its_tag() {
        assert_eq!(super::split_tags(r"a, b\,c\,,,d"), ["a", "b,c,", "d"]);
    }
}
