//! The `tls` tag, which says how an agent uses TLS for RPC. It serves only to explain why two agents
//! cannot connect. No agent ever weakens or changes its own TLS because of this tag.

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

/// An agent whose TLS settings keep it from calling a server. Displays the cause and the cure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TlsMismatch<'a> {
    caller: &'a str,
    server: &'a str,
    /// The settings that the caller lacks, or `None` if it is the server that lacks a certificate.
    caller_lacks: Option<&'static str>,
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
            incoming: parts.next().and_then(|it| it.parse().ok()),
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
        let caller_lacks = match (self.outgoing, server_mode.incoming?) {
            (Outgoing::Plain, Incoming::Mutual) => {
                Some("verify_outgoing, ca_file, cert_file and key_file")
            }
            (Outgoing::Anonymous, Incoming::Mutual) => Some("cert_file and key_file"),
            (Outgoing::Anonymous | Outgoing::Mutual, Incoming::Plain) => None,
            _ => return None,
        };
        Some(TlsMismatch { caller, server, caller_lacks })
    }
}

/// Returns the first mismatch of each of `members` that has one. A member is given as its name and
/// its tags.
pub fn tls_mismatches<'a>(
    members: impl Iterator<Item = (&'a str, &'a Tags)>,
) -> Vec<TlsMismatch<'a>> {
    let modes = members.filter_map(|(name, tags)| Some((name, TlsMode::from_tags(tags)?)));
    let modes: Vec<_> = modes.collect();
    let servers: Vec<_> = modes.iter().filter(|it| it.1.incoming.is_some()).collect();
    let first_mismatch = |&(caller, mode): &(&'a str, TlsMode)| {
        let mut others = servers.iter().filter(|it| it.0 != caller);
        others.find_map(|(server, server_mode)| mode.mismatch(caller, server, *server_mode))
    };
    modes.iter().filter_map(first_mismatch).collect()
}

impl fmt::Display for TlsMismatch<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { caller, server, .. } = self;
        write!(out, "{caller} cannot call the server {server}: ")?;
        match self.caller_lacks {
            Some(settings) => write!(
                out,
                "{server} requires TLS with a client certificate (verify_incoming), so {caller} \
                 needs {settings}"
            ),
            None => write!(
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
            // A server never calls itself.
            ("mutual", "plain/mutual", None),
        ] {
            let (caller, server) = (tags(caller), tags(server));
            let found = tls_mismatches([("c", &caller), ("s", &server)].into_iter());
            let found: Vec<_> = found.iter().map(ToString::to_string).collect();
            assert_eq!(found.len(), usize::from(expected.is_some()), "{found:?}");
            assert!(found.iter().all(|it| it.ends_with(expected.unwrap())), "{found:?}");
        }
    }
}
