use proptest::prelude::*;

use super::*;

/// Builds an interface that is up and has the flags typical of its name. `prefix` is the length of
/// the network prefix. Only `eth0` has the default route.
fn interface(name: &str, address: &str, prefix: u8) -> Interface {
    let mut flags = InterfaceFlags::IFF_UP;
    match name {
        "lo" => flags |= InterfaceFlags::IFF_LOOPBACK,
        "tun0" => flags |= InterfaceFlags::IFF_POINTOPOINT,
        _ => flags |= InterfaceFlags::IFF_BROADCAST | InterfaceFlags::IFF_MULTICAST,
    }
    Interface {
        name: name.to_owned(),
        address: address.parse().unwrap(),
        prefix,
        flags,
        has_default_route: name == "eth0",
    }
}

/// A machine with a public interface (`eth0`), two private ones (`eth1` and `docker0`), a bridge
/// that is down, and a tunnel.
fn machine() -> Vec<Interface> {
    let mut down = interface("br0", "10.9.9.9", 30);
    down.flags.remove(InterfaceFlags::IFF_UP);
    vec![
        interface("lo", "127.0.0.1", 8),
        interface("lo", "::1", 128),
        interface("eth0", "8.8.4.4", 24),
        interface("eth0", "2a00::7", 64),
        interface("eth0", "fe80::1", 64),
        interface("eth1", "10.1.2.3", 8),
        interface("eth1", "fd00::3", 64),
        interface("docker0", "172.17.0.1", 16),
        down,
        interface("tun0", "100.64.0.5", 32),
    ]
}

fn expand_on_test_machine(template: &str) -> Result<String, TemplateError> {
    expand(template, &machine())
}

#[test]
fn common_templates_select_an_address() {
    for (template, address) in [
        ("{{ GetInterfaceIP \"eth1\" }}", "10.1.2.3"),
        ("{{GetInterfaceIP `eth0`}}", "8.8.4.4"),
        ("{{ GetPublicIP }}", "8.8.4.4"),
        // The interface with the default route has no private address, so the address in the
        // largest private network is chosen.
        ("{{ GetPrivateIP }}", "10.1.2.3"),
        (
            "{{ GetPrivateInterfaces | include \"network\" \"10.0.0.0/8\" | attr \"address\" }}",
            "10.1.2.3",
        ),
        ("{{ GetDefaultInterfaces | include \"type\" \"IPv4\" | attr \"address\" }}", "8.8.4.4"),
        (
            "{{ GetAllInterfaces | include \"name\" \"^docker\" | limit 1 | join \"address\" \" \" }}",
            "172.17.0.1",
        ),
        (
            "{{ GetAllInterfaces | include \"RFC\" \"1918\" | include \"flags\" \"up|broadcast\" \
             | exclude \"name\" \"docker0\" | attr \"address\" }}",
            "10.1.2.3",
        ),
        (
            "{{ GetPrivateInterfaces | exclude \"type\" \"ipv6\" | sort \"-Size\" | attr \"address\" }}",
            "100.64.0.5",
        ),
        (
            "{{ GetPrivateInterfaces | sort \"type,-address\" | join \"address\" \" \" }}",
            "172.17.0.1 100.64.0.5 10.1.2.3 fd00::3",
        ),
        ("{{ GetAllInterfaces | sort \"default,type\" | attr \"name\" }}", "eth0"),
        ("{{ GetAllInterfaces | include \"rfc\" \"6598\" | attr \"network\" }}", "100.64.0.5"),
        ("{{ GetInterfaceIPs \"eth\" }}", "10.1.2.3 8.8.4.4 2a00::7 fe80::1 fd00::3"),
        ("{{ GetPublicIPs }}", "8.8.4.4 2a00::7"),
        ("{{- GetPublicIP -}}", "8.8.4.4"),
        ("127.0.0.1 {{ GetPublicIP }} ::1", "127.0.0.1 8.8.4.4 ::1"),
        (
            "{{ GetAllInterfaces | include \"flag\" \"loopback\" | offset 1 | attr \"address\" }}",
            "::1",
        ),
    ] {
        assert_eq!(expand_on_test_machine(template).as_deref(), Ok(address), "{template}");
    }
}

/// Each line of the file is `PIPELINE => RESULT`. The result is what go-sockaddr 1.0.7 selected in
/// a network namespace with the interfaces of [`machine`], or `ERROR` if it failed.
#[test]
fn templates_select_what_go_sockaddr_selects() {
    for line in include_str!("go-sockaddr.txt").lines() {
        let (pipeline, expected) = line.split_once(" =>").unwrap();
        let selected = expand_on_test_machine(&format!("{{{{ {pipeline} }}}}"));
        assert_eq!(selected.as_deref().unwrap_or("ERROR"), expected.trim(), "{pipeline}");
    }
}

/// Invalid templates, each with part of its error message.
const INVALID_TEMPLATES: &[(&str, &str)] = &[
    ("{{ GetNothing }}", "GetNothing is not supported here"),
    ("{{ GetInterfaceIP }}", "GetInterfaceIP is not supported here"),
    ("{{ GetPrivateIP \"x\" }}", "GetPrivateIP \"x\" is not supported here"),
    ("{{ GetAllInterfaces | math \"address\" \"1\" }}", "math \"address\" \"1\" is not supported"),
    ("{{ GetAllInterfaces | include \"odd\" \"1\" }}", "filter \"odd\" is not supported"),
    ("{{ GetAllInterfaces | include \"flags\" \"up|odd\" }}", "flag \"odd\" is not supported"),
    ("{{ GetAllInterfaces | include \"rfc\" \"1\" }}", "RFC \"1\" is not supported"),
    ("{{ GetAllInterfaces | include \"type\" \"odd\" }}", "type \"odd\" is not supported"),
    ("{{ GetAllInterfaces | include \"network\" \"x\" }}", "\"x\" is not a network"),
    ("{{ GetAllInterfaces | include \"name\" \"(\" }}", "\"(\" is not a regular expression"),
    ("{{ GetAllInterfaces | sort \"odd\" }}", "sort key \"odd\" is not supported"),
    ("{{ GetAllInterfaces | attr \"odd\" }}", "attribute \"odd\" is not supported"),
    ("{{ GetAllInterfaces | limit \"1\" }}", "limit \"1\" is not supported"),
    ("{{ GetAllInterfaces | limit x }}", "x is not a count"),
    ("{{ GetPrivateIP | attr \"address\" }}", "attr takes interfaces, not a string"),
    ("{{ with $x := 1 }}", "'$' is not supported"),
    ("{{ \"10.0.0.1\" }}", "\"10.0.0.1\" is not a function name"),
    ("{{ GetAllInterfaces | }}", "a pipeline stage is empty"),
    ("{{ GetAllInterfaces }}", "it yields interfaces, not an address: add | attr \"address\""),
    ("{{ }}", "a pipeline stage is empty"),
    ("{{ GetInterfaceIP \"eth0 }}", "has no closing quote"),
    ("{{ GetPrivateIP", "has no closing }}"),
];

#[test]
fn errors_name_the_unsupported_construct() {
    for (template, part) in INVALID_TEMPLATES {
        let reason = expand_on_test_machine(template).unwrap_err().to_string();
        assert!(
            reason.contains(part) && reason.starts_with("address template \""),
            "{template}: {reason}"
        );
    }
    let long = format!("{{{{ {} }}}}", "x".repeat(MAX_TEMPLATE_BYTES));
    assert!(expand_on_test_machine(&long).unwrap_err().to_string().contains("at most 4096"));
}

proptest! {
    #[test]
    fn arbitrary_template_does_not_panic(text in "(?s).{0,60}") {
        drop(expand_on_test_machine(&format!("{{{{ {text} }}}}")));
    }

    #[test]
    fn arbitrary_token_sequence_does_not_panic(
        pieces in proptest::collection::vec(
            proptest::sample::select(&[
                "GetAllInterfaces", "GetPrivateIP", "GetInterfaceIP", "|", "include", "exclude",
                "sort", "limit", "offset", "attr", "join", "\"network\"", "\"name\"", "\"10.0.0.0/8\"",
                "\"address\"", "\"\"", "1", "99999999999999999999", "{{", "}}", "(", "`",
            ][..]),
            0..12,
        )
    ) {
        drop(expand_on_test_machine(&format!("{{{{ {} }}}}", pieces.join(" "))));
    }
}
