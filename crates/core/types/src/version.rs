//! Versions of Consul: the one that herald reports, and those that other agents advertise.

/// The Consul version that herald reports by default. Clients compare it with the version that
/// introduced a feature, so this is the newest version with which the tests against real clients
/// pass.
pub const CONSUL_VERSION: Build = Build { major: 2, minor: 1, patch: 0 };

/// The key of a node's metadata that holds the Consul version of its agent (Consul 1.16.1).
pub const VERSION_KEY: &str = "consul-version";

/// A release version, such as `1.8.7`. Older releases compare as less.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{major}.{minor}.{patch}")]
pub struct Build {
    /// Major version.
    pub major: u32,
    /// Minor version.
    pub minor: u32,
    /// Patch version.
    pub patch: u32,
}

impl Build {
    /// Finds the first `major.minor.patch` anywhere in `text`.
    pub fn find(text: &str) -> Option<Self> {
        let mut rest = text;
        loop {
            let number_start = rest.find(|character: char| character.is_ascii_digit())?;
            rest = rest.get(number_start..)?;
            if let Some([major, minor, patch]) = three_numbers(rest) {
                return Some(Self {
                    major: major.parse().ok()?,
                    minor: minor.parse().ok()?,
                    patch: patch.parse().ok()?,
                });
            }
            // Skip the whole number, so that a match cannot start in the middle of it.
            let number_end = rest.find(|character: char| !character.is_ascii_digit())?;
            rest = rest.get(number_end..)?;
        }
    }
}

/// Splits off three dot-separated numbers from the start of `text`.
fn three_numbers(text: &str) -> Option<[&str; 3]> {
    let (major, rest) = digits(text)?;
    let (minor, rest) = digits(rest.strip_prefix('.')?)?;
    let (patch, _) = digits(rest.strip_prefix('.')?)?;
    Some([major, minor, patch])
}

/// Splits `text` into its leading digits, at least one, and the rest.
fn digits(text: &str) -> Option<(&str, &str)> {
    let end = text.find(|character: char| !character.is_ascii_digit());
    let (digits, rest) = text.split_at_checked(end.unwrap_or(text.len()))?;
    (!digits.is_empty()).then_some((digits, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn build_version_is_found_anywhere_in_the_text_and_ordered_numerically() {
        let build = |major, minor, patch| Some(Build { major, minor, patch });
        for (text, expected) in [
            ("1.8.7:", build(1, 8, 7)),
            ("v1.10.0+ent", build(1, 10, 0)),
            ("7 and 1.2.3", build(1, 2, 3)),
            ("1.2.3.4", build(1, 2, 3)),
            ("1.2. 3.4.5", build(3, 4, 5)),
            // U+0663 is the Arabic-Indic digit three, which is not an ASCII digit.
            ("\u{663}.1.2", None),
            ("1..2.3", None),
            ("1.2", None),
            ("", None),
        ] {
            assert_eq!(Build::find(text), expected, "{text}");
        }
        assert!(build(0, 8, 5) < build(0, 10, 0));
    }
}
