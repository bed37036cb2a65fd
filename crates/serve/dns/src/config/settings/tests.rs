use super::*;
use crate::DomainError;
use crate::wire::name::wire_from_text;

fn options() -> Options {
    Options::new("dc1".parse().unwrap(), "n1".parse().unwrap())
}

fn name(text: &str) -> Name {
    let mut name = Name::default();
    name.parse(&wire_from_text(text, 255).unwrap()).unwrap();
    name
}

#[test]
fn service_ttl_comes_from_exact_key_or_else_longest_prefix() {
    let mut options = options();
    let ttl = |key: &str, seconds| (key.to_owned(), Duration::from_secs(seconds));
    options.service_ttl = [ttl("*", 5), ttl("web*", 23), ttl("Web", 31)].into();
    let settings = Settings::new(options).unwrap();
    assert_eq!(settings.service_ttls.get(b"web"), 31);
    assert_eq!(settings.service_ttls.get(b"web2"), 23);
    assert_eq!(settings.service_ttls.get(b"we"), 5);
}

#[test]
fn service_ttl_key_without_star_is_not_a_prefix() {
    let mut options = options();
    options.service_ttl = [("web".to_owned(), Duration::from_secs(31))].into();
    let settings = Settings::new(options).unwrap();
    // No entry matches, so the default TTL of 0 applies.
    assert_eq!(settings.service_ttls.get(b"web2"), 0);
}

#[test]
fn longest_zone_matches() {
    let mut options = options();
    options.alt_domain = Some("sub.consul".to_owned());
    options.static_zones = vec!["static.consul.".to_owned(), "10.in-addr.arpa".to_owned()];
    options.reverse_zones = vec!["168.192.in-addr.arpa.".to_owned()];
    let settings = Settings::new(options).unwrap();

    // Describes the match. A number is the label count of the zone.
    let zone = |text: &str| match settings.match_zone(&name(text)) {
        ZoneMatch::Catalog(zone) => format!("catalog {}", zone.label_count),
        ZoneMatch::Reverse(zone) => format!("reverse {}", zone.label_count),
        ZoneMatch::Static => "static".to_owned(),
        ZoneMatch::External => "outside".to_owned(),
    };
    assert_eq!(zone("web.service.CONSUL"), "catalog 1");
    assert_eq!(zone("web.service.sub.consul"), "catalog 2");
    assert_eq!(zone("consul"), "catalog 1");
    assert_eq!(zone("www.static.consul"), "static");
    assert_eq!(zone("xconsul"), "outside");
    assert_eq!(zone("."), "outside");
    assert_eq!(zone("1.0.0.10.in-addr.arpa"), "static");
    // This matches the standard zone `in-addr.arpa`.
    assert_eq!(zone("1.0.0.11.in-addr.arpa"), "reverse 2");
    // This matches the configured reverse zone.
    assert_eq!(zone("1.0.168.192.in-addr.arpa"), "reverse 4");
    // This matches only `arpa`.
    assert_eq!(zone("e164.arpa"), "reverse 1");
}

#[test]
fn static_root_zone_matches_names_outside_other_zones() {
    let mut options = options();
    options.static_zones = vec![".".to_owned()];
    let settings = Settings::new(options).unwrap();
    assert!(matches!(settings.match_zone(&name("example.com")), ZoneMatch::Static));
    assert!(matches!(settings.match_zone(&name(".")), ZoneMatch::Static));
    assert!(matches!(settings.match_zone(&name("a.consul")), ZoneMatch::Catalog(_)));
    assert!(matches!(settings.match_zone(&name("10.in-addr.arpa")), ZoneMatch::Reverse(_)));
}

#[test]
fn domain_that_is_too_long_or_the_root_is_rejected() {
    let mut options = options();
    let label = "a".repeat(60);
    // This is a valid name of 245 bytes, but the names generated below it would exceed 255.
    options.domain = [label.as_str(); 4].join(".");
    assert!(matches!(
        Settings::new(options.clone()),
        Err(SettingsError::Domain { key: "domain", source: DomainError::Length { .. } })
    ));

    options.domain = ".".to_owned();
    assert_eq!(
        Settings::new(options).unwrap_err().to_string(),
        "domain is empty or \".\", at least one label is needed"
    );
}

#[test]
fn out_of_range_numbers_are_rejected_with_their_key() {
    let error_for = |change: fn(&mut Options)| {
        let mut options = options();
        change(&mut options);
        Settings::new(options).unwrap_err().to_string()
    };
    assert_eq!(
        error_for(|options| options.max_udp_size = Some(511)),
        "dns_config.max_udp_size is 511, 512 to 65000 are allowed"
    );
    assert!(error_for(|options| options.udp_answer_limit = 0).starts_with("dns_config.udp_answer"));
    assert!(error_for(|options| options.edns_size = 100).contains("EDNS"));
    assert_eq!(
        error_for(|options| options.node_ttl = Duration::from_secs(1 << 31)),
        "dns_config.node_ttl is 2147483648 s, at most 2147483647 s are allowed \
         (RFC 2181 section 8)"
    );
}

#[test]
fn invalid_reverse_zone_is_rejected_with_its_name() {
    let mut options = options();
    options.reverse_zones = vec!["example.com".to_owned()];
    let error = Settings::new(options).unwrap_err().to_string();
    assert!(error.contains("example.com"), "{error}");
}

/// In `web.consul.consul`, the first `consul` repeats the zone by mistake, unless it is the name of
/// the datacenter.
#[test]
fn datacenter_named_like_the_zone_is_not_a_repeated_zone() {
    // The zone starts at label 2.
    let repeats = |settings: &Settings| settings.repeats_zone(&name("web.consul.consul"), 2);
    assert!(repeats(&Settings::new(options()).unwrap()));

    let mut options = options();
    options.datacenter = "consul".parse().unwrap();
    assert!(!repeats(&Settings::new(options).unwrap()));
}
