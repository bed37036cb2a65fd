//! EDNS (RFC 6891): parses a query's OPT record, and defines the extended errors (RFC 8914) that an
//! answer can carry. `encode` writes the answer's OPT record.

use std::net::IpAddr;

use herald_types::InlineString;

/// Option code of the client subnet (RFC 7871 §6).
pub(crate) const OPTION_SUBNET: u16 = 8;
/// Option code of an extended error (RFC 8914 §2).
pub(crate) const OPTION_EXTENDED_ERROR: u16 = 15;
/// Size of an option's code and length.
pub(crate) const OPTION_HEADER_BYTES: usize = 4;
/// Size of an OPT record without options.
pub(crate) const EMPTY_OPT_BYTES: usize = 11;
/// The DO flag, in the third byte of an OPT record's TTL field (RFC 3225 §3).
pub(crate) const DNSSEC_OK: u8 = 0x80;
/// Size of the family, the prefix length and the scope, which precede a client subnet's address.
const SUBNET_HEADER_BYTES: usize = 4;
/// Maximum size of a client subnet option: its header and an IPv6 address.
const MAX_SUBNET_BYTES: usize = SUBNET_HEADER_BYTES + 16;
/// Maximum length of an extended error's text. Longer texts are truncated.
const MAX_TEXT_BYTES: usize = 160;

/// The content of a query's OPT record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Edns {
    /// The UDP payload size that the client advertised.
    pub(crate) size: u16,
    /// The EDNS version. herald supports version 0.
    pub(crate) version: u8,
    /// The DO flag: the client wants signatures (RFC 3225).
    pub(crate) dnssec_ok: bool,
    /// The client subnet, which is echoed in the answer.
    pub(crate) subnet: Option<Subnet>,
}

impl Edns {
    /// Parses an OPT record, or returns `None` if it is malformed. In this record, the field
    /// `class` holds the UDP payload size, and `ttl` the extended RCODE, the version and the flags.
    /// Options are skipped for versions other than 0, since their format is unknown.
    pub(crate) fn parse(class: u16, ttl: [u8; 4], rdata: &[u8]) -> Option<Self> {
        let [_, version, flags, _] = ttl;
        let dnssec_ok = flags & DNSSEC_OK != 0;
        let mut edns = Self { size: class, version, dnssec_ok, subnet: None };
        if version == 0 {
            edns.parse_options(rdata)?;
        }
        Some(edns)
    }

    /// Stores the first client subnet. Returns `None` if a subnet is malformed, or if the options
    /// do not fill the RDATA exactly. Other options are ignored (RFC 6891 §6.1.2).
    fn parse_options(&mut self, rdata: &[u8]) -> Option<()> {
        let mut rest = rdata;
        while !rest.is_empty() {
            let (&[code0, code1, length0, length1], after_header) = rest.split_first_chunk()?;
            let length = usize::from(u16::from_be_bytes([length0, length1]));
            let (option, later_options) = after_header.split_at_checked(length)?;
            rest = later_options;
            if u16::from_be_bytes([code0, code1]) == OPTION_SUBNET {
                let parsed = Subnet::parse(option)?;
                // Later subnet options are validated but ignored.
                self.subnet = self.subnet.or(Some(parsed));
            }
        }
        Some(())
    }

    /// Marks the answer as valid only for the client's subnet, by setting the SCOPE PREFIX-LENGTH
    /// field to the subnet's prefix length (RFC 7871 §7.2.1).
    pub(crate) fn scoped(mut self) -> Self {
        if let Some(subnet) = &mut self.subnet {
            let [_, _, prefix, scope, ..] = &mut subnet.data;
            *scope = *prefix;
        }
        self
    }

    /// Returns the size of the answer's OPT record, excluding extended errors.
    pub(crate) fn encoded_len(&self) -> usize {
        let option_bytes =
            self.subnet.map_or(0, |subnet| OPTION_HEADER_BYTES + subnet.as_bytes().len());
        EMPTY_OPT_BYTES + option_bytes
    }
}

/// The client subnet option as it is echoed in the answer. Its scope (the SCOPE PREFIX-LENGTH
/// field) is 0, which means that the answer is valid for all clients (RFC 7871 §7.2.1). Only
/// zone-aware answers and those to prepared queries depend on the client's location; for those,
/// [`Edns::scoped`] sets the scope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Subnet {
    /// The family (two bytes), the prefix length, the scope, and the address.
    data: [u8; MAX_SUBNET_BYTES],
    /// The number of bytes of `data` that are in use. The rest are zero.
    length: usize,
}

impl Subnet {
    /// Parses the option. Returns `None` if the family is unknown, the address has the wrong
    /// length, or bits are set beyond the prefix. The query then gets FORMERR (RFC 7871 §7.1.1).
    fn parse(option: &[u8]) -> Option<Self> {
        let (&[family0, family1, prefix, _scope], address) = option.split_first_chunk()?;
        // The family is 1 for IPv4 and 2 for IPv6. Family 0 is accepted only with an empty prefix.
        let max_prefix = match u16::from_be_bytes([family0, family1]) {
            0 => 0,
            1 => 32,
            2 => 128,
            _ => return None,
        };
        let has_valid_length =
            prefix <= max_prefix && address.len() == usize::from(prefix.div_ceil(8));
        let excess_bits = match (prefix % 8, address.last()) {
            (0, _) | (_, None) => 0,
            (used_bits, Some(last_byte)) => last_byte & (0xff >> used_bits),
        };
        if !has_valid_length || excess_bits != 0 {
            return None;
        }

        let mut data = [0; MAX_SUBNET_BYTES];
        data.get_mut(..SUBNET_HEADER_BYTES)?.copy_from_slice(&[family0, family1, prefix, 0]);
        data.get_mut(SUBNET_HEADER_BYTES..option.len())?.copy_from_slice(address);
        Some(Self { data, length: option.len() })
    }

    /// Returns the first address of the subnet, or `None` if the client withholds it.
    pub(crate) fn address(&self) -> Option<IpAddr> {
        match self.data {
            // A prefix length of 0 means that the client opts out (RFC 7871 §7.1.2).
            [_, _, 0, ..] => None,
            // Family 1 is IPv4.
            [_, 1, _, _, a, b, c, d, ..] => Some([a, b, c, d].into()),
            // This is IPv6, since family 0 always has a prefix length of 0.
            [_, _, _, _, bytes @ ..] => Some(bytes.into()),
        }
    }

    /// Returns the option's data.
    pub(crate) fn as_bytes(&self) -> &[u8] {
        self.data.get(..self.length).unwrap_or_default()
    }
}

/// INFO-CODE of an extended error (RFC 8914 §4).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EdeCode {
    /// An error without a code of its own. The accompanying text describes it.
    Other = 0,
    /// The answer may be older than the leader's state.
    StaleAnswer = 3,
    /// No state is loaded yet.
    NotReady = 14,
    /// The DNS token may not read the name, or some of its instances.
    Prohibited = 18,
    /// Like `StaleAnswer`, but for an NXDOMAIN answer.
    StaleNxdomain = 19,
    /// Neither the leader nor a server with the data can be reached.
    NoReachableAuthority = 22,
}

/// The human-readable EXTRA-TEXT of an extended error.
pub(crate) type EdeText = InlineString<MAX_TEXT_BYTES>;

/// An extended error (RFC 8914 §2).
pub(crate) struct ExtendedError {
    pub(crate) code: EdeCode,
    pub(crate) text: Option<EdeText>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edns(rdata: &[u8]) -> Option<Edns> {
        Edns::parse(4096, [0; 4], rdata)
    }

    mod rfc6891 {
        use super::*;

        #[test]
        fn unknown_options_are_ignored() {
            // A cookie (option 10), and an empty option 65,535.
            let parsed = edns(b"\0\x0a\0\x08cookie12\xff\xff\0\0").unwrap();
            assert_eq!((parsed.size, parsed.version, parsed.subnet), (4096, 0, None));
            assert_eq!(parsed.encoded_len(), EMPTY_OPT_BYTES);
        }

        #[test]
        fn options_that_do_not_fill_the_rdata_are_malformed() {
            // An option that is one byte shorter than it claims, and a cut-off option header.
            assert!(edns(b"\0\x0a\0\x09cookie12").is_none());
            assert!(edns(b"\0\x0a\0").is_none());
        }

        #[test]
        fn options_of_later_version_are_skipped() {
            // The second byte of the TTL field is the version.
            let parsed = Edns::parse(1232, [0, 1, 0, 0], b"\xff").unwrap();
            assert_eq!(parsed.version, 1);
        }
    }

    mod rfc7871 {
        use super::*;

        #[test]
        fn subnet_is_echoed_with_scope_zero() {
            // Option 8 with 7 bytes of data: family 1 (IPv4), prefix length 24 (`\x18`), scope 16
            // (`\x10`), and the address 10.1.2.
            let parsed = edns(b"\0\x08\0\x07\0\x01\x18\x10\x0a\x01\x02").unwrap();
            assert_eq!(parsed.subnet.unwrap().as_bytes(), b"\0\x01\x18\0\x0a\x01\x02");
            assert_eq!(parsed.encoded_len(), EMPTY_OPT_BYTES + OPTION_HEADER_BYTES + 7);
        }

        #[test]
        fn scoped_subnet_uses_its_prefix_as_scope() {
            // The subnet 10.1.2.0/24 with scope 0. The scope then becomes 24 (`\x18`).
            let parsed = edns(b"\0\x08\0\x07\0\x01\x18\0\x0a\x01\x02").unwrap();
            let subnet = parsed.scoped().subnet.unwrap();
            assert_eq!(subnet.as_bytes(), b"\0\x01\x18\x18\x0a\x01\x02");
            assert_eq!(subnet.address(), Some([10, 1, 2, 0].into()));
            // A prefix length of 0 withholds the address.
            assert_eq!(Subnet::parse(b"\0\x01\0\0").unwrap().address(), None);
        }

        #[test]
        fn malformed_subnet_is_rejected() {
            for option in [
                b"\0\x01\x18\0\x0a\x01".as_slice(),  // too few bytes
                b"\0\x01\x18\0\x0a\x01\x02\x03",     // too many
                b"\0\x01\x17\0\x0a\x01\x03",         // a bit beyond the prefix
                b"\0\x01\x21\0\x0a\x01\x02\x03\x04", // longer than an address
                b"\0\x03\x08\0\x0a",                 // unknown family
                b"\0\x01\x18",                       // cut off before the scope
            ] {
                assert_eq!(Subnet::parse(option), None, "{option:?}");
            }
            // Valid: 10.1.2.0/23, and family 0 with an empty prefix.
            assert!(Subnet::parse(b"\0\x01\x17\0\x0a\x01\x02").is_some());
            assert!(Subnet::parse(b"\0\0\0\0").is_some());
        }
    }

    #[test]
    fn overlong_text_is_truncated() {
        let text = EdeText::new(format_args!("{}{}", "a", "b".repeat(MAX_TEXT_BYTES)));
        // The text ends before the first formatted piece that does not fit.
        assert_eq!(text.as_bytes(), b"a");
    }
}
