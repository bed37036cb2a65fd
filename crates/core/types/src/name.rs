//! Names: of nodes, services, checks and datacenters.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::str::FromStr;
use std::sync::Arc;

/// Maximum length of a node or service name in bytes. Leaves space for `.service.<dc>.<domain>`
/// within the 255 bytes of a domain name (RFC 1035 §2.3.4).
const MAX_NAME_BYTES: usize = 180;
/// Maximum length of a DNS label in bytes (RFC 1035 §2.3.4).
const MAX_LABEL_BYTES: usize = 63;
/// Maximum length of a service or check ID in bytes.
const MAX_ID_BYTES: usize = 1024;

/// Names that machines look up on their own, in every domain of their search list: to find a web
/// proxy, an IPv6 router (RFC 5214 §8.3.2), or themselves (RFC 6761 §6.3).
const RESERVED_SERVICE_NAMES: [&str; 3] = ["wpad", "isatap", "localhost"];

/// The string is not a valid name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The name is empty.
    #[error("{what} is empty")]
    Empty {
        /// The kind of name, such as `service name`.
        what: &'static str,
    },
    /// The name is longer than herald accepts.
    #[error("{what} has {bytes} bytes, at most {max} are allowed")]
    Length {
        /// The kind of name.
        what: &'static str,
        /// Actual length in bytes.
        bytes: usize,
        /// Maximum length in bytes.
        max: usize,
    },
    /// A dot-separated label is empty or too long, so no DNS query could contain the name.
    #[error(
        "{what} {name:?} has a label of {bytes} bytes, 1 to 63 are allowed (RFC 1035 section 2.3.4)"
    )]
    Label {
        /// The kind of name.
        what: &'static str,
        /// The rejected input.
        name: String,
        /// Length of the label, in bytes.
        bytes: usize,
    },
    /// No service may be registered under this name.
    #[error(
        "service name {name:?} is reserved: machines that have the service domain in their search \
         list would send their traffic to it"
    )]
    Reserved {
        /// The rejected input.
        name: String,
    },
}

impl ServiceName {
    /// Checks that a service may be registered under this name. Parsing accepts reserved names,
    /// because a client may query them, and a catalog written by an older release or by other
    /// software may contain them.
    ///
    /// # Errors
    /// [`NameError::Reserved`].
    pub fn reject_reserved(&self) -> Result<(), NameError> {
        let is_same = |reserved: &&str| reserved.eq_ignore_ascii_case(self.as_str());
        if RESERVED_SERVICE_NAMES.iter().any(is_same) {
            return Err(NameError::Reserved { name: self.to_string() });
        }
        Ok(())
    }

    /// Returns whether this is the service that lists the servers. Only the leader may register it,
    /// since programs and the NS records of the DNS zone treat its instances as servers.
    pub fn is_servers(&self) -> bool {
        self.as_str().eq_ignore_ascii_case(crate::SERVERS_SERVICE)
    }
}

/// Whether `text` is a single host name label of letters, digits and hyphens, as Consul expects.
///
/// Other names are legal in the catalog and in DNS, but deserve a warning.
pub fn is_dns_label(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
    (1..=MAX_LABEL_BYTES).contains(&text.len()) && text.bytes().all(is_allowed)
}

fn validate_length(what: &'static str, text: &str, max: usize) -> Result<(), NameError> {
    match text.len() {
        0 => Err(NameError::Empty { what }),
        bytes if bytes > max => Err(NameError::Length { what, bytes, max }),
        _ => Ok(()),
    }
}

fn validate_labels(what: &'static str, text: &str) -> Result<(), NameError> {
    validate_length(what, text, MAX_NAME_BYTES)?;
    let is_bad_label = |label: &&str| !(1..=MAX_LABEL_BYTES).contains(&label.len());
    match text.split('.').find(is_bad_label) {
        None => Ok(()),
        Some(label) => Err(NameError::Label { what, name: text.to_owned(), bytes: label.len() }),
    }
}

/// Compares ASCII case-insensitively, eight bytes at a time. Lists in responses are sorted in this
/// order.
fn compare_folded(left: &str, right: &str) -> Ordering {
    let mut left_rest = left.as_bytes();
    let mut right_rest = right.as_bytes();
    while let Some((left_word, left_next)) = left_rest.split_first_chunk()
        && let Some((right_word, right_next)) = right_rest.split_first_chunk()
    {
        let order = fold_word(*left_word).cmp(&fold_word(*right_word));
        if order.is_ne() {
            return order;
        }
        left_rest = left_next;
        right_rest = right_next;
    }

    // One side has fewer than eight bytes left. Compare the next eight bytes, padded with zeros. If
    // they are equal, the shorter string is a prefix of the longer one.
    first_word(left_rest).cmp(&first_word(right_rest)).then_with(|| left.len().cmp(&right.len()))
}

/// Returns the first eight bytes, zero-padded and case-folded, as an integer: see [`fold_word`].
fn first_word(bytes: &[u8]) -> u64 {
    if let Some(word) = bytes.first_chunk() {
        return fold_word(*word);
    }

    let mut word = [0; 8];
    // Copy two overlapping halves: a byte loop takes several times as long.
    if let Some(first) = bytes.first_chunk::<4>()
        && let Some(last) = bytes.last_chunk::<4>()
    {
        let offset = bytes.len() - 4;
        word[..4].copy_from_slice(first);
        word[offset..offset + 4].copy_from_slice(last);
    } else {
        for (target, byte) in word.iter_mut().zip(bytes) {
            *target = *byte;
        }
    }
    fold_word(word)
}

/// Converts eight bytes to ASCII lower case and returns them as an integer that sorts the same way.
///
/// Names are compared at every step of an ordered map lookup. With a loop over single bytes, this
/// comparison took a third of the time needed to apply a catalog change.
fn fold_word(bytes: [u8; 8]) -> u64 {
    // Multiplying a byte by `ONES` repeats it in all eight bytes.
    const ONES: u64 = 0x0101_0101_0101_0101;
    const HIGH_BITS: u64 = 0x80 * ONES;
    const CAPITAL_A: u64 = 0x41;
    const CAPITAL_Z: u64 = 0x5a;

    let word = u64::from_be_bytes(bytes);
    // Clear each byte's high bit, so that the additions cannot carry into the next byte.
    let low = word & !HIGH_BITS;
    // Set the high bit of each byte that is at least `A`, and of each that is above `Z`.
    let from_a = low + (0x80 - CAPITAL_A) * ONES;
    let above_z = low + (0x7f - CAPITAL_Z) * ONES;
    // `!word` excludes non-ASCII bytes, whose low seven bits may look like a capital.
    let capitals = from_a & !above_z & !word & HIGH_BITS;
    // Shifting 0x80 right by two gives 0x20, the ASCII case bit.
    word | (capitals >> 2)
}

// Defines a case-insensitive name type. `$what` names it in errors, and `$check` validates it.
macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $what:literal, $check:expr) => {
        $(#[$doc])*
        #[derive(Clone)]
        pub struct $name(Arc<str>);

        impl $name {
            /// Returns the name as it was registered.
            pub fn as_str(&self) -> &str {
                &self.0
            }

            /// Returns the name in ASCII lower case, the key used by DNS lookups.
            pub fn folded(&self) -> Box<[u8]> {
                self.0.as_bytes().to_ascii_lowercase().into()
            }

            /// Whether both names are equal including case, so that one allocation can serve both.
            pub fn same_spelling(&self, other: &Self) -> bool {
                Arc::ptr_eq(&self.0, &other.0) || self.0 == other.0
            }
        }

        impl FromStr for $name {
            type Err = NameError;
            fn from_str(text: &str) -> Result<Self, NameError> {
                let check: fn(&'static str, &str) -> Result<(), NameError> = $check;
                check($what, text)?;
                Ok(Self(text.into()))
            }
        }

        impl PartialEq for $name {
            fn eq(&self, other: &Self) -> bool {
                self.0.eq_ignore_ascii_case(&other.0)
            }
        }
        impl Eq for $name {}
        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }
        impl Ord for $name {
            fn cmp(&self, other: &Self) -> Ordering {
                compare_folded(&self.0, &other.0)
            }
        }
        impl Hash for $name {
            fn hash<H: Hasher>(&self, state: &mut H) {
                // Names that differ only in case are equal, so they must hash alike. Folding in
                // chunks avoids an allocation.
                for part in self.0.as_bytes().chunks(32) {
                    let mut folded = [0; 32];
                    let folded = &mut folded[..part.len()];
                    folded.copy_from_slice(part);
                    folded.make_ascii_lowercase();
                    state.write(folded);
                }
                // Terminate as `str` does, so that adjacent names in a compound key cannot run
                // together.
                state.write_u8(0xff);
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str(&self.0)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&*self.0, formatter)
            }
        }
    };
}

name! {
    /// A node name: dot-separated labels of 1 to 63 bytes, at most 180 bytes in total. Any bytes
    /// are accepted, but other software expects `[A-Za-z0-9-]`.
    NodeName, "node name", validate_labels
}
name! {
    /// A service name: dot-separated labels of 1 to 63 bytes, at most 180 bytes in total.
    ///
    /// A name with a dot is accepted, but the dot makes it unreachable over DNS (dots separate
    /// tags there): callers log a warning where [`is_dns_label`] is false.
    ServiceName, "service name", validate_labels
}
name! {
    /// The ID of a service instance, unique on its node: 1 to 1,024 bytes of any kind.
    ServiceId, "service id", |what, text| validate_length(what, text, MAX_ID_BYTES)
}
name! {
    /// The ID of a check, unique on its node: 1 to 1,024 bytes of any kind.
    CheckId, "check id", |what, text| validate_length(what, text, MAX_ID_BYTES)
}

/// Name of a datacenter: one DNS label in lower case, 1 to 63 bytes (RFC 1035 §2.3.4) of
/// letters, digits, `-` and `_`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, derive_more::Display)]
pub struct Datacenter(Arc<str>);

/// The string is not a valid datacenter name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DatacenterError {
    /// A character other than a letter, a digit, `-` or `_`.
    #[error("datacenter {0:?} may only have letters, digits, '-' and '_'")]
    Characters(String),
    /// The name is empty, or longer than a DNS label.
    #[error("datacenter has {0} bytes, 1 to 63 are allowed")]
    Length(usize),
}

impl Datacenter {
    /// Returns the name, in lower case.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for Datacenter {
    type Err = DatacenterError;
    fn from_str(text: &str) -> Result<Self, DatacenterError> {
        if !(1..=MAX_LABEL_BYTES).contains(&text.len()) {
            return Err(DatacenterError::Length(text.len()));
        }
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
        if !text.bytes().all(is_allowed) {
            return Err(DatacenterError::Characters(text.to_owned()));
        }
        Ok(Self(text.to_ascii_lowercase().into()))
    }
}

/// The ID and name of the service that every server registers for itself.
pub const SERVERS_SERVICE: &str = "consul";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_compare_without_case_and_keep_their_spelling() {
        let registered: ServiceName = "Web".parse().unwrap();
        let queried: ServiceName = "wEB".parse().unwrap();
        assert_eq!(registered, queried);
        assert_eq!(registered.cmp(&queried), Ordering::Equal);
        assert_eq!(registered.as_str(), "Web");
        assert_eq!(&*registered.folded(), b"web");
    }

    #[test]
    fn order_matches_lowercased_bytes() {
        // Includes the characters next to the letter ranges, and lengths around the eight-byte
        // word.
        let texts = [
            "a",
            "A",
            "b",
            "Z",
            "[",
            "@",
            "`",
            "{",
            "z",
            "aaaaaaaa",
            "AAAAAAAAb",
            "aaaaaaaaB",
            "aaaaaaaab\0",
            "aaaaaaaa\0",
            "aaaaaaaac",
            "caf\u{e9}",
            "caf\u{c9}",
            "node-1234567",
            "node-12345678",
            "NODE-123456789",
            "node-12345679",
            "a\0",
            "a\0\0\0\0\0\0\0b",
        ];
        for left in texts {
            for right in texts {
                let expected = left.to_ascii_lowercase().cmp(&right.to_ascii_lowercase());
                assert_eq!(compare_folded(left, right), expected, "{left:?} {right:?}");
            }
        }
    }

    #[test]
    fn names_that_do_not_fit_dns_are_rejected() {
        let bytes_63 = "a".repeat(63);
        assert!(bytes_63.parse::<ServiceName>().is_ok());
        assert!(matches!(
            "a".repeat(64).parse::<ServiceName>(),
            Err(NameError::Label { bytes: 64, .. })
        ));
        assert!(matches!("".parse::<NodeName>(), Err(NameError::Empty { .. })));
        assert!(matches!("a..b".parse::<NodeName>(), Err(NameError::Label { bytes: 0, .. })));
        // Four labels of 63 bytes and three dots make 255 bytes.
        let long = [bytes_63.as_str(); 4].join(".");
        assert!(matches!(long.parse::<NodeName>(), Err(NameError::Length { bytes: 255, .. })));
    }

    #[test]
    fn unusual_names_are_accepted() {
        for text in ["a b", "caf\u{e9}", "_x", "/etc/x", "nul\0", "a.b"] {
            assert!(text.parse::<ServiceName>().is_ok(), "{text:?}");
            assert!(!is_dns_label(text));
        }
    }

    #[test]
    fn datacenters_fold_to_lower_case() {
        assert_eq!("DC1".parse::<Datacenter>().unwrap().as_str(), "dc1");
        assert!(matches!("d.c".parse::<Datacenter>(), Err(DatacenterError::Characters(_))));
        assert!(matches!("".parse::<Datacenter>(), Err(DatacenterError::Length(0))));
    }
}
