//! Counts what herald does not take over.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};

use itertools::Itertools as _;

use herald_document::quote_truncated;

/// The categories of records that only Consul itself uses, so no user misses them.
const INTERNAL: [&str; 2] = [FEDERATION_STATES, SYSTEM_METADATA];
const FEDERATION_STATES: &str = "federation states";
const SYSTEM_METADATA: &str = "system metadata";
/// Maximum number of examples in one category.
const MAX_EXAMPLES: usize = 20;

/// The number of records or writes that were left out, by category, such as `intentions`.
#[derive(Clone, Debug, Default)]
pub struct LeftOut(BTreeMap<String, Tally>);

#[derive(Clone, Debug, Default)]
struct Tally {
    count: u64,
    /// The rejected objects, each as its name and the reason why it was left out.
    rejected: BTreeSet<String>,
}

/// Names a type of record or command that herald has no table for. Returns `None` if Consul 1.22
/// does not have the type either.
pub(crate) fn type_name(number: u8) -> Option<&'static str> {
    Some(match number {
        4 | 10 => "legacy ACL tokens",
        12 => "intentions",
        22 => "config entries",
        30 => FEDERATION_STATES,
        31 => SYSTEM_METADATA,
        32 | 33 | 43 => "virtual IPs",
        34 => "service kinds",
        35..=40 => "cluster peering",
        42 => "resources",
        _ => return None,
    })
}

impl LeftOut {
    /// Counts a record of a type that herald has no table for.
    pub(crate) fn add_type(&mut self, number: u8) {
        match type_name(number) {
            Some(name) => self.add(name),
            None => self.add(&format!("records of type {number}")),
        }
    }

    pub(crate) fn add(&mut self, category: &str) {
        self.0.entry(category.to_owned()).or_default().count += 1;
    }

    /// Counts an object that herald cannot store.
    pub(crate) fn reject(&mut self, category: &str, name: &str, reason: impl Display) {
        let tally = self.0.entry(category.to_owned()).or_default();
        let is_new = tally.rejected.insert(format!("{}: {reason}", quote_truncated(name)));
        // Count a named object only once, although the log repeats it for each write. Objects
        // without a name cannot be told apart, so they all count.
        if is_new || name.is_empty() {
            tally.count += 1;
        }
    }

    /// Describes each category that users may miss, such as `intentions (3)`.
    pub fn losses(&self) -> impl Iterator<Item = String> {
        let lost = self.0.iter().filter(|(category, _)| !INTERNAL.contains(&category.as_str()));
        lost.map(|(category, tally)| tally.describe(category))
    }

    /// Returns whether nothing was left out.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Tally {
    /// Describes this tally of `category`, such as `intentions (3)`.
    fn describe(&self, category: &str) -> String {
        let count = self.count;
        if self.rejected.is_empty() {
            return format!("{category} ({count})");
        }
        let examples = self.rejected.iter().take(MAX_EXAMPLES).join("; ");
        format!("{category} ({count}, such as {examples})")
    }
}

impl Display for LeftOut {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let descriptions = self.0.iter().map(|(category, tally)| tally.describe(category));
        descriptions.format(", ").fmt(formatter)
    }
}
