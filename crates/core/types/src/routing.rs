//! Routing hints, with which a registration controls how DNS serves its service, and the localities
//! of instances and clients.
//!
//! The hints are keys of a service's metadata, because metadata passes through Consul's agents and
//! every client library. An invalid value never fails a registration.
//!
//! The hint `dns-min-healthy` enables the *guard*, which keeps recently failed instances in DNS
//! answers while a service has too few healthy ones.

use std::fmt;
use std::str::FromStr;

use super::Meta;
use super::duration::{self, SignedDuration};

/// A region and a zone in it, written `eu/eu-1a`. Either may be empty, but not both.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Locality {
    /// The region, such as `eu`.
    pub region: Box<str>,
    /// The zone, such as `eu-1a`.
    pub zone: Box<str>,
}

impl Locality {
    /// The keys of a node's metadata that hold its region and its zone.
    pub const META_KEYS: [&str; 2] = ["region", "zone"];

    /// Returns `None` if both parts are empty.
    pub fn new(region: &str, zone: &str) -> Option<Self> {
        if region.is_empty() && zone.is_empty() {
            return None;
        }
        Some(Self { region: region.into(), zone: zone.into() })
    }

    /// Returns the locality of a node with this metadata.
    pub fn from_meta(meta: &Meta) -> Option<Self> {
        let [region, zone] = Self::META_KEYS.map(|key| meta.get(key).unwrap_or_default());
        Self::new(region, zone)
    }

    /// Returns a copy of `meta` in which this locality replaces the keys `region` and `zone`.
    pub fn add_to(&self, meta: &Meta) -> Meta {
        let other_pairs = meta.iter().filter(|(key, _)| !Self::META_KEYS.contains(key));
        let [region_key, zone_key] = Self::META_KEYS;
        let locality_pairs = [(region_key, &*self.region), (zone_key, &*self.zone)]
            .into_iter()
            .filter(|(_, value)| !value.is_empty());
        let pairs = other_pairs.chain(locality_pairs);
        Meta::from_pairs(pairs.map(|(key, value)| (key.to_owned(), value.to_owned())))
    }
}

impl fmt::Display for Locality {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.region, self.zone)
    }
}

/// The string is not a [`Locality`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not of the form REGION/ZONE")]
pub struct LocalityError {
    text: String,
}

impl FromStr for Locality {
    type Err = LocalityError;

    fn from_str(text: &str) -> Result<Self, LocalityError> {
        let locality = text.split_once('/').and_then(|(region, zone)| Self::new(region, zone));
        locality.ok_or_else(|| LocalityError { text: text.to_owned() })
    }
}

/// Which answers are limited to the client's zone. Each mode limits more kinds of answers than the
/// one before it, and [`RoutingHints::merge`] relies on that order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum LocalityMode {
    /// No answer is limited (`off`).
    #[default]
    Off,
    /// Answers with address records are limited (`zone`).
    Zone,
    /// Answers with address or SRV records are limited (`zone+srv`).
    ZoneAndSrv,
}

/// The string is not a [`LocalityMode`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not zone, zone+srv or off")]
pub struct LocalityModeError {
    text: String,
}

impl FromStr for LocalityMode {
    type Err = LocalityModeError;

    fn from_str(text: &str) -> Result<Self, LocalityModeError> {
        match text {
            "off" => Ok(Self::Off),
            "zone" => Ok(Self::Zone),
            "zone+srv" => Ok(Self::ZoneAndSrv),
            _ => Err(LocalityModeError { text: text.to_owned() }),
        }
    }
}

/// The hints of one instance, or of all instances of a service together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RoutingHints {
    /// `dns-ttl`, in seconds.
    pub ttl: Option<u32>,
    /// `dns-locality`.
    pub locality: Option<LocalityMode>,
    /// `dns-min-healthy` if it is a number of instances, or else 0.
    min_healthy_count: u32,
    /// `dns-min-healthy` if it is a percentage, or else 0.
    min_healthy_percent: u8,
    /// For each of [`KEYS`], whether its value is invalid.
    invalid: [bool; 3],
}

/// The keys of the hints, each with a description of its valid values.
const KEYS: [(&str, &str); 3] = [
    ("dns-ttl", "a duration such as 30s, or a number of seconds"),
    ("dns-locality", "zone, zone+srv or off"),
    ("dns-min-healthy", "a number of instances, or a share from 0% to 100%"),
];

impl RoutingHints {
    /// Reads the hints in a service's metadata.
    pub fn from_meta(meta: &Meta) -> Self {
        let [ttl_text, locality_text, minimum_text] = KEYS.map(|(key, _)| meta.get(key));

        let ttl = ttl_text.and_then(parse_seconds);
        let locality = locality_text.and_then(|text| text.parse::<LocalityMode>().ok());
        let count = minimum_text.and_then(|text| text.parse::<u32>().ok());
        let percent = minimum_text.and_then(parse_percent);

        Self {
            ttl,
            locality,
            min_healthy_count: count.unwrap_or(0),
            min_healthy_percent: percent.unwrap_or(0),
            invalid: [
                ttl_text.is_some() && ttl.is_none(),
                locality_text.is_some() && locality.is_none(),
                minimum_text.is_some() && count.is_none() && percent.is_none(),
            ],
        }
    }

    /// Combines the hints of two instances: the shorter TTL, and the maximum of each other hint.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        let ttl = match (self.ttl, other.ttl) {
            (Some(left), Some(right)) => Some(left.min(right)),
            (left, right) => left.or(right),
        };
        Self {
            ttl,
            locality: self.locality.max(other.locality),
            min_healthy_count: self.min_healthy_count.max(other.min_healthy_count),
            min_healthy_percent: self.min_healthy_percent.max(other.min_healthy_percent),
            invalid: std::array::from_fn(|key| self.invalid[key] || other.invalid[key]),
        }
    }

    /// Returns whether the service enables the guard with `dns-min-healthy`.
    #[inline]
    pub fn has_guard(&self) -> bool {
        self.min_healthy_count > 0 || self.min_healthy_percent > 0
    }

    /// Returns how many instances the guard tries to keep in the answers of a service that has
    /// `instances` in total. A percentage is rounded up.
    pub fn min_healthy(&self, instances: usize) -> usize {
        let share = (instances * usize::from(self.min_healthy_percent)).div_ceil(100);
        share.max(self.min_healthy_count as usize)
    }

    /// Describes each key with an invalid value.
    pub fn problems(self) -> impl Iterator<Item = String> {
        let invalid = KEYS.into_iter().zip(self.invalid).filter(|(_, is_invalid)| *is_invalid);
        invalid.map(|((key, expected), _)| {
            format!("an instance's {key} is ignored, because it is not {expected}")
        })
    }
}

/// Parses a number of seconds, or a duration such as `30s`. Saturates at `u32::MAX`.
fn parse_seconds(text: &str) -> Option<u32> {
    let seconds = if let Ok(seconds) = text.parse::<u64>() {
        seconds
    } else if let Ok(SignedDuration::NonNegative(duration)) = duration::parse(text) {
        duration.as_secs()
    } else {
        return None;
    };
    Some(seconds.try_into().unwrap_or(u32::MAX))
}

/// Parses a percentage from `0%` to `100%`.
fn parse_percent(text: &str) -> Option<u8> {
    let percent: u8 = text.strip_suffix('%')?.parse().ok()?;
    (percent <= 100).then_some(percent)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hints(key: &str, value: &str) -> RoutingHints {
        RoutingHints::from_meta(&Meta::from_pairs([(key.to_owned(), value.to_owned())]))
    }

    #[test]
    fn valid_values_are_read() {
        let ttls = ["30s", "30", "1m0.9s", "0", "99999999999"]
            .map(|text| hints("dns-ttl", text).ttl.unwrap());
        assert_eq!(ttls, [30, 30, 60, 0, u32::MAX]);

        // The service has five instances, so 50% rounds up to three.
        let minimums =
            ["2", "50%", "100%", "0%"].map(|text| hints("dns-min-healthy", text).min_healthy(5));
        assert_eq!(minimums, [2, 3, 5, 0]);
    }

    #[test]
    fn invalid_values_are_ignored_and_named() {
        for (key, _) in KEYS {
            for value in ["", "-1", "-1s", "101%", "1.5", "Zone", "soon"] {
                let hints = hints(key, value);
                assert!(hints.ttl.is_none() && hints.locality.is_none() && !hints.has_guard());
                assert_eq!(hints.problems().filter(|problem| problem.contains(key)).count(), 1);
            }
        }
    }
}
