//! Parses a name below the configured domain, such as `consul.`, by its syntax alone, without
//! consulting the catalog.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;

use crate::config::settings::Settings;
use crate::wire::name::Name;

/// The label that may follow a datacenter's name, as in Consul since 1.11.
const DATACENTER_LABEL: &[u8] = b"dc";
/// The label that follows the name of a port, as in Consul since 1.22.
const PORT_LABEL: &[u8] = b"port";

/// What a query name refers to. The keyword of a name is the label that gives its kind: `service`,
/// `node`, `query` or `addr`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueryName {
    /// The zone itself.
    Apex,
    /// `ns.<zone>`, the name server in the SOA record.
    NameServer,
    /// A name that has no records, but exists because names below it do (RFC 8020).
    EmptyNonTerminal,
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
    /// that the module `instances::lookup` accepts.
    Service(ServiceQuery),
    /// `<name or id>.query` and `_<name>._<protocol>.query`: a prepared query.
    PreparedQuery {
        /// Number of labels before the keyword.
        labels: usize,
    },
}

/// Where the parts of a service query name are among its labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ServiceQuery {
    /// Number of labels before the keyword.
    pub(crate) labels: usize,
    /// The keyword was omitted, as in `_web._tcp.consul`, so only SRV records exist.
    pub(crate) implied: bool,
    /// The index of the label that names a port, as in `web.service.<port>.port`.
    port: Option<u8>,
}

impl ServiceQuery {
    /// Returns whether the name selects a port.
    #[inline]
    pub(crate) fn has_port(self) -> bool {
        self.port.is_some()
    }

    /// Returns the name of the port that `name` selects.
    pub(crate) fn port(self, name: &Name) -> Option<&[u8]> {
        Some(name.label(self.port?.into()))
    }
}

/// A label that determines the meaning of the labels before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Keyword {
    Service,
    Node,
    Address,
    Query,
    /// A form that herald does not support. No names exist below it.
    Unsupported,
    /// A label that starts with `_`, which implies a following `service`.
    Implied,
}

/// The datacenter named by the labels after the keyword.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DatacenterMatch {
    /// No datacenter is named. The local one is used, and a service may fail over.
    Unspecified,
    /// This agent's datacenter.
    Local,
    /// Another datacenter, which may not exist. [`datacenter_label`] returns its label.
    Remote,
}

impl QueryName {
    /// Parses `name`, which ends in a catalog zone. `zone_start` is the index of the zone's first
    /// label. Also returns the datacenter to look in.
    pub(crate) fn parse(
        name: &Name,
        zone_start: usize,
        settings: &Settings,
    ) -> (Self, DatacenterMatch) {
        // The index of the keyword's label is also the number of labels before it.
        let (datacenter_start, query_name) = match last_keyword(name, zone_start) {
            None => return without_keyword(name, zone_start, settings),
            Some((label @ 1.., Keyword::Address)) => {
                let query_name = parse_address_name(name, label, zone_start, settings);
                return (query_name, DatacenterMatch::Unspecified);
            }
            Some((_, Keyword::Unsupported)) => {
                return (Self::Missing, DatacenterMatch::Unspecified);
            }
            Some((label, Keyword::Implied)) => {
                // The label with `_` is not a real keyword, so it belongs to the service's labels.
                let query = ServiceQuery { labels: label + 1, implied: true, port: None };
                (label + 1, Self::Service(query))
            }
            // A keyword with nothing before it, as in `service.consul`, is only a parent of names.
            Some((0, _)) => (1, Self::EmptyNonTerminal),
            Some((labels, Keyword::Node)) => (labels + 1, Self::Node { labels }),
            Some((labels, Keyword::Query)) => (labels + 1, Self::PreparedQuery { labels }),
            Some((labels, Keyword::Service)) => {
                let query = ServiceQuery { labels, implied: false, port: None };
                (labels + 1, Self::Service(query))
            }
        };
        query_name.with_datacenter(name, datacenter_start, zone_start, settings)
    }

    /// Parses the labels from `datacenter_start` up to the zone. They may be absent, `<datacenter>`
    /// or `<datacenter>.dc`, and may name a port.
    #[inline]
    fn with_datacenter(
        self,
        name: &Name,
        datacenter_start: usize,
        zone_start: usize,
        settings: &Settings,
    ) -> (Self, DatacenterMatch) {
        match match_datacenter(name, datacenter_start..zone_start, settings) {
            Some(datacenter) => (self, datacenter),
            None => self
                .with_port(name, datacenter_start..zone_start, settings)
                .unwrap_or((Self::Missing, DatacenterMatch::Unspecified)),
        }
    }

    /// Parses the labels in `suffix` as `<port>.port` and an optional datacenter, or as
    /// `<datacenter>.dc.<port>.port`. Returns `None` if they have another form, or if `self` is
    /// neither a service name nor the parent of one.
    #[cold]
    #[inline(never)]
    fn with_port(
        self,
        name: &Name,
        suffix: Range<usize>,
        settings: &Settings,
    ) -> Option<(Self, DatacenterMatch)> {
        let Range { start, end } = suffix;
        let has_label = |offset: usize, label: &[u8]| {
            start + offset < end && name.label(start + offset) == label
        };
        let count = end - start;
        // If no label precedes the suffix, the suffix may lack its own first label. The name is
        // then the parent of names with the complete suffix.
        let is_whole_name = start == 0;

        let (port_index, datacenter_labels) = if has_label(1, PORT_LABEL) {
            // `<port>.port[.<datacenter>[.dc]]`. But `<port>.port.dc` is rejected as ambiguous:
            // `port.dc` could also mean the datacenter `port`.
            if count == 3 && has_label(2, DATACENTER_LABEL) {
                return None;
            }
            (start, start + 2..end)
        } else if count == 4 && has_label(1, DATACENTER_LABEL) && has_label(3, PORT_LABEL) {
            // `<datacenter>.dc.<port>.port`
            (start + 2, start..start + 2)
        } else if is_whole_name && has_label(0, PORT_LABEL) {
            // `port[.<datacenter>[.dc]]`, the parent of the first form.
            (start, start + 1..end)
        } else if is_whole_name
            && count == 3
            && has_label(0, DATACENTER_LABEL)
            && has_label(2, PORT_LABEL)
        {
            // `dc.<port>.port`, the parent of the second form.
            (start + 1, end..end)
        } else {
            return None;
        };

        let query_name = match self {
            Self::Service(service) => {
                Self::Service(ServiceQuery { port: Some(port_index.try_into().ok()?), ..service })
            }
            Self::EmptyNonTerminal => self,
            _ => return None,
        };
        Some((query_name, match_datacenter(name, datacenter_labels, settings)?))
    }

    /// Returns whether the answer comes from the catalog's snapshot (view) of a node or service.
    pub(crate) fn needs_views(&self) -> bool {
        matches!(self, Self::Node { .. } | Self::Service { .. })
    }

    /// Returns whether the answer requires a loaded catalog. The apex does not, because its SOA
    /// record is always known.
    pub(crate) fn needs_catalog(&self) -> bool {
        match self {
            Self::NameServer
            | Self::Node { .. }
            | Self::Service { .. }
            | Self::PreparedQuery { .. } => true,
            Self::Apex | Self::EmptyNonTerminal | Self::Missing | Self::Address(_) => false,
        }
    }
}

/// Why a name matches no known form. Used to explain an answer to the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueryNameError {
    /// The labels after the keyword are not a known datacenter.
    UnknownDatacenter,
    /// `connect`, `ingress` and `virtual` are not supported.
    Unsupported,
    /// The label before `addr` is not an address.
    InvalidAddress,
    /// The zone appears twice in the name.
    RepeatedZone,
    /// The name contains no keyword.
    NoKeyword,
}

impl QueryNameError {
    /// Determines why `name` is [`QueryName::Missing`] or has an unknown datacenter.
    pub(crate) fn diagnose(name: &Name, zone_start: usize, settings: &Settings) -> Self {
        let Some((label, keyword)) = last_keyword(name, zone_start) else {
            return if settings.repeats_zone(name, zone_start) {
                Self::RepeatedZone
            } else {
                Self::NoKeyword
            };
        };
        let datacenter_start = label + 1;
        if datacenter_start < zone_start && settings.repeats_zone(name, zone_start) {
            return Self::RepeatedZone;
        }
        match keyword {
            Keyword::Address if label > 0 => Self::InvalidAddress,
            Keyword::Unsupported => Self::Unsupported,
            _ => Self::UnknownDatacenter,
        }
    }
}

/// Returns the datacenter label of a name that is [`DatacenterMatch::Remote`].
pub(crate) fn datacenter_label(name: &Name, zone_start: usize) -> &[u8] {
    let last = name.label(zone_start.saturating_sub(1));
    // `before` is the label that precedes `last`.
    match zone_start.checked_sub(2).map(|label| name.label(label)) {
        // `<datacenter>.dc`. But directly after a keyword, `dc` is itself the name of a datacenter.
        Some(before) if last == DATACENTER_LABEL && keyword(before).is_none() => before,
        // `<datacenter>.dc.<port>.port`. Likewise, directly after a keyword, `port` is the name of
        // a datacenter.
        Some(before) if last == PORT_LABEL && keyword(before).is_none() => {
            match zone_start.checked_sub(4) {
                Some(first) if name.label(first + 1) == DATACENTER_LABEL => name.label(first),
                _ => last,
            }
        }
        _ => last,
    }
}

/// Parses `labels` as nothing, `<datacenter>` or `<datacenter>.dc`. Returns `None` for any other
/// form.
#[inline]
fn match_datacenter(
    name: &Name,
    labels: Range<usize>,
    settings: &Settings,
) -> Option<DatacenterMatch> {
    match labels.end - labels.start {
        0 => return Some(DatacenterMatch::Unspecified),
        1 => {}
        2 if name.label(labels.start + 1) == DATACENTER_LABEL => {}
        _ => return None,
    }
    if name.label(labels.start) == settings.datacenter.as_str().as_bytes() {
        Some(DatacenterMatch::Local)
    } else {
        Some(DatacenterMatch::Remote)
    }
}

/// Finds the last keyword before the zone, and returns it with the index of its label.
fn last_keyword(name: &Name, zone_start: usize) -> Option<(usize, Keyword)> {
    (0..zone_start).rev().find_map(|label| Some((label, keyword(name.label(label))?)))
}

fn keyword(label: &[u8]) -> Option<Keyword> {
    match label {
        b"service" => Some(Keyword::Service),
        b"node" => Some(Keyword::Node),
        b"addr" => Some(Keyword::Address),
        b"query" => Some(Keyword::Query),
        b"connect" | b"ingress" | b"virtual" => Some(Keyword::Unsupported),
        [b'_', ..] => Some(Keyword::Implied),
        _ => None,
    }
}

/// Classifies a name without a keyword. Apart from `ns`, such a name exists only if it is the
/// parent of other names. All others must get NXDOMAIN: resolvers with a search list query names
/// like `web.consul`, and musl stops searching when it gets an empty NOERROR.
fn without_keyword(
    name: &Name,
    zone_start: usize,
    settings: &Settings,
) -> (QueryName, DatacenterMatch) {
    let query_name = match zone_start {
        0 => QueryName::Apex,
        1 if name.label(0) == b"ns" => QueryName::NameServer,
        1 if matches!(name.label(0), DATACENTER_LABEL | PORT_LABEL) => QueryName::EmptyNonTerminal,
        _ if settings.is_above_zone(name) => QueryName::EmptyNonTerminal,
        _ if settings.repeats_zone(name, zone_start) => QueryName::Missing,
        // What remains can only be the labels of a datacenter or a port.
        _ => return QueryName::EmptyNonTerminal.with_datacenter(name, 0, zone_start, settings),
    };
    (query_name, DatacenterMatch::Unspecified)
}

/// Parses `<hex>.addr.<anything>`, ignoring what follows `addr`. `labels` is the number of labels
/// before `addr`.
fn parse_address_name(
    name: &Name,
    labels: usize,
    zone_start: usize,
    settings: &Settings,
) -> QueryName {
    // A name that contains the zone twice comes from a resolver's search list, and must get
    // NXDOMAIN.
    if labels + 1 < zone_start && settings.repeats_zone(name, zone_start) {
        return QueryName::Missing;
    }
    match labels {
        1 => parse_hex_address(name.label(0)).map_or(QueryName::Missing, QueryName::Address),
        _ => QueryName::Missing,
    }
}

/// Parses 8 hex digits as an IPv4 address, or 32 as an IPv6 address.
pub(crate) fn parse_hex_address(label: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(label).ok()?;
    // `from_str_radix` alone would accept a leading `+`.
    if !text.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    match text.len() {
        8 => Some(Ipv4Addr::from_bits(u32::from_str_radix(text, 16).ok()?).into()),
        32 => Some(Ipv6Addr::from_bits(u128::from_str_radix(text, 16).ok()?).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::options::Options;
    use crate::wire::name::{MAX_NAME_BYTES, wire_from_text};

    /// Parses `text` as if no other datacenter were known.
    fn parse_local(text: &str) -> QueryName {
        match parse_name(text) {
            (_, DatacenterMatch::Remote) => QueryName::Missing,
            (query_name, _) => query_name,
        }
    }

    fn parse_name(text: &str) -> (QueryName, DatacenterMatch) {
        let name = name(text);
        // The zone, `consul`, is the last label.
        QueryName::parse(&name, name.label_count() - 1, &settings())
    }

    /// Returns the default settings of an agent in `dc1`.
    fn settings() -> Settings {
        let options = Options::new("dc1".parse().unwrap(), "n1".parse().unwrap());
        Settings::new(options).unwrap()
    }

    fn name(text: &str) -> Name {
        let mut name = Name::default();
        name.parse(&wire_from_text(text, MAX_NAME_BYTES).unwrap()).unwrap();
        name
    }

    /// Returns a service name with `labels` labels before the keyword `service`.
    fn service(labels: usize) -> QueryName {
        QueryName::Service(ServiceQuery { labels, implied: false, port: None })
    }

    /// Returns a service name of `labels` labels, which omits the keyword.
    fn implied_service(labels: usize) -> QueryName {
        QueryName::Service(ServiceQuery { labels, implied: true, port: None })
    }

    #[test]
    fn last_keyword_determines_the_kind_of_name() {
        assert_eq!(parse_local("web.service.consul"), service(1));
        assert_eq!(parse_local("v1.0.WEB.Service.DC1.consul"), service(3));
        assert_eq!(parse_local("node.service.consul"), service(1));
        assert_eq!(parse_local("service.node.consul"), QueryName::Node { labels: 1 });
        assert_eq!(parse_local("a.b.node.dc1.consul"), QueryName::Node { labels: 2 });
        assert_eq!(parse_local("_q._tcp.query.dc1.consul"), QueryName::PreparedQuery { labels: 2 });
    }

    #[test]
    fn underscore_implies_service_keyword() {
        assert_eq!(parse_local("_web._tcp.consul"), implied_service(2));
        assert_eq!(parse_local("_web._tcp.dc1.consul"), implied_service(2));
        assert_eq!(parse_local("_web._tcp.dc9.consul"), QueryName::Missing);
        assert_eq!(parse_local("_web._tcp.service.consul"), service(2));
    }

    #[test]
    fn label_before_zone_names_the_datacenter() {
        assert_eq!(parse_name("web.service.consul"), (service(1), DatacenterMatch::Unspecified));
        assert_eq!(parse_name("web.service.DC1.consul"), (service(1), DatacenterMatch::Local));
        assert_eq!(parse_name("web.service.dc2.consul"), (service(1), DatacenterMatch::Remote));
        assert_eq!(
            parse_name("_web._tcp.dc2.consul"),
            (implied_service(2), DatacenterMatch::Remote)
        );
        assert_eq!(
            parse_name("service.dc2.consul"),
            (QueryName::EmptyNonTerminal, DatacenterMatch::Remote)
        );
        assert_eq!(
            parse_name("web.service.a.dc1.consul"),
            (QueryName::Missing, DatacenterMatch::Unspecified)
        );
    }

    #[test]
    fn dc_label_may_follow_the_datacenter() {
        for (text, expected) in [
            ("web.service.dc2.consul", "dc2"),
            ("web.service.dc2.dc.consul", "dc2"),
            ("web.service.dc.consul", "dc"),
            ("web.service.dc.dc.consul", "dc"),
            ("_web._tcp.dc.consul", "dc"),
            ("dc2.dc.consul", "dc2"),
        ] {
            let name = name(text);
            assert_eq!(parse_name(text).1, DatacenterMatch::Remote, "{text}");
            let label = datacenter_label(&name, name.label_count() - 1);
            assert_eq!(label, expected.as_bytes(), "{text}");
        }
    }

    #[test]
    fn port_may_precede_or_follow_the_datacenter() {
        // The labels after `api.service`, the index of the port's name, and the datacenter.
        for (suffix, port, datacenter) in [
            ("grpc.port", 2, DatacenterMatch::Unspecified),
            ("grpc.port.dc1", 2, DatacenterMatch::Local),
            ("grpc.port.dc2", 2, DatacenterMatch::Remote),
            ("grpc.port.dc2.dc", 2, DatacenterMatch::Remote),
            ("dc2.dc.grpc.port", 4, DatacenterMatch::Remote),
        ] {
            let text = format!("api.service.{suffix}.consul");
            let expected =
                QueryName::Service(ServiceQuery { labels: 1, implied: false, port: Some(port) });
            assert_eq!(parse_name(&text), (expected, datacenter), "{text}");
            if datacenter == DatacenterMatch::Remote {
                let name = name(&text);
                assert_eq!(datacenter_label(&name, name.label_count() - 1), b"dc2");
            }
        }

        // Without a port's name before it, `port` is the name of a datacenter.
        let in_datacenter_port = (service(1), DatacenterMatch::Remote);
        assert_eq!(parse_name("api.service.port.consul"), in_datacenter_port);
        // A node has no ports, and a name selects at most one.
        for text in ["n1.node.grpc.port.consul", "api.service.a.port.b.port.consul"] {
            assert_eq!(parse_name(text).0, QueryName::Missing, "{text}");
        }
    }

    #[test]
    fn parents_of_answers_are_empty_non_terminals() {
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
            "port.consul",
            "port.dc1.consul",
            "port.dc1.dc.consul",
            "grpc.port.consul",
            "grpc.port.dc1.dc.consul",
            "dc.grpc.port.consul",
            "dc1.dc.grpc.port.consul",
            "service.grpc.port.consul",
        ] {
            assert_eq!(parse_local(text), QueryName::EmptyNonTerminal, "{text}");
        }
        assert_eq!(parse_local("consul"), QueryName::Apex);
        assert_eq!(parse_local("ns.consul"), QueryName::NameServer);
    }

    #[test]
    fn unsupported_forms_are_missing() {
        for text in [
            "web.connect.consul",
            "web.ingress.consul",
            "web.virtual.consul",
            "consul.consul",
            "web.service.consul.consul",
        ] {
            assert_eq!(parse_local(text), QueryName::Missing, "{text}");
        }
    }

    #[test]
    fn invalid_name_is_diagnosed() {
        let error = |text: &str| {
            let name = name(text);
            assert_eq!(parse_local(text), QueryName::Missing, "{text}");
            QueryNameError::diagnose(&name, name.label_count() - 1, &settings())
        };
        for (text, expected) in [
            ("web.service.dc9.consul", QueryNameError::UnknownDatacenter),
            ("_web._tcp.dc9.consul", QueryNameError::UnknownDatacenter),
            ("web.connect.consul", QueryNameError::Unsupported),
            ("q.query.dc9.consul", QueryNameError::UnknownDatacenter),
            ("xyz.addr.consul", QueryNameError::InvalidAddress),
            ("addr.dc9.consul", QueryNameError::UnknownDatacenter),
            ("web.consul", QueryNameError::NoKeyword),
            ("consul.consul", QueryNameError::RepeatedZone),
            ("web.service.consul.consul", QueryNameError::RepeatedZone),
        ] {
            assert_eq!(error(text), expected, "{text}");
        }
    }

    #[test]
    fn addresses_have_8_or_32_digits() {
        let v4 = QueryName::Address(IpAddr::from([10, 0, 0, 1]));
        assert_eq!(parse_local("0A000001.addr.consul"), v4);
        assert_eq!(parse_local("0a000001.addr.nowhere.at.all.consul"), v4);
        assert_eq!(
            parse_local("20010db8000000000000000000000001.addr.dc1.consul"),
            QueryName::Address("2001:db8::1".parse().unwrap())
        );
        // Too short, too long, not hexadecimal, signed, and with an extra label.
        for text in ["0a00001", "0a0000012", "0a00000g", "+a000001", "x.0a000001"] {
            assert_eq!(parse_local(&format!("{text}.addr.consul")), QueryName::Missing, "{text}");
        }
    }
}
