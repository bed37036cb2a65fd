//! Address templates such as `{{ GetInterfaceIP "eth0" }}`, evaluated against this machine's
//! interfaces when the configuration is read. Supports the commonly used subset of go-sockaddr;
//! errors name any unsupported construct.

use std::cmp::Ordering;

use itertools::Itertools as _;
use nix::net::if_::InterfaceFlags;

use herald_types::Pattern;

use super::interfaces::{Interface, parse_network, rfc_networks};

/// Maximum length of a template, in bytes.
const MAX_TEMPLATE_BYTES: usize = 4_096;

/// Replaces every `{{ … }}` in `text` with what it selects from `interfaces`, which may be nothing.
///
/// # Errors
/// Returns a message that names the invalid part.
pub(super) fn expand(text: &str, interfaces: &[Interface]) -> Result<String, String> {
    if text.len() > MAX_TEMPLATE_BYTES {
        let bytes = text.len();
        return Err(format!(
            "address template of {bytes} bytes, at most {MAX_TEMPLATE_BYTES} are allowed"
        ));
    }
    let mut expanded = String::new();
    let mut rest = text;
    while let Some((before, after_opening)) = rest.split_once("{{") {
        let (template, after) = after_opening
            .split_once("}}")
            .ok_or_else(|| format!("address template {text:?} has no closing }}}}"))?;
        expanded.push_str(before);
        let selected = evaluate(template, interfaces)
            .map_err(|reason| format!("address template {text:?}: {reason}"))?;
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

fn evaluate(template: &str, interfaces: &[Interface]) -> Result<String, String> {
    let mut piped = None;
    for words in parse_stages(template)? {
        let Some((name, arguments)) = words.split_first() else {
            return Err("a pipeline stage is empty".to_owned());
        };
        let Word::Name(name) = name else {
            return Err(format!("{name} is not a function name"));
        };
        // The first stage is a source of interfaces; later ones filter or format them.
        piped = Some(match piped {
            None => evaluate_source(name, arguments, interfaces)?,
            Some(PipeValue::Interfaces(selection)) => evaluate_stage(name, arguments, selection)?,
            Some(PipeValue::Text(_)) => {
                return Err(format!("{name} takes interfaces, not a string"));
            }
        });
    }
    match piped {
        None => Err("the template is empty".to_owned()),
        Some(PipeValue::Interfaces(_)) => {
            Err("it yields interfaces, not an address: add | attr \"address\"".to_owned())
        }
        Some(PipeValue::Text(text)) => Ok(text),
    }
}

/// A token of a template.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
enum Word {
    Name(String),
    #[display("{_0:?}")]
    Text(String),
}

/// Tokenizes a template and splits it into pipeline stages at `|`.
fn parse_stages(template: &str) -> Result<Vec<Vec<Word>>, String> {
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
            first if first.is_alphanumeric() => {
                let rest = chars.peeking_take_while(|ch| ch.is_alphanumeric());
                Word::Name(std::iter::once(first).chain(rest).collect())
            }
            other => return Err(format!("{other:?} is not supported")),
        };
        if let Some(words) = stages.last_mut() {
            words.push(word);
        }
    }
    Ok(stages)
}

/// Reads a string up to its closing `quote`. The opening quote has already been consumed.
fn quoted(chars: &mut impl Iterator<Item = char>, quote: char) -> Result<String, String> {
    let mut text = String::new();
    while let Some(ch) = chars.next() {
        match ch {
            ch if ch == quote => return Ok(text),
            // As in Go, a string in backticks has no escapes.
            '\\' if quote == '"' => match chars.next() {
                Some(escaped @ ('\\' | '"')) => text.push(escaped),
                other => {
                    let escaped = String::from_iter(other);
                    return Err(format!("\\{escaped} is not a valid escape"));
                }
            },
            ch => text.push(ch),
        }
    }
    Err(format!("{text:?} has no closing quote"))
}

/// Evaluates the first stage of a pipeline.
fn evaluate_source(name: &str, arguments: &[Word], all: &[Interface]) -> Result<PipeValue, String> {
    let interfaces = |selection| Ok(PipeValue::Interfaces(selection));
    match (name, arguments) {
        ("GetAllInterfaces", []) => interfaces(all.to_vec()),
        ("GetDefaultInterfaces", []) => {
            let default = all.iter().filter(|iface| iface.has_default_route);
            interfaces(default.cloned().collect())
        }
        ("GetPrivateInterfaces", []) => interfaces(usable(all, true)),
        ("GetPublicInterfaces", []) => interfaces(usable(all, false)),
        ("GetPrivateIP", []) => Ok(first_address(&usable(all, true))),
        ("GetPrivateIPs", []) => join(&usable(all, true), "address", " "),
        ("GetPublicIP", []) => Ok(first_address(&usable(all, false))),
        ("GetPublicIPs", []) => join(&usable(all, false), "address", " "),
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
) -> Result<PipeValue, String> {
    match (name, arguments) {
        ("include" | "exclude", [Word::Text(by), Word::Text(value)]) => {
            let (matches, include) = (filter(by, value)?, name == "include");
            selection.retain(|iface| matches(iface) == include);
        }
        ("sort", [Word::Text(keys)]) => sort(&mut selection, keys)?,
        ("limit", [Word::Name(count)]) => selection.truncate(number(count)?),
        ("offset", [Word::Name(count)]) => {
            drop(selection.drain(..number(count)?.min(selection.len())));
        }
        ("attr", [Word::Text(name)]) => {
            // An empty selection yields an empty string. The caller decides whether that is an
            // error.
            let value = selection.first().map(|iface| attribute(iface, name));
            return Ok(PipeValue::Text(value.transpose()?.unwrap_or_default()));
        }
        ("join", [Word::Text(name), Word::Text(separator)]) => {
            return join(&selection, name, separator);
        }
        _ => return Err(unsupported(name, arguments)),
    }
    Ok(PipeValue::Interfaces(selection))
}

fn unsupported(name: &str, arguments: &[Word]) -> String {
    let call = format!("{name} {}", arguments.iter().join(" "));
    format!("{} is not supported here", call.trim_end())
}

fn number(text: &str) -> Result<usize, String> {
    text.parse().map_err(|_| format!("{text} is not a count"))
}

/// Returns the addresses that other machines can reach: the private ones if `private` is true, and
/// otherwise the public ones. The interface of the default route comes first, then IPv4 before
/// IPv6, then larger networks before smaller ones.
fn usable(all: &[Interface], private: bool) -> Vec<Interface> {
    let matches = |iface: &&Interface| {
        iface.has_flag(InterfaceFlags::IFF_UP)
            && iface.is_forwardable()
            && iface.is_private() == private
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
fn matching_interfaces(all: &[Interface], pattern: &str) -> Result<Vec<Interface>, String> {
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
fn join(selection: &[Interface], name: &str, separator: &str) -> Result<PipeValue, String> {
    let values = selection.iter().map(|iface| attribute(iface, name));
    let values: Vec<String> = values.collect::<Result<_, _>>()?;
    Ok(PipeValue::Text(values.join(separator)))
}

fn attribute(iface: &Interface, name: &str) -> Result<String, String> {
    Ok(match name.to_ascii_lowercase().as_str() {
        "address" | "host" => iface.address.to_string(),
        "name" => iface.name.clone(),
        "network" => iface.network().to_string(),
        "type" if iface.address.is_ipv4() => "IPv4".to_owned(),
        "type" => "IPv6".to_owned(),
        _ => return Err(format!("attribute {name:?} is not supported")),
    })
}

type Filter = Box<dyn Fn(&Interface) -> bool>;

/// Builds the predicate of an `include` or `exclude` stage. `by` names the property that is
/// compared with `value`.
fn filter(by: &str, value: &str) -> Result<Filter, String> {
    Ok(match by.to_ascii_lowercase().as_str() {
        "name" => {
            let pattern = compile_regex(value)?;
            Box::new(move |iface| pattern.is_match(&iface.name))
        }
        "address" => {
            let pattern = compile_regex(value)?;
            Box::new(move |iface| pattern.is_match(&iface.address.to_string()))
        }
        "network" => {
            let networks: Vec<_> = value
                .split('|')
                .map(parse_network)
                .collect::<Result<_, _>>()?;
            Box::new(move |iface| networks.iter().any(|it| it.contains(&iface.address)))
        }
        "flag" | "flags" => {
            let flags: Vec<_> = value.split('|').map(flag).collect::<Result<_, _>>()?;
            // An interface must have all the listed flags. For networks and RFCs, one match is
            // enough.
            Box::new(move |iface| flags.iter().all(|flag| flag(iface)))
        }
        "size" => {
            let prefix = value.parse::<u8>();
            let prefix = prefix.map_err(|_| format!("size {value:?} is not a prefix length"))?;
            Box::new(move |iface| iface.prefix == prefix)
        }
        "rfc" | "rfcs" => {
            let tables: Vec<_> = value.split('|').map(rfc).collect::<Result<_, _>>()?;
            Box::new(move |iface| tables.iter().any(|networks| iface.is_in(networks)))
        }
        "type" => match value.to_ascii_lowercase().as_str() {
            "ip" => Box::new(|_| true),
            "ipv4" => Box::new(|iface| iface.address.is_ipv4()),
            "ipv6" => Box::new(|iface| iface.address.is_ipv6()),
            _ => return Err(format!("type {value:?} is not supported")),
        },
        _ => return Err(format!("filter {by:?} is not supported")),
    })
}

fn rfc(text: &str) -> Result<&'static [&'static str], String> {
    let networks = text.parse().ok().and_then(rfc_networks);
    networks.ok_or_else(|| format!("RFC {text:?} is not supported"))
}

fn flag(name: &str) -> Result<fn(&Interface) -> bool, String> {
    Ok(match name.to_ascii_lowercase().as_str() {
        "up" => |iface| iface.has_flag(InterfaceFlags::IFF_UP),
        "down" => |iface| !iface.has_flag(InterfaceFlags::IFF_UP),
        "broadcast" => |iface| iface.has_flag(InterfaceFlags::IFF_BROADCAST),
        "loopback" => |iface| iface.has_flag(InterfaceFlags::IFF_LOOPBACK),
        "multicast" => |iface| iface.has_flag(InterfaceFlags::IFF_MULTICAST),
        "point-to-point" => |iface| iface.has_flag(InterfaceFlags::IFF_POINTOPOINT),
        "forwardable" => Interface::is_forwardable,
        "global unicast" => |iface| {
            let address = iface.address;
            !(address.is_loopback() || address.is_multicast() || address.is_unspecified())
        },
        _ => return Err(format!("flag {name:?} is not supported")),
    })
}

fn compile_regex(pattern: &str) -> Result<Pattern, String> {
    Pattern::new(pattern).map_err(|_| format!("{pattern:?} is not a regular expression"))
}

/// Sorts by several keys, most significant first. A leading `-` reverses a key.
fn sort(selection: &mut [Interface], keys: &str) -> Result<(), String> {
    type Compare = fn(&Interface, &Interface) -> Ordering;
    let mut order: Vec<(bool, Compare)> = Vec::new();
    for key in keys.split(',').map(str::trim) {
        let descending = key.starts_with('-');
        let name = key.trim_start_matches(['+', '-']).to_ascii_lowercase();
        let compare: Compare = match name.as_str() {
            "address" => |left, right| left.address.cmp(&right.address),
            "name" => |left, right| left.name.cmp(&right.name),
            "default" => Interface::compare_default,
            "private" => |left, right| right.is_private().cmp(&left.is_private()),
            "type" => Interface::compare_type,
            "size" => Interface::compare_size,
            _ => return Err(format!("sort key {key:?} is not supported")),
        };
        order.push((descending, compare));
    }
    selection.sort_by(|left, right| {
        let parts = order.iter().map(|(descending, compare)| match descending {
            false => compare(left, right),
            true => compare(right, left),
        });
        parts.fold(Ordering::Equal, Ordering::then)
    });
    Ok(())
}

#[cfg(test)]
mod tests;
