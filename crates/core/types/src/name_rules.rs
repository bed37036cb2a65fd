//! Rules that apply to names, by exact match or by prefix.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

/// Values for exact names and for prefixes of names. Unlike the catalog, rules compare names
/// case-sensitively.
#[derive(Clone, Debug, PartialEq, Eq, smart_default::SmartDefault)]
pub struct NameRules<T> {
    /// The rules for exact names.
    pub exact: BTreeMap<Box<str>, T>,
    /// The rules for prefixes. The empty prefix matches every name.
    pub prefixes: BTreeMap<Box<str>, T>,
}

/// The services and nodes that DNS may reveal. A name without a rule is hidden.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Visibility {
    /// Whether a service is visible, by name.
    pub services: NameRules<bool>,
    /// Whether a node is visible, by name. An instance is visible only if its node is.
    pub nodes: NameRules<bool>,
}

impl<T> NameRules<T> {
    /// Returns the rule for exactly `name`, or else the rule for its longest prefix.
    pub fn find(&self, name: &str) -> Option<&T> {
        self.exact.get(name).or_else(|| self.find_prefix(name))
    }

    /// Returns the rule for the longest prefix of `name`.
    pub fn find_prefix(&self, mut name: &str) -> Option<&T> {
        loop {
            // Prefixes of `name` sort at or before it, the longest last. So try the last rule that
            // does not sort after `name`.
            let mut up_to_name = self.prefixes.range::<str, _>((Unbounded, Included(name)));
            let (prefix, rule) = up_to_name.next_back()?;
            if name.starts_with(&**prefix) {
                return Some(rule);
            }
            // `prefix` does not match. Any prefix that does match sorts before it, and so ends
            // before the first character at which `prefix` and `name` differ. Search again with
            // `name` cut off there.
            name = common_prefix(name, prefix);
        }
    }

    /// Iterates over the rules for names and prefixes that start with `prefix`.
    pub fn below<'a>(&'a self, prefix: &str) -> impl Iterator<Item = &'a T> {
        [&self.exact, &self.prefixes].into_iter().flat_map(move |rules| {
            let from_prefix = rules.range::<str, _>((Included(prefix), Unbounded));
            let matching = from_prefix.take_while(move |(name, _)| name.starts_with(prefix));
            matching.map(|(_, rule)| rule)
        })
    }

    /// Converts every rule.
    pub fn map<U>(&self, convert: impl Fn(&T) -> U) -> NameRules<U> {
        let convert_all = |rules: &BTreeMap<Box<str>, T>| -> BTreeMap<Box<str>, U> {
            rules.iter().map(|(name, rule)| (name.clone(), convert(rule))).collect()
        };
        NameRules { exact: convert_all(&self.exact), prefixes: convert_all(&self.prefixes) }
    }
}

impl NameRules<bool> {
    /// Returns whether the rule for `name` is `true`.
    pub fn allows(&self, name: &str) -> bool {
        self.find(name) == Some(&true)
    }

    /// Returns whether every name is allowed.
    pub fn allows_all(&self) -> bool {
        // The empty prefix gives every name a rule, and `below("")` visits all rules.
        self.prefixes.contains_key("") && self.below("").all(|is_allowed| *is_allowed)
    }

    /// Returns whether any name is allowed.
    pub fn allows_any(&self) -> bool {
        self.below("").any(|is_allowed| *is_allowed)
    }
}

/// Returns the longest prefix that both strings share.
fn common_prefix<'a>(text: &'a str, other: &str) -> &'a str {
    let pairs = text.chars().zip(other.chars());
    let equal_pairs = pairs.take_while(|(left, right)| left == right);
    let length: usize = equal_pairs.map(|(character, _)| character.len_utf8()).sum();
    &text[..length]
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn finds_what_a_scan_finds(
            prefixes in proptest::collection::btree_set("[abäö]{0,3}", 0..12),
            name in "[abäö]{0,4}",
        ) {
            let rules = NameRules {
                exact: BTreeMap::new(),
                prefixes: prefixes.iter().map(|prefix| (prefix.as_str().into(), prefix)).collect(),
            };

            let matching = prefixes.iter().filter(|prefix| name.starts_with(*prefix));
            let longest = matching.max_by_key(|prefix| prefix.len());
            assert_eq!(rules.find(&name).copied(), longest);

            let below = prefixes.iter().filter(|prefix| prefix.starts_with(&name));
            assert!(rules.below(&name).copied().eq(below));
        }
    }
}
