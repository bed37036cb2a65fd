//! Recognizes why an agent has refused a request.
//!
//! Consul's HTTP API tells many causes apart only by the text of the response, and herald sends the
//! same texts. This is the only place where a client of that API examines them.

use hyper::StatusCode;

use herald_http_client::RequestError;

/// A cause of an error response that callers act on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The servers have no leader. A retry may succeed soon.
    NoLeader,
    /// The agent is stopping. A retry may succeed once it has restarted.
    Stopping,
    /// The server that the request was forwarded to does not have the method.
    UnknownMethod,
    /// The request is about a token that does not exist. This does not concern the caller's own
    /// token.
    NoSuchToken,
    /// The agent has no service instance with the ID in the request.
    NoSuchInstance,
}

impl Refusal {
    /// Returns the cause of `error`, if it is a response with one of the known texts.
    pub fn of(error: &RequestError) -> Option<Self> {
        let RequestError::Status { status, text } = error else {
            return None;
        };
        // A 404 with any other text means that the endpoint itself does not exist.
        let names_instance =
            text.starts_with("Unknown service ID") || text.starts_with("No service registered");
        if *status == StatusCode::NOT_FOUND && names_instance {
            return Some(Self::NoSuchInstance);
        }
        if text.starts_with("token does not exist") {
            return Some(Self::NoSuchToken);
        }

        // These may follow a prefix, such as the one that each forwarding hop adds.
        if text.contains("No cluster leader") {
            Some(Self::NoLeader)
        } else if text.contains("agent is stopping") {
            Some(Self::Stopping)
        } else if text.contains("rpc: can't find ") {
            Some(Self::UnknownMethod)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(code: u16, text: &str) -> Option<Refusal> {
        let status = StatusCode::from_u16(code).unwrap();
        Refusal::of(&RequestError::Status { status, text: text.to_owned() })
    }

    #[test]
    fn known_texts_are_recognized() {
        for (code, text, expected) in [
            (500, "No cluster leader", Refusal::NoLeader),
            (500, "rpc error making call: No cluster leader", Refusal::NoLeader),
            (500, "the agent is stopping", Refusal::Stopping),
            (500, "rpc error making call: rpc: can't find method A.B", Refusal::UnknownMethod),
            (403, "token does not exist: ACL not found", Refusal::NoSuchToken),
            (404, "Unknown service ID \"web\".", Refusal::NoSuchInstance),
            (404, "No service registered with ID \"web\"", Refusal::NoSuchInstance),
        ] {
            assert_eq!(refusal(code, text), Some(expected), "{text}");
        }
    }

    #[test]
    fn other_responses_have_no_known_cause() {
        for (code, text) in [
            (403, "ACL not found"),
            (404, ""),
            (404, "Invalid URL path"),
            (500, "Unknown service ID"),
        ] {
            assert_eq!(refusal(code, text), None, "{text}");
        }
    }
}
