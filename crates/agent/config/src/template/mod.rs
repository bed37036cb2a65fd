//! Address templates such as `{{ GetInterfaceIP "eth0" }}`, evaluated against this machine's
//! interfaces when the configuration is read. A template is a pipeline of the functions of
//! go-sockaddr, the library that Consul uses. Any other construct of Go's template language is an
//! error that names the construct.
//!
//! **Invariant**: a template selects what it selects in Consul, even where that is surprising, so
//! that an agent keeps its address when herald replaces Consul.

mod attributes;
mod error;

use std::cmp::Ordering;
use std::net::IpAddr;

use itertools::Itertools as _;
use nix::net::if_::InterfaceFlags;

use herald_types::Pattern;

use self::error::{MAX_SELECTED, MAX_TEMPLATE_BYTES, PipelineError};
pub(super) use self::error::{NO_ADDRESS, TemplateError};
use super::interfaces::{Interface, parse_network, rfc_networks};

/// Replaces every `{{ … }}` in `text` with what it selects from `interfaces`, which may be nothing.
///
/// # Errors
/// [`TemplateError`], which names the invalid part.
pub(super) fn expand(text: &str, interfaces: &[Interface]) -> Result<String, TemplateError> {
    if text.len() > MAX_TEMPLATE_BYTES {
        return Err(TemplateError::TooLong { bytes: text.len() });
    }
    let mut expanded = String::new();
    let mut rest = text;
    while let Some((before, after_opening)) = rest.split_once("{{") {
        let (template, after) = after_opening
            .split_once("}}")
            .ok_or_else(|| TemplateError::Unclosed { text: text.to_owned() })?;
        expanded.push_str(before);
        let selected = evaluate(template, interfaces)
            .map_err(|reason| TemplateError::Pipeline { text: text.to_owned(), reason })?;
        expanded.push_str(&selected);
        rest = after;
    }
    expanded.push_str(rest);
    Ok(expanded)
}

/// The value that one pipeline stage passes to the next.
enum PipeValue {
    Interfaces(Vec<Interface>),
    Text(String),
}

fn evaluate(template: &str, interfaces: &[Interface]) -> Result<String, PipelineError> {
    let mut piped = None;
    for words in parse_stages(template)? {
        let Some((name, arguments)) = words.split_first() else {
            return Err(PipelineError::EmptyStage);
        };
        let Word::Name(name) = name else {
            return Err(PipelineError::NotAFunction(name.to_string()));
        };
        // The first stage is a source of interfaces; later ones filter or format them.
        piped = Some(match piped {
            None => evaluate_source(name, arguments, interfaces)?,
            Some(PipeValue::Interfaces(selection)) => evaluate_stage(name, arguments, selection)?,
            Some(PipeValue::Text(_)) => {
                return Err(PipelineError::StringInput(name.clone()));
            }
        });
    }
    match piped {
        None => Err(PipelineError::Empty),
        Some(PipeValue::Interfaces(_)) => Err(PipelineError::YieldsInterfaces),
        Some(PipeValue::Text(text)) => Ok(text),
    }
}

/// A token of a template.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
enum Word {
    /// An unquoted token: a function name or a number.
    Name(String),
    /// A quoted string, without its quotes.
    #[display("{_0:?}")]
    Text(String),
}

/// Tokenizes a template and splits it into pipeline stages at `|`.
fn parse_stages(template: &str) -> Result<Vec<Vec<Word>>, PipelineError> {
    let mut stages = vec![Vec::new()];
    // Drop Go's whitespace trim markers, as in `{{- … -}}`.
    let mut chars = template.trim_matches('-').chars().peekable();
    while let Some(ch) = chars.next() {
        let word = match ch {
            blank if blank.is_whitespace() => continue,
            '|' => {
                stages.push(Vec::new());
                continue;
            }
            '"' | '`' => Word::Text(quoted(&mut chars, ch)?),
            first if first.is_alphanumeric() || first == '-' || first == '.' => {
                let rest = chars.peeking_take_while(|ch| ch.is_alphanumeric());
                Word::Name(std::iter::once(first).chain(rest).collect())
            }
            other => return Err(PipelineError::Character(other)),
        };
        if let Some(words) = stages.last_mut() {
            words.push(word);
        }
    }
    Ok(stages)
}

/// Reads a string up to its closing `quote`. The opening quote has already been consumed.
fn quoted(chars: &mut impl Iterator<Item = char>, quote: char) -> Result<String, PipelineError> {
    let mut text = String::new();
    while let Some(ch) = chars.next() {
        match ch {
            ch if ch == quote => return Ok(text),
            // As in Go, a string in backticks has no escapes.
            '\\' if quote == '"' => match chars.next() {
                Some(escaped @ ('\\' | '"')) => text.push(escaped),
                other => return Err(PipelineError::Escape(String::from_iter(other))),
            },
            ch => text.push(ch),
        }
    }
    Err(PipelineError::UnclosedQuote(text))
}

/// Evaluates the first stage of a pipeline.
fn evaluate_source(
    name: &str,
    arguments: &[Word],
    all: &[Interface],
) -> Result<PipeValue, PipelineError> {
    let interfaces = |selection| Ok(PipeValue::Interfaces(selection));
    match (name, arguments) {
        ("GetAllInterfaces" | ".", []) => interfaces(all.to_vec()),
        ("GetDefaultInterfaces", []) => {
            let default = all.iter().filter(|iface| iface.has_default_route);
            interfaces(default.cloned().collect())
        }
        ("GetPrivateInterfaces", []) => interfaces(usable(all, Interface::is_private)),
        ("GetPublicInterfaces", []) => interfaces(usable(all, is_public)),
        ("GetPrivateIP", []) => Ok(first_address(&usable(all, Interface::is_private))),
        ("GetPrivateIPs", []) => {
            // Unlike `GetPrivateIP`, this includes interfaces that are down, and ignores routes.
            let mut selection = sorted(all, by_type_and_size);
            selection.retain(|iface| iface.is_private() && iface.is_forwardable());
            join(&selection, "address", " ")
        }
        ("GetPublicIP", []) => Ok(first_address(&usable(all, is_public))),
        ("GetPublicIPs", []) => {
            let mut selection = sorted(all, by_type_and_size);
            selection.retain(is_public);
            join(&selection, "address", " ")
        }
        ("GetInterfaceIP", [Word::Text(pattern)]) => {
            let mut selection = matching_interfaces(all, pattern)?;
            // Skip loopback and link-local addresses, which other machines cannot reach.
            selection.retain(Interface::is_forwardable);
            Ok(first_address(&selection))
        }
        ("GetInterfaceIPs", [Word::Text(pattern)]) => {
            join(&matching_interfaces(all, pattern)?, "address", " ")
        }
        _ => Err(unsupported(name, arguments)),
    }
}

/// Evaluates a later stage of a pipeline.
fn evaluate_stage(
    name: &str,
    arguments: &[Word],
    mut selection: Vec<Interface>,
) -> Result<PipeValue, PipelineError> {
    match (name, arguments) {
        ("include" | "exclude", [Word::Text(by), Word::Text(value)]) => {
            let include = name == "include";
            selection = select(&selection, by, value, include)?;
        }
        ("sort", [Word::Text(keys)]) => selection = sort(&selection, keys)?,
        ("unique", [Word::Text(by)]) => match by.to_ascii_lowercase().as_str() {
            "name" => selection.dedup_by_key(|iface| iface.name.clone()),
            "address" => selection.dedup_by_key(|iface| attributes::with_prefix(iface)),
            _ => return Err(unsupported(name, arguments)),
        },
        ("math", [Word::Text(operation), Word::Text(operand)]) => {
            for iface in &mut selection {
                *iface = attributes::calculate(iface, operation, operand)
                    .ok_or_else(|| unsupported(name, arguments))?;
            }
        }
        ("limit", [Word::Name(count)]) => selection.truncate(number(count)?),
        ("offset", [Word::Name(count)]) => {
            let start = offset(count, selection.len())?;
            selection = selection.split_off(start);
        }
        ("attr", [Word::Text(name)]) => {
            let value = match selection.first() {
                Some(iface) => attribute(iface, name)?,
                // The caller decides whether an empty result is an error.
                None => String::new(),
            };
            return Ok(PipeValue::Text(value));
        }
        ("join", [Word::Text(name), Word::Text(separator)]) => {
            return join(&selection, name, separator);
        }
        _ => return Err(unsupported(name, arguments)),
    }
    Ok(PipeValue::Interfaces(selection))
}

fn unsupported(name: &str, arguments: &[Word]) -> PipelineError {
    let call = format!("{name} {}", arguments.iter().join(" "));
    PipelineError::UnsupportedCall(call.trim_end().to_owned())
}

fn number(text: &str) -> Result<usize, PipelineError> {
    text.parse().map_err(|_| PipelineError::Count(text.to_owned()))
}

/// Returns the position that `count` names among `length` addresses. A negative count is taken from
/// the end.
fn offset(count: &str, length: usize) -> Result<usize, PipelineError> {
    let distance = number(count.strip_prefix('-').unwrap_or(count))?;
    if distance > length {
        return Err(PipelineError::Offset { count: count.to_owned(), length });
    }
    // `-0` is the start, like `0`.
    let is_from_end = count.starts_with('-') && distance > 0;
    Ok(if is_from_end { length - distance } else { distance })
}

fn is_public(iface: &Interface) -> bool {
    !iface.is_private()
}

/// Returns the wanted addresses that other machines can reach. The interface of the default route
/// comes first, then IPv4 before IPv6, then larger networks before smaller ones.
fn usable(all: &[Interface], is_wanted: fn(&Interface) -> bool) -> Vec<Interface> {
    let matches = |iface: &&Interface| {
        iface.has_flag(InterfaceFlags::IFF_UP) && iface.is_forwardable() && is_wanted(iface)
    };
    let mut selection: Vec<Interface> = all.iter().filter(matches).cloned().collect();
    selection.sort_by(|left, right| {
        let by_default = left.compare_default(right);
        by_default.then_with(|| by_type_and_size(left, right))
    });
    selection
}

/// Returns the addresses of the interfaces whose name matches `pattern`. IPv4 comes before IPv6,
/// then larger networks before smaller ones.
fn matching_interfaces(all: &[Interface], pattern: &str) -> Result<Vec<Interface>, PipelineError> {
    let pattern = compile_regex(pattern)?;
    let matches = |iface: &&Interface| pattern.is_match(&iface.name);
    let mut selection: Vec<Interface> = all.iter().filter(matches).cloned().collect();
    selection.sort_by(by_type_and_size);
    Ok(selection)
}

fn by_type_and_size(left: &Interface, right: &Interface) -> Ordering {
    let by_type = left.compare_type(right);
    by_type.then_with(|| left.compare_size(right))
}

fn first_address(selection: &[Interface]) -> PipeValue {
    let address = selection.first().map(|iface| iface.address.to_string());
    PipeValue::Text(address.unwrap_or_default())
}

/// Joins the attribute `name` of each interface with `separator`.
fn join(selection: &[Interface], name: &str, separator: &str) -> Result<PipeValue, PipelineError> {
    let values: Vec<String> =
        selection.iter().map(|iface| attribute(iface, name)).collect::<Result<_, _>>()?;
    Ok(PipeValue::Text(values.join(separator)))
}

fn attribute(iface: &Interface, name: &str) -> Result<String, PipelineError> {
    attributes::get(iface, name).ok_or_else(|| PipelineError::UnknownAttribute(name.to_owned()))
}

type Filter = Box<dyn Fn(&Interface) -> bool>;

/// Evaluates an `include` or `exclude` stage. `by` names the property that is compared with
/// `value`.
///
/// Alternatives such as `a|b` are applied one by one, and their results are concatenated. So
/// `exclude` keeps an address unless it matches all of them.
fn select(
    all: &[Interface],
    by: &str,
    value: &str,
    include: bool,
) -> Result<Vec<Interface>, PipelineError> {
    let by = by.to_ascii_lowercase();
    let filters: Vec<Filter> = match by.as_str() {
        "network" | "rfc" | "rfcs" | "type" => {
            value.split('|').map(|part| filter(&by, part)).collect::<Result<_, _>>()?
        }
        _ => vec![filter(&by, value)?],
    };
    if all.len() * filters.len() > MAX_SELECTED {
        return Err(PipelineError::TooManySelected);
    }
    let mut selection = Vec::new();
    if by == "type" {
        // As in go-sockaddr, only `type` keeps the order of the addresses. The other filters group
        // their results by alternative.
        for iface in all {
            let hits = filters.iter().filter(|matches| matches(iface) == include);
            selection.extend(hits.map(|_| iface.clone()));
        }
    } else {
        for matches in &filters {
            selection.extend(all.iter().filter(|iface| matches(iface) == include).cloned());
        }
    }
    Ok(selection)
}

/// Builds the predicate for one alternative. `by` is in lower case.
fn filter(by: &str, value: &str) -> Result<Filter, PipelineError> {
    Ok(match by {
        "name" => {
            let pattern = compile_regex(value)?;
            Box::new(move |iface| pattern.is_match(&iface.name))
        }
        "address" => {
            let pattern = compile_regex(value)?;
            Box::new(move |iface| pattern.is_match(&attributes::with_prefix(iface)))
        }
        "port" => {
            // The address of an interface has port 0.
            let is_match = compile_regex(value)?.is_match("0");
            Box::new(move |_| is_match)
        }
        "network" => {
            let network = parse_network(value)?;
            Box::new(move |iface| network.contains(&iface.network()))
        }
        "flag" | "flags" => flags(value)?,
        "size" => {
            let prefix = value.parse::<u8>().map_err(|_| PipelineError::Size(value.to_owned()))?;
            Box::new(move |iface| iface.prefix == prefix)
        }
        "rfc" | "rfcs" => {
            let networks = rfc(value)?;
            Box::new(move |iface| iface.is_in(networks))
        }
        "type" => match value.to_ascii_lowercase().as_str() {
            "ip" => Box::new(|_| true),
            "unix" => Box::new(|_| false),
            "ipv4" => Box::new(|iface| iface.address.is_ipv4()),
            "ipv6" => Box::new(|iface| iface.address.is_ipv6()),
            _ => return Err(PipelineError::UnknownType(value.to_owned())),
        },
        _ => return Err(PipelineError::UnknownFilter(by.to_owned())),
    })
}

fn rfc(text: &str) -> Result<&'static [&'static str], PipelineError> {
    let networks = text.parse().ok().and_then(rfc_networks);
    networks.ok_or_else(|| PipelineError::UnknownRfc(text.to_owned()))
}

/// Builds the predicate for `names`, which are separated by `|`. Each name is an interface flag,
/// such as `up`, or an address property, such as `forwardable`. An address matches if its interface
/// has all the named flags, or if the address has any of the named properties.
fn flags(names: &str) -> Result<Filter, PipelineError> {
    // This stays `None` unless an interface flag is named.
    let mut required: Option<InterfaceFlags> = None;
    let mut properties: Vec<fn(&Interface) -> bool> = Vec::new();
    for name in names.to_ascii_lowercase().split('|') {
        // `loopback` and `multicast` name both a flag and a property.
        let property = address_property(name);
        properties.extend(property);

        let before = required.unwrap_or(InterfaceFlags::empty());
        if name == "down" {
            // This only cancels `up`. Alone, it matches every interface.
            required = Some(before.difference(InterfaceFlags::IFF_UP));
        } else if let Some(flag) = interface_flag(name) {
            required = Some(before | flag);
        } else if property.is_none() {
            return Err(PipelineError::UnknownFlag(name.to_owned()));
        }
    }
    Ok(Box::new(move |iface| {
        let has_all_flags = required.is_some_and(|flags| iface.has_flag(flags));
        has_all_flags || properties.iter().any(|has_property| has_property(iface))
    }))
}

/// Returns the interface flag with this name, if there is one.
fn interface_flag(name: &str) -> Option<InterfaceFlags> {
    match name {
        "up" => Some(InterfaceFlags::IFF_UP),
        "broadcast" => Some(InterfaceFlags::IFF_BROADCAST),
        "loopback" => Some(InterfaceFlags::IFF_LOOPBACK),
        "multicast" => Some(InterfaceFlags::IFF_MULTICAST),
        "point-to-point" => Some(InterfaceFlags::IFF_POINTOPOINT),
        _ => None,
    }
}

/// Returns the test for the address property `name`, or `None` for any other name.
fn address_property(name: &str) -> Option<fn(&Interface) -> bool> {
    Some(match name {
        "forwardable" => Interface::is_forwardable,
        "loopback" => |iface| iface.address.is_loopback(),
        "multicast" => |iface| iface.address.is_multicast(),
        "unspecified" => |iface| iface.address.is_unspecified(),
        "link-local unicast" => |iface| is_link_local(iface.address),
        "link-local multicast" => |iface| iface.is_in(&["224.0.0.0/24", "ff02::/16"]),
        "interface-local multicast" => |iface| iface.is_in(&["ff01::/16"]),
        "global unicast" => |iface| {
            let ip = iface.address;
            !(ip.is_loopback() || ip.is_multicast() || ip.is_unspecified() || is_link_local(ip))
        },
        _ => return None,
    })
}

fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local(),
    }
}

fn compile_regex(pattern: &str) -> Result<Pattern, PipelineError> {
    Pattern::new(pattern).map_err(|_| PipelineError::Regex(pattern.to_owned()))
}

/// One key of a `sort` stage.
struct SortKey {
    compare: fn(&Interface, &Interface) -> Ordering,
    is_descending: bool,
}

/// Sorts by several keys, most significant first. A leading `-` reverses a key.
fn sort(selection: &[Interface], keys: &str) -> Result<Vec<Interface>, PipelineError> {
    let mut order = Vec::new();
    for key in keys.split(',').map(str::trim) {
        let name = key.trim_start_matches(['+', '-']).to_ascii_lowercase();
        let compare: fn(&Interface, &Interface) -> Ordering = match name.as_str() {
            "address" => Interface::compare_address,
            "name" => |left, right| left.name.cmp(&right.name),
            "default" => Interface::compare_default,
            "private" => Interface::compare_private,
            // Every address of an interface has port 0.
            "port" => |_, _| Ordering::Equal,
            "type" => Interface::compare_type,
            "size" => Interface::compare_size,
            _ => return Err(PipelineError::UnknownSortKey(key.to_owned())),
        };
        order.push(SortKey { compare, is_descending: key.starts_with('-') });
    }

    Ok(sorted(selection, |left, right| {
        for key in &order {
            let ordering = (key.compare)(left, right);
            if ordering.is_ne() {
                return if key.is_descending { ordering.reverse() } else { ordering };
            }
        }
        Ordering::Equal
    }))
}

/// Sorts by insertion, as Go does with up to 12 items. Some keys do not order addresses of
/// different families, so `compare` is not a total order. The result therefore depends on the
/// algorithm, and the standard library's `sort_by` could panic.
fn sorted(
    all: &[Interface],
    compare: impl Fn(&Interface, &Interface) -> Ordering,
) -> Vec<Interface> {
    let mut result: Vec<Interface> = Vec::with_capacity(all.len());
    for iface in all {
        let predecessor = result.iter().rposition(|earlier| compare(iface, earlier).is_ge());
        result.insert(predecessor.map_or(0, |index| index + 1), iface.clone());
    }
    result
}

#[cfg(test)]
mod tests;
