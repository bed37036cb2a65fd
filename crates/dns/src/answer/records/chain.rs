//! Follows CNAMEs within a worker's own catalog, without allocating (RFC 1034 §4.3.2).
//!
//! A chain stops at its first repeated name. A chain that cannot be finished here is recorded in
//! [`Tools::open_alias`], and `aliases` completes it on the slow path.

use super::addresses::{Spot, Step, put_node, put_service};
use super::zone;
use crate::answer::instances::lookup;
use crate::answer::instances::select::Kind;
use crate::answer::subject::{Place as Named, Subject};
use crate::answer::tools::{Context, OpenAlias, Tools, fits_type};
use crate::config::settings::{Home, Zone};
use crate::wire::compress::{NameParts, Place};
use crate::wire::encode::{Rcode, rtype};
use crate::wire::message::{Message, Section};
use crate::wire::name::Name;

/// Maximum number of names looked up after the first alias.
const DEPTH_MAX: usize = 3;

/// Writes the records of the queried type that the name at `alias` resolves to. Returns whether any
/// were omitted for lack of space.
pub(crate) fn follow(
    context: &Context<'_>,
    tools: &mut Tools,
    message: &mut Message<'_>,
    spot: Spot<'_>,
    alias: Place,
) -> bool {
    if context.qtype == rtype::CNAME {
        return false; // The query is for the CNAME itself (RFC 1034 §3.6.2).
    }
    // Move the scratch name out, so that it can be used while the worker state is borrowed mutably.
    let mut name = std::mem::take(&mut tools.inner);
    let mut followed = [None; DEPTH_MAX];
    let mut place = alias;
    let (mut truncated, mut open) = (false, Some(OpenAlias::Own));
    let start = message.mark();
    for depth in 0..DEPTH_MAX {
        let host = message.octets(place);
        let mut before = followed.iter().flatten();
        let repeats = before.any(|place: &Place| message.octets(*place).eq_ignore_ascii_case(host));
        if repeats || message.is_question(host) || name.read(host).is_none() {
            open = None;
            break;
        }
        if let Some(step) = followed.get_mut(depth) {
            *step = Some(place);
        }
        let zone = match context.settings.home(&name) {
            Home::Catalog(zone) => zone,
            Home::Outside => {
                open = Some(OpenAlias::Outside);
                break;
            }
            Home::Reverse(_) | Home::Slow => break,
        };
        let spot = Spot {
            owner: NameParts::Again(place),
            ..spot
        };
        // Intermediate aliases do not count against the answer limit.
        let context = Context {
            answers_max: context.answers_max.saturating_add(depth + 1),
            ..*context
        };
        let written = message.at;
        match resolve(&context, tools, message, spot, &name, zone) {
            None => break,
            Some((Step::Alias(next), _)) => place = next,
            Some((Step::Done { truncated: left }, keyword)) => {
                truncated = left;
                if message.at > written {
                    open = None;
                } else if !left && matches!(context.qtype, rtype::A | rtype::AAAA) {
                    // Stub resolvers query both address families, so NODATA must stay on the fast
                    // path too.
                    let owner = place.without_first(name.start(keyword));
                    zone::deny(message, Rcode::NoError, NameParts::Again(owner));
                    open = None;
                }
                break;
            }
        }
    }
    tools.inner = name;
    match spot.section {
        // RFC 1034 §4.3.2: the CNAME itself answers ANY.
        Section::Answer if context.qtype != rtype::ANY => tools.open_alias = open,
        // Drop an unresolved chain from the additional section. The client will query the target
        // itself.
        Section::Additional if open.is_some() => message.rewind(start),
        _ => {}
    }
    truncated
}

/// Writes the records of `name`, and also returns the label at which the owner of its SOA record
/// starts. Returns `None`, having written nothing, unless this catalog is certain to answer the
/// name.
fn resolve(
    context: &Context<'_>,
    tools: &mut Tools,
    message: &mut Message<'_>,
    spot: Spot<'_>,
    name: &Name,
    zone: &Zone,
) -> Option<(Step, usize)> {
    let settings = context.settings;
    let zone_label = name.labels() - zone.labels;
    let (subject, place) = Subject::of(name, zone_label, settings);
    let is_answered_here = match place {
        Named::Here => true,
        Named::Unnamed => !settings.is_foreign,
        Named::Elsewhere => false,
    };
    match subject {
        Subject::Address(ip) => {
            let truncated = fits_type(context.qtype, ip)
                && message
                    .address(spot.section, spot.owner, spot.ttl, ip)
                    .is_err();
            Some((Step::Done { truncated }, zone_label))
        }
        _ if !is_answered_here => None,
        Subject::NameServer => {
            zone::put_server_addresses(context, tools, message, spot.section, spot.owner);
            Some((Step::Done { truncated: false }, zone_label))
        }
        Subject::Node { labels } => {
            let guard = tools.node_of_labels(name.wire(0, labels)).ok()?;
            let step = put_node(context, tools, message, spot, guard.as_deref()?);
            Some((step, labels))
        }
        Subject::Service {
            labels,
            implied: false,
        } => {
            let step = lookup::resolve(context, tools, name, labels, |tools, found| {
                // Without an eligible instance the name may fail over.
                let is_served = found.pool.count(context, tools, Kind::Target) > 0;
                is_served.then(|| put_service(context, tools, message, spot, &found))
            });
            Some((step.ok()??, labels))
        }
        _ => None,
    }
}
