//! Parses a name below `domain` by its syntax alone, without consulting the catalog.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::config::settings::Settings;
use crate::wire::name::Name;

/// The label that may follow a datacenter's name, as in Consul since 1.11.
const DATACENTER: &[u8] = b"dc";

/// What a query name refers to. Label counts are from the start of the name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    /// The zone itself.
    Apex,
    /// `ns.<zone>`, the name server in the SOA record.
    NameServer,
    /// A name that has no records, but exists because names below it do (RFC 8020).
    Empty,
    /// A name that matches no known form.
    Missing,
    /// `<hex>.addr`.
    Address(IpAddr),
    /// `<node>.node`. The node name is the leading labels, joined with dots.
    Node {
        /// Number of labels before the keyword.
        labels: usize,
    },
    /// `[<tag>.]<service>.service`, `_<service>._<tag>.service` (RFC 2782), and the other forms
    /// that `lookup` accepts.
    Service {
        /// Number of labels before the keyword.
        labels: usize,
        /// The keyword was omitted, as in `_web._tcp.consul`, so only SRV records exist.
        implied: bool,
    },
    /// `<name or id>.query` and `_<name>._<protocol>.query`: a prepared query.
    Query {
        /// Number of labels before the keyword.
        labels: usize,
    },
}

/// A label that determines the meaning of the labels before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Keyword {
    Service,
    Node,
    Address,
    Query,
    /// A form that herald does not support. No names exist below it.
    Unbuilt,
    /// A label that starts with `_`, which implies a following `service`.
    Implied,
}

/// The datacenter named by the labels after the keyword.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// No datacenter is named. The local one is used, and a service may fail over.
    Unnamed,
    Here,
    /// Another datacenter, which may not exist. [`datacenter_label`] returns its label.
    Elsewhere,
}

impl Subject {
    /// Parses `name`, whose labels from `zone_label` on are a catalog zone. Also returns the
    /// datacenter to look in.
    pub(crate) fn of(name: &Name, zone_label: usize, settings: &Settings) -> (Self, Place) {
        let (first, subject) = match last_keyword(name, zone_label) {
            None => return without_keyword(name, zone_label, settings),
            Some((label @ 1.., Keyword::Address)) => {
                return (address(name, label, zone_label, settings), Place::Unnamed);
            }
            Some((_, Keyword::Unbuilt)) => return (Self::Missing, Place::Unnamed),
            Some((label, Keyword::Implied)) => (
                label + 1,
                Self::Service {
                    labels: label + 1,
                    implied: true,
                },
            ),
            Some((0, _)) => (1, Self::Empty),
            Some((labels, Keyword::Node)) => (labels + 1, Self::Node { labels }),
            Some((labels, Keyword::Query)) => (labels + 1, Self::Query { labels }),
            Some((labels, Keyword::Service)) => (
                labels + 1,
                Self::Service {
                    labels,
                    implied: false,
                },
            ),
        };
        subject.placed(name, first, zone_label, settings)
    }

    /// Parses the labels between `first` and the zone: none, `<datacenter>` or `<datacenter>.dc`.
    #[inline]
    fn placed(
        self,
        name: &Name,
        first: usize,
        zone_label: usize,
        settings: &Settings,
    ) -> (Self, Place) {
        match zone_label - first {
            0 => return (self, Place::Unnamed),
            1 => {}
            2 if name.label(first + 1) == DATACENTER => {}
            _ => return (Self::Missing, Place::Unnamed),
        }
        if name.label(first) == settings.datacenter.as_str().as_bytes() {
            (self, Place::Here)
        } else {
            (self, Place::Elsewhere)
        }
    }

    /// Returns whether the answer comes from the catalog. That of the apex does not, since its SOA
    /// is always known.
    pub(crate) fn needs_catalog(&self) -> bool {
        match self {
            Self::NameServer | Self::Node { .. } | Self::Service { .. } | Self::Query { .. } => {
                true
            }
            Self::Apex | Self::Empty | Self::Missing | Self::Address(_) => false,
        }
    }
}

/// Why a name matches no known form, for `explain`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flaw {
    /// The labels after the keyword are not a known datacenter.
    Datacenter,
    /// `connect`, `ingress` and `virtual` are not supported.
    Unbuilt,
    /// The label before `addr` is not an address.
    Address,
    /// The zone appears twice in the name.
    Doubled,
    /// The name contains no keyword.
    NoKeyword,
}

impl Flaw {
    /// Determines why `name` is [`Subject::Missing`] or has an unknown datacenter.
    pub(crate) fn of(name: &Name, zone_label: usize, settings: &Settings) -> Self {
        let Some((label, keyword)) = last_keyword(name, zone_label) else {
            return if settings.is_doubled(name, zone_label) {
                Self::Doubled
            } else {
                Self::NoKeyword
            };
        };
        let first = label + 1;
        if first < zone_label && settings.is_doubled(name, zone_label) {
            return Self::Doubled;
        }
        match keyword {
            Keyword::Address if label > 0 => Self::Address,
            Keyword::Unbuilt => Self::Unbuilt,
            _ => Self::Datacenter,
        }
    }
}

/// Returns the datacenter label of a name that is [`Place::Elsewhere`].
pub(crate) fn datacenter_label(name: &Name, zone_label: usize) -> &[u8] {
    let last = name.label(zone_label.saturating_sub(1));
    match zone_label.checked_sub(2).map(|label| name.label(label)) {
        // Directly after a keyword, `dc` is the name of a datacenter.
        Some(before) if last == DATACENTER && keyword(before).is_none() => before,
        _ => last,
    }
}

/// Finds the last keyword before the zone.
fn last_keyword(name: &Name, zone_label: usize) -> Option<(usize, Keyword)> {
    let mut labels = (0..zone_label).rev();
    labels.find_map(|label| Some((label, keyword(name.label(label))?)))
}

fn keyword(label: &[u8]) -> Option<Keyword> {
    match label {
        b"service" => Some(Keyword::Service),
        b"node" => Some(Keyword::Node),
        b"addr" => Some(Keyword::Address),
        b"query" => Some(Keyword::Query),
        b"connect" | b"ingress" | b"virtual" => Some(Keyword::Unbuilt),
        [b'_', ..] => Some(Keyword::Implied),
        _ => None,
    }
}

/// Classifies a name without a keyword. Only the parents of other names exist. The rest must be
/// NXDOMAIN: resolvers with a search list query `web.consul`, and musl ends its search at an empty
/// NOERROR.
fn without_keyword(name: &Name, zone_label: usize, settings: &Settings) -> (Subject, Place) {
    let subject = match zone_label {
        0 => Subject::Apex,
        1 if name.label(0) == b"ns" => Subject::NameServer,
        1 if name.label(0) == DATACENTER => Subject::Empty,
        _ if settings.is_above_zone(name) => Subject::Empty,
        _ if settings.is_doubled(name, zone_label) => Subject::Missing,
        _ => return Subject::Empty.placed(name, 0, zone_label, settings),
    };
    (subject, Place::Unnamed)
}

/// Parses `<hex>.addr.<anything>`, ignoring what follows `addr`.
fn address(name: &Name, labels: usize, zone_label: usize, settings: &Settings) -> Subject {
    if labels + 1 < zone_label && settings.is_doubled(name, zone_label) {
        return Subject::Missing;
    }
    match labels {
        1 => hexadecimal(name.label(0)).map_or(Subject::Missing, Subject::Address),
        _ => Subject::Missing,
    }
}

/// Parses 8 hex digits as an IPv4 address, or 32 as an IPv6 address.
pub(crate) fn hexadecimal(label: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(label).ok()?;
    // `from_str_radix` alone would accept a leading `+`.
    if !text.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    match text.len() {
        8 => u32::from_str_radix(text, 16)
            .ok()
            .map(|bits| Ipv4Addr::from_bits(bits).into()),
        32 => u128::from_str_radix(text, 16)
            .ok()
            .map(|bits| Ipv6Addr::from_bits(bits).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::options::Options;
    use crate::wire::name::wire_from_text;

    /// Parses `text` as if no other datacenter were known.
    fn subject(text: &str) -> Subject {
        match placed(text) {
            (_, Place::Elsewhere) => Subject::Missing,
            (subject, _) => subject,
        }
    }

    fn placed(text: &str) -> (Subject, Place) {
        let options = Options::new("dc1".parse().unwrap(), "n1".parse().unwrap());
        let settings = Settings::new(options).unwrap();
        let mut name = Name::default();
        name.read(&wire_from_text(text, 255).unwrap()).unwrap();
        Subject::of(&name, name.labels() - 1, &settings)
    }

    fn service(labels: usize, implied: bool) -> Subject {
        Subject::Service { labels, implied }
    }

    #[test]
    fn the_last_keyword_decides() {
        assert_eq!(subject("web.service.consul"), service(1, false));
        assert_eq!(subject("v1.0.WEB.Service.DC1.consul"), service(3, false));
        assert_eq!(subject("node.service.consul"), service(1, false));
        assert_eq!(subject("service.node.consul"), Subject::Node { labels: 1 });
        assert_eq!(subject("a.b.node.dc1.consul"), Subject::Node { labels: 2 });
        assert_eq!(
            subject("_q._tcp.query.dc1.consul"),
            Subject::Query { labels: 2 }
        );
    }

    #[test]
    fn an_underscore_implies_the_service_keyword() {
        assert_eq!(subject("_web._tcp.consul"), service(2, true));
        assert_eq!(subject("_web._tcp.dc1.consul"), service(2, true));
        assert_eq!(subject("_web._tcp.dc9.consul"), Subject::Missing);
        assert_eq!(subject("_web._tcp.service.consul"), service(2, false));
    }

    #[test]
    fn one_label_before_the_zone_names_the_datacenter() {
        assert_eq!(
            placed("web.service.consul"),
            (service(1, false), Place::Unnamed)
        );
        assert_eq!(
            placed("web.service.DC1.consul"),
            (service(1, false), Place::Here)
        );
        assert_eq!(
            placed("web.service.dc2.consul"),
            (service(1, false), Place::Elsewhere)
        );
        assert_eq!(
            placed("_web._tcp.dc2.consul"),
            (service(2, true), Place::Elsewhere)
        );
        assert_eq!(
            placed("service.dc2.consul"),
            (Subject::Empty, Place::Elsewhere)
        );
        assert_eq!(
            placed("web.service.a.dc1.consul"),
            (Subject::Missing, Place::Unnamed)
        );
    }

    #[test]
    fn the_label_dc_may_follow_the_datacenter() {
        for (text, expected) in [
            ("web.service.dc2.consul", "dc2"),
            ("web.service.dc2.dc.consul", "dc2"),
            ("web.service.dc.consul", "dc"),
            ("web.service.dc.dc.consul", "dc"),
            ("_web._tcp.dc.consul", "dc"),
            ("dc2.dc.consul", "dc2"),
        ] {
            let mut name = Name::default();
            name.read(&wire_from_text(text, 255).unwrap()).unwrap();
            assert_eq!(placed(text).1, Place::Elsewhere, "{text}");
            let label = datacenter_label(&name, name.labels() - 1);
            assert_eq!(label, expected.as_bytes(), "{text}");
        }
    }

    #[test]
    fn names_above_answers_are_empty() {
        for text in [
            "service.consul",
            "node.consul",
            "query.consul",
            "addr.consul",
            "dc1.consul",
            "service.dc1.consul",
            "addr.dc1.consul",
            "dc.consul",
            "dc1.dc.consul",
            "service.dc1.dc.consul",
        ] {
            assert_eq!(subject(text), Subject::Empty, "{text}");
        }
        assert_eq!(subject("consul"), Subject::Apex);
        assert_eq!(subject("ns.consul"), Subject::NameServer);
    }

    #[test]
    fn forms_that_are_not_built_are_missing() {
        for text in [
            "web.connect.consul",
            "web.ingress.consul",
            "web.virtual.consul",
            "consul.consul",
            "web.service.consul.consul",
        ] {
            assert_eq!(subject(text), Subject::Missing, "{text}");
        }
    }

    #[test]
    fn a_name_without_form_has_a_flaw() {
        let flaw = |text: &str| {
            let options = Options::new("dc1".parse().unwrap(), "n1".parse().unwrap());
            let settings = Settings::new(options).unwrap();
            let mut name = Name::default();
            name.read(&wire_from_text(text, 255).unwrap()).unwrap();
            assert_eq!(subject(text), Subject::Missing, "{text}");
            Flaw::of(&name, name.labels() - 1, &settings)
        };
        for (text, expected) in [
            ("web.service.dc9.consul", Flaw::Datacenter),
            ("_web._tcp.dc9.consul", Flaw::Datacenter),
            ("web.connect.consul", Flaw::Unbuilt),
            ("q.query.dc9.consul", Flaw::Datacenter),
            ("xyz.addr.consul", Flaw::Address),
            ("addr.dc9.consul", Flaw::Datacenter),
            ("web.consul", Flaw::NoKeyword),
            ("consul.consul", Flaw::Doubled),
            ("web.service.consul.consul", Flaw::Doubled),
        ] {
            assert_eq!(flaw(text), expected, "{text}");
        }
    }

    #[test]
    fn addresses_have_8_or_32_digits() {
        let v4 = Subject::Address(IpAddr::from([10, 0, 0, 1]));
        assert_eq!(subject("0A000001.addr.consul"), v4);
        assert_eq!(subject("0a000001.addr.nowhere.at.all.consul"), v4);
        assert_eq!(
            subject("20010db8000000000000000000000001.addr.dc1.consul"),
            Subject::Address("2001:db8::1".parse().unwrap())
        );
        for text in ["0a00001", "0a0000012", "0a00000g", "+a000001", "x.0a000001"] {
            assert_eq!(
                subject(&format!("{text}.addr.consul")),
                Subject::Missing,
                "{text}"
            );
        }
    }
}
