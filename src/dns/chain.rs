//! Follows aliases inside the zone, so that a resolver need not ask again (RFC 1034 §4.3.2).
//!
//! Names outside the zone are the resolver's business. A chain ends at its first repeat.

use super::addresses::{Spot, Step, put_node, put_service};
use super::compress::{NameParts, Place};
use super::encode::rtype;
use super::message::Message;
use super::name::Name;
use super::settings::Home;
use super::subject::{Place as Named, Subject};
use super::tools::{Context, Tools, fits_type};
use super::{lookup, zone};

/// Most names that are looked up behind the first alias.
const DEPTH_MAX: usize = 3;

/// Writes what the name at `alias` leads to, with the type that was asked. Whether anything was
/// left out for want of room.
pub(super) fn follow(
    context: &Context<'_>,
    tools: &mut Tools,
    message: &mut Message<'_>,
    spot: Spot<'_>,
    alias: Place,
) -> bool {
    if context.qtype == rtype::CNAME {
        return false; // The alias itself was asked for (RFC 1034 §3.6.2).
    }
    let mut name = std::mem::take(&mut tools.inner);
    let mut followed = [None; DEPTH_MAX];
    let mut place = alias;
    let mut truncated = false;
    for depth in 0..DEPTH_MAX {
        let host = message.octets(place);
        let mut before = followed.iter().flatten();
        let repeats = before.any(|place: &Place| message.octets(*place).eq_ignore_ascii_case(host));
        if repeats || message.is_question(host) || name.read(host).is_none() {
            break;
        }
        if let Some(step) = followed.get_mut(depth) {
            *step = Some(place);
        }
        let spot = Spot {
            owner: NameParts::Again(place),
            ..spot
        };
        // The aliases on the way count for none of the answers that the client is to get.
        let context = Context {
            answers_max: context.answers_max.saturating_add(depth + 1),
            ..*context
        };
        match resolve(&context, tools, message, spot, &name) {
            Step::Alias(next) => place = next,
            Step::Done { truncated: left } => {
                truncated = left;
                break;
            }
        }
    }
    tools.inner = name;
    truncated
}

fn resolve(
    context: &Context<'_>,
    tools: &mut Tools,
    message: &mut Message<'_>,
    spot: Spot<'_>,
    name: &Name,
) -> Step {
    let nothing = Step::Done { truncated: false };
    let settings = context.settings;
    let Home::Catalog(zone) = settings.home(name) else {
        return nothing;
    };
    let zone_label = name.labels() - zone.labels;
    let (subject, place) = Subject::of(name, zone_label, settings);
    // The resolver asks for a name that this catalog does not answer.
    let is_answered_here = match place {
        Named::Here => true,
        Named::Unnamed => !settings.is_foreign,
        Named::Elsewhere => false,
    };
    match subject {
        Subject::Address(ip) if fits_type(context.qtype, ip) => Step::Done {
            truncated: message
                .address(spot.section, spot.owner, spot.ttl, ip)
                .is_err(),
        },
        _ if !is_answered_here => nothing,
        Subject::NameServer => {
            zone::put_server_addresses(context, tools, message, spot.section, spot.owner);
            nothing
        }
        Subject::Node { labels } => {
            let guard = tools.node_of_labels(name.wire(0, labels)).ok();
            let node = guard.as_deref().and_then(Option::as_deref);
            node.map_or(nothing, |node| {
                put_node(context, tools, message, spot, node)
            })
        }
        Subject::Service {
            labels,
            implied: false,
        } => lookup::resolve(context, tools, name, labels, |tools, found| {
            put_service(context, tools, message, spot, &found)
        })
        .unwrap_or(nothing),
        _ => nothing,
    }
}
