//! Reads strings, numbers, durations and addresses from a field.

use std::borrow::Cow;
use std::fmt::Display;
use std::mem;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use itertools::Itertools as _;
use serde::de::DeserializeOwned;

use herald_types::duration::{self, SignedDuration};
use herald_types::{Address, Datacenter, Meta, Network, NodeId, NodeName};

use super::dialect::Dialect;
use super::fields::{Field, FromField};
use super::problem::quote_truncated;
use super::tree::Value;

/// Maximum domain length in bytes. A DNS name has at most 255 bytes (RFC 1035 §2.3.4), so this
/// leaves space for the labels that are prepended to the domain.
const MAX_DOMAIN_BYTES: usize = 128;

/// Maximum length of one label of a domain (RFC 1035 §2.3.4).
const MAX_LABEL_BYTES: usize = 63;

/// The port of a name server whose address has none.
const DNS_PORT: u16 = 53;

/// Minimum size of a TSIG secret: half the size of a SHA-256 digest.
const MIN_SECRET_BYTES: usize = 16;

impl Field<'_> {
    /// Reads a string and converts it with `parse`. In a file, a type error names `expected` as the
    /// expected type.
    pub fn parse<T, E: Display>(
        &mut self,
        expected: &str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        let text = self.string(expected)?;
        self.ok_or_reject(parse(&text))
    }

    /// Returns this field for further reading, or `None` if it is an empty string, which then
    /// counts as unset.
    pub fn non_empty(&mut self) -> Option<&mut Self> {
        let is_empty = matches!(self.scalar(), Value::Text(text) if text.is_empty());
        if is_empty { None } else { Some(self) }
    }

    /// Reads an integer within `range`, which must fit in `T`.
    pub fn integer<T: TryFrom<i64> + DeserializeOwned>(
        &mut self,
        range: RangeInclusive<i64>,
    ) -> Option<T> {
        if self.dialect() == Dialect::Journal {
            // The journal (the agent's persisted registrations) may have been written by an earlier
            // release that allowed a wider range.
            return self.deserialize();
        }
        if let Value::Number(number) = self.scalar()
            && let Some(integer) = number.as_i64()
            && range.contains(&integer)
        {
            return integer.try_into().ok();
        }

        let bounds = format!("{} to {}", range.start(), range.end());
        let in_file = format!("a whole number from {bounds}");
        self.reject_type(&in_file, &format!("an integer of {bounds}"))
    }

    /// Deserializes the value with serde.
    pub fn deserialize<T: DeserializeOwned>(&self) -> Option<T> {
        self.ok_or_reject(serde_json::from_value(self.node.to_json()))
    }

    /// Takes the string out of the field. In a file, a type error names `expected` as the expected
    /// type.
    fn string(&mut self, expected: &str) -> Option<String> {
        let is_file = self.dialect() == Dialect::File;
        match self.scalar() {
            Value::Text(text) => Some(mem::take(text)),
            // As in Go's JSON decoder, `null` reads as the zero value.
            Value::Null if !is_file => Some(String::new()),
            _ => self.reject_type(expected, "a string"),
        }
    }

    /// Returns the value as a scalar. In a file, a list with one item is unwrapped. If several
    /// files each gave such a list and the merge concatenated them, the last item wins.
    fn scalar(&mut self) -> &mut Value {
        while self.dialect() == Dialect::File
            && let Value::List(items) = &mut self.node.value
            && let [earlier @ .., last] = &mut items[..]
            && (earlier.is_empty() || last.location.was_singleton())
        {
            self.node = mem::take(last);
        }
        &mut self.node.value
    }
}

/// Reads a DNS domain and returns it in lower case, without a trailing dot.
pub fn domain(field: &mut Field<'_>) -> Option<String> {
    field.parse("a domain as a string", parse_domain)
}

/// The string is not a valid domain.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidDomain {
    /// It has this many bytes, which is more than 128.
    #[error("domain has {0} bytes, at most {MAX_DOMAIN_BYTES} are allowed")]
    TooLong(usize),
    /// A label of this domain is empty, is too long or has an invalid character.
    #[error("domain {0:?} must consist of labels of 1 to 63 letters, digits, '-' and '_'")]
    Label(String),
}

/// Validates a DNS domain and returns it in lower case, without a trailing dot.
///
/// # Errors
/// The domain is too long or has an invalid label.
pub fn parse_domain(text: &str) -> Result<String, InvalidDomain> {
    let bare = text.strip_suffix('.').unwrap_or(text);
    let bytes = bare.len();
    if bytes > MAX_DOMAIN_BYTES {
        return Err(InvalidDomain::TooLong(bytes));
    }
    if !bare.split('.').all(is_valid_label) {
        return Err(InvalidDomain::Label(text.to_owned()));
    }
    Ok(bare.to_lowercase())
}

fn is_valid_label(label: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    (1..=MAX_LABEL_BYTES).contains(&label.len()) && label.bytes().all(is_allowed)
}

/// Reads a list of name servers and removes duplicates. The default port is 53.
pub fn name_servers(field: &mut Field<'_>) -> Option<Vec<SocketAddr>> {
    let expected = "an IP address with an optional port as a string";
    let servers =
        field.list(|server| server.parse(expected, |text| parse_name_server(text, DNS_PORT)))?;
    Some(servers.into_iter().unique().collect())
}

/// The string is not the address of a name server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NameServerError {
    /// It is not an IP address with an optional port.
    #[error("a name server needs an IP address, as in 10.0.0.1, 10.0.0.1:53 or [fd00::1]:53")]
    Syntax,
    /// The address or the port is unspecified.
    #[error("a name server cannot have a wildcard address or port 0")]
    Unspecified,
    /// The address has an IPv6 zone.
    #[error("use an address that needs no interface")]
    Scoped,
}

/// Parses the IP address of a name server, using `port` unless `text` has a port.
///
/// # Errors
/// The text is not an IP address, is a wildcard address, has port 0 or names an interface.
pub fn parse_name_server(text: &str, port: u16) -> Result<SocketAddr, NameServerError> {
    let parsed = match text.parse::<IpAddr>() {
        Ok(ip) => Ok(SocketAddr::new(ip, port)),
        Err(_) => text.parse::<SocketAddr>(),
    };
    let server = parsed.map_err(|_| NameServerError::Syntax)?;

    if server.ip().is_unspecified() || server.port() == 0 {
        return Err(NameServerError::Unspecified);
    }
    // `%` introduces an IPv6 zone, which names an interface of one machine.
    if text.contains('%') {
        return Err(NameServerError::Scoped);
    }
    Ok(server)
}

/// The string is not a usable TSIG secret. No variant includes the secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TsigSecretError {
    /// It is not base64.
    #[error("the secret is not base64")]
    Base64,
    /// It decodes to this many bytes, which is fewer than 16.
    #[error("the secret has {0} bytes, at least {MIN_SECRET_BYTES} are needed")]
    TooShort(usize),
}

/// Decodes the secret of a TSIG key.
///
/// # Errors
/// The secret is not base64, or has fewer than 16 bytes.
pub fn parse_tsig_secret(text: &str) -> Result<Vec<u8>, TsigSecretError> {
    let decoded = data_encoding::BASE64.decode(text.as_bytes());
    let secret = decoded.map_err(|_| TsigSecretError::Base64)?;
    let bytes = secret.len();
    if bytes < MIN_SECRET_BYTES {
        return Err(TsigSecretError::TooShort(bytes));
    }
    Ok(secret)
}

/// Reads the headers of an HTTP check. Errors never quote their values, which may be secrets.
pub fn headers<T: FromField>(field: &mut Field<'_>) -> Option<Vec<(String, Vec<T>)>> {
    field.map(|values| match values.node.value {
        Value::List(_) | Value::Null => values.get(),
        _ => values.reject("expected a list of strings"),
    })
}

/// The string is not an address with a prefix length.
#[derive(Debug, thiserror::Error)]
#[error("{text:?} is not a network such as \"10.0.0.0/8\"")]
struct InvalidNetwork {
    text: String,
}

/// Implements [`FromField`] for each type by the expression beside it.
#[macro_export]
macro_rules! from_field {
    ($($kind:ty => |$field:ident| $read:expr,)*) => {$(
        impl $crate::FromField for $kind {
            fn from_field($field: &mut $crate::Field<'_>) -> Option<Self> {
                $read
            }
        }
    )*};
}

from_field! {
    String => |field| field.string("a string"),
    Cow<'_, str> => |field| field.get::<String>().map(Self::Owned),
    PathBuf => |field| field.non_empty()?.get::<String>().map(Self::from),
    u16 => |field| field.integer(0..=Self::MAX.into()),
    i64 => |field| field.integer(Self::MIN..=Self::MAX),
    u64 => |field| match field.scalar() {
        Value::Number(number) if number.is_u64() => number.as_u64(),
        _ => field.reject_type("a whole number of at least 0", "an integer of at least 0"),
    },
    f64 => |field| match field.scalar() {
        Value::Number(number) => number.as_f64(),
        _ => field.reject_type("a number", "a number"),
    },
    bool => |field| match field.scalar() {
        Value::Boolean(value) => Some(*value),
        _ => field.reject_type("a boolean", "true or false"),
    },
    Address => |field| match field.dialect() {
        // The journal may have been written by an earlier release that accepted addresses which
        // this release rejects.
        Dialect::Journal => Some(Self::from_text(&field.get::<String>()?)),
        _ => field.parse("an IP address or host name as a string", str::parse),
    },
    herald_types::TokenSecret => |field| field.non_empty()?.get::<String>().map(Self::from),
    NodeName => |field| field.non_empty()?.parse("a node name as a string", str::parse),
    NodeId => |field| field.non_empty()?.parse("a UUID as a string", str::parse),
    Datacenter => |field| field.non_empty()?.parse("a datacenter name as a string", str::parse),
    Meta => |field| {
        let pairs = field.map(String::from_field)?;
        field.ok_or_reject(Self::validated(pairs))
    },
    // An address without a prefix length is rejected: it may be a typo, and in a list of allowed
    // networks it would lock out all other addresses.
    Network => |field| field.parse("a network such as \"10.0.0.0/8\"", |text| {
        let network = text.parse().map(Self::truncated);
        network.map_err(|_| InvalidNetwork { text: text.to_owned() })
    }),
}

/// Reads a duration in Go's format. A request body may also give an integer number of nanoseconds.
impl FromField for Duration {
    fn from_field(field: &mut Field<'_>) -> Option<Self> {
        const IN_BODY: &str = "a duration like \"10s\" or an integer of nanoseconds of at least 0";

        if field.dialect() == Dialect::Journal {
            return field.deserialize();
        }

        let is_file = field.dialect() == Dialect::File;
        let text = match field.scalar() {
            Value::Text(text) => mem::take(text),
            Value::Number(number)
                if !is_file && number.as_i64().is_some_and(|nanos| nanos >= 0) =>
            {
                return number.as_u64().map(Self::from_nanos);
            }
            _ => return field.reject_type("a duration such as \"10s\"", IN_BODY),
        };

        match field.ok_or_reject(duration::parse(&text))? {
            SignedDuration::NonNegative(value) => Some(value),
            SignedDuration::Negative(_) if is_file => {
                field.reject(format!("duration {text:?} is negative"))
            }
            SignedDuration::Negative(_) => {
                field.reject(format!("duration {} is below zero", quote_truncated(&text)))
            }
        }
    }
}

impl<T: FromField> FromField for Option<T> {
    fn from_field(field: &mut Field<'_>) -> Option<Self> {
        field.get().map(Some)
    }
}

impl<T: FromField> FromField for Vec<T> {
    fn from_field(field: &mut Field<'_>) -> Option<Self> {
        field.list(T::from_field)
    }
}
