//! The `tls` tag, which says how an agent uses TLS for RPC. It serves only to explain why two
//! agents cannot connect. No agent ever weakens or changes its own TLS because of this tag.

use std::fmt;

use crate::node::Tags;

/// The tag's name. Its value is the outgoing mode, and on a server also a slash and the incoming
/// mode, as in `mutual/optional`.
const TAG: &str = "tls";

/// How an agent connects to servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "snake_case")]
pub enum Outgoing {
    /// Without TLS.
    Plain,
    /// With TLS, but without a certificate of its own.
    Anonymous,
    /// With TLS and a certificate.
    Mutual,
}

/// Which connections a server accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "snake_case")]
pub enum Incoming {
    /// Only those without TLS.
    Plain,
    /// Those with and without TLS.
    Optional,
    /// Only those with TLS and a client certificate.
    Mutual,
}

/// How an agent uses TLS for RPC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TlsMode {
    /// How it connects to servers.
    pub outgoing: Outgoing,
    /// Which connections it accepts. `None` on a client agent.
    pub incoming: Option<Incoming>,
}

/// An agent whose TLS settings keep it from calling a server. Displays the cause and the fix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TlsMismatch<'a> {
    caller: &'a str,
    server: &'a str,
    cause: MismatchCause,
}

/// The side of a connection that lacks a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MismatchCause {
    /// The caller lacks the listed settings.
    CallerLacks(&'static str),
    /// The server has no certificate.
    ServerLacksCertificate,
}

/// A member that advertises its TLS mode.
struct MemberMode<'a> {
    name: &'a str,
    mode: TlsMode,
}

impl TlsMode {
    /// Returns `tags` with this mode added.
    pub fn add_to(self, mut tags: Tags) -> Tags {
        let value = match self.incoming {
            Some(incoming) => format!("{}/{incoming}", self.outgoing),
            None => self.outgoing.to_string(),
        };
        tags.insert(TAG.to_owned(), value);
        tags
    }

    /// Parses the tag. Returns `None` for members without it, such as Consul agents.
    pub fn from_tags(tags: &Tags) -> Option<Self> {
        let mut parts = tags.get(TAG)?.split('/');
        Some(Self {
            outgoing: parts.next()?.parse().ok()?,
            incoming: parts.next().and_then(|incoming| incoming.parse().ok()),
        })
    }

    /// Returns why the agent `caller`, which has this mode, cannot call `server`. Returns `None` if
    /// it can, or if `server` is a client agent.
    pub fn mismatch<'a>(
        self,
        caller: &'a str,
        server: &'a str,
        server_mode: Self,
    ) -> Option<TlsMismatch<'a>> {
        let cause = match (self.outgoing, server_mode.incoming?) {
            (Outgoing::Plain, Incoming::Mutual) => {
                MismatchCause::CallerLacks("verify_outgoing, ca_file, cert_file and key_file")
            }
            (Outgoing::Anonymous, Incoming::Mutual) => {
                MismatchCause::CallerLacks("cert_file and key_file")
            }
            (Outgoing::Anonymous | Outgoing::Mutual, Incoming::Plain) => {
                MismatchCause::ServerLacksCertificate
            }
            _ => return None,
        };
        Some(TlsMismatch { caller, server, cause })
    }
}

/// Returns a mismatch for each of `members` that cannot call some server among them. The mismatch
/// names the first such server. A member is given as its name and its tags.
pub fn tls_mismatches<'a>(
    members: impl Iterator<Item = (&'a str, &'a Tags)>,
) -> Vec<TlsMismatch<'a>> {
    let mut agents = Vec::new();
    for (name, tags) in members {
        if let Some(mode) = TlsMode::from_tags(tags) {
            agents.push(MemberMode { name, mode });
        }
    }
    // Only servers have an incoming mode.
    let servers: Vec<_> = agents.iter().filter(|agent| agent.mode.incoming.is_some()).collect();
    agents.iter().filter_map(|caller| first_mismatch(caller, &servers)).collect()
}

/// Returns the mismatch between `caller` and the first other server that it cannot call.
fn first_mismatch<'a>(
    caller: &MemberMode<'a>,
    servers: &[&MemberMode<'a>],
) -> Option<TlsMismatch<'a>> {
    servers
        .iter()
        .filter(|server| server.name != caller.name)
        .find_map(|server| caller.mode.mismatch(caller.name, server.name, server.mode))
}

impl fmt::Display for TlsMismatch<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { caller, server, .. } = self;
        write!(out, "{caller} cannot call the server {server}: ")?;
        match self.cause {
            MismatchCause::CallerLacks(settings) => write!(
                out,
                "{server} requires TLS with a client certificate (verify_incoming), so {caller} \
                 needs {settings}"
            ),
            MismatchCause::ServerLacksCertificate => write!(
                out,
                "{caller} requires TLS (verify_outgoing), so {server} needs cert_file and key_file"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tags(value: &str) -> Tags {
        [(TAG.to_owned(), value.to_owned())].into()
    }

    #[test]
    fn mode_survives_the_tag() {
        for value in ["plain", "anonymous", "mutual/optional", "plain/mutual"] {
            let mode = TlsMode::from_tags(&tags(value)).unwrap();
            assert_eq!(mode.add_to(Tags::new()), tags(value));
        }
        assert_eq!(TlsMode::from_tags(&tags("unknown")), None);
        assert_eq!(TlsMode::from_tags(&Tags::new()), None);
    }

    #[test]
    fn mismatch_names_the_agent_that_lacks_a_setting() {
        // The caller's tag, the server's tag, and the end of the message if there is a mismatch.
        for (caller, server, expected) in [
            ("plain", "plain/plain", None),
            ("plain", "plain/optional", None),
            ("anonymous", "plain/optional", None),
            ("mutual", "mutual/mutual", None),
            (
                "plain",
                "mutual/mutual",
                Some("so c needs verify_outgoing, ca_file, cert_file and key_file"),
            ),
            ("anonymous", "mutual/mutual", Some("so c needs cert_file and key_file")),
            ("mutual", "plain/plain", Some("so s needs cert_file and key_file")),
            // The server's outgoing mode does not fit its own incoming mode. That is no mismatch,
            // because a server never calls itself.
            ("mutual", "plain/mutual", None),
        ] {
            let caller_tags = tags(caller);
            let server_tags = tags(server);

            let mismatches = tls_mismatches([("c", &caller_tags), ("s", &server_tags)].into_iter());

            let messages: Vec<_> = mismatches.iter().map(ToString::to_string).collect();
            match expected {
                Some(ending) => {
                    assert_eq!(messages.len(), 1, "{messages:?}");
                    assert!(messages[0].ends_with(ending), "{messages:?}");
                }
                None => assert!(messages.is_empty(), "{messages:?}"),
            }
        }
    }
}
