//! Clients that contend for a lock during the fault-injection tests in `history.rs`, and the
//! linearizability check of their results.
//!
//! The model is one key with its value and holder, plus the set of invalidated sessions. A history
//! is linearizable only if no two sessions held the lock at once, no write was lost, and no read
//! returned a value that was never written. A session may also expire, but only once twice its TTL
//! has passed since its last renewal was sent.

use std::cell::RefCell;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use todc_utils::{Action, History, Specification, WGLChecker};
use tokio::time::Instant;

use herald_http_client::{HttpClient, Method, RequestError};
use herald_runtime::clock;

/// The node that owns all sessions. It has no agent.
pub(super) const NODE: &str = "node-locks";
/// The flag that makes servers accept [`TTL`].
pub(super) const MIN_TTL_FLAG: &str = r#"-hcl=session_ttl_min = "500ms""#;
/// The TTL of every session.
const TTL: Duration = Duration::from_millis(500);

// The limits of a `Round`, which is the history of one key. When any of them is reached, the
// clients move to a new key, because the linearizability search is exponential in the number of
// pending operations.
const MAX_CALLS: usize = 80;
const MAX_UNKNOWN_OUTCOMES: usize = 3;
const MAX_SESSIONS: usize = 6;

/// A request to a server. `Acquire` and `Release` contain a session number and a value, `Write`
/// contains a value, and `Renew` and `Invalidate` contain a session number. A session number is a
/// position in `Round::sessions`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Request {
    Acquire(usize, usize),
    Release(usize, usize),
    Write(usize),
    Read,
    Renew(usize),
    /// The session is destroyed, or expires.
    Invalidate(usize),
}

/// A server's response to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Done,
    /// The lock was not acquired or not released.
    Rejected,
    /// The request's session has been invalidated.
    NoSession,
    /// A read returned this entry, or `None` if the key did not exist.
    Saw(Option<Entry>),
}

/// The value and the holder of the key that serves as the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Entry {
    value: usize,
    /// The number of the session that holds the lock.
    holder: Option<usize>,
}

/// A request and its response.
#[derive(Clone, Copy, Debug)]
struct Call {
    request: Request,
    sent: Instant,
    /// `None` if the outcome is unknown. The request may then be applied at any later time, or
    /// never.
    response: Option<Response>,
}

#[derive(Clone, Copy, Debug)]
struct Response {
    outcome: Outcome,
    received: Instant,
}

/// The state of the sequential model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct LockState {
    /// `None` if the key does not exist.
    entry: Option<Entry>,
    /// One bit per invalidated session.
    invalidated: u64,
}

impl LockState {
    /// Applies `request`, and returns the outcome that a correct server reports.
    fn apply(&mut self, request: Request) -> Outcome {
        let holder = self.entry.and_then(|entry| entry.holder);
        match request {
            Request::Acquire(session, _) | Request::Renew(session)
                if self.is_invalidated(session) =>
            {
                Outcome::NoSession
            }
            Request::Acquire(session, value) if holder.is_none() || holder == Some(session) => {
                self.entry = Some(Entry { value, holder: Some(session) });
                Outcome::Done
            }
            Request::Release(session, value) if holder == Some(session) => {
                self.entry = Some(Entry { value, holder: None });
                Outcome::Done
            }
            Request::Acquire(..) | Request::Release(..) => Outcome::Rejected,
            Request::Write(value) => {
                self.entry = Some(Entry { value, holder });
                Outcome::Done
            }
            Request::Read => Outcome::Saw(self.entry),
            Request::Renew(_) => Outcome::Done,
            Request::Invalidate(session) => {
                self.invalidate(session);
                Outcome::Done
            }
        }
    }

    fn is_invalidated(&self, session: usize) -> bool {
        self.invalidated & (1 << session) != 0
    }

    fn invalidate(&mut self, session: usize) {
        self.invalidated |= 1 << session;
        if let Some(entry) = self.entry
            && entry.holder == Some(session)
        {
            self.entry = match Behavior::of_session(session) {
                Behavior::Release => Some(Entry { holder: None, ..entry }),
                Behavior::Delete => None,
            };
        }
    }
}

/// What the invalidation of a session does to the key whose lock it holds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Behavior {
    Release,
    Delete,
}

impl Behavior {
    /// Returns the behaviour of a session, which the test encodes in the parity of its number.
    fn of_session(session: usize) -> Self {
        if session.is_multiple_of(2) { Self::Release } else { Self::Delete }
    }
}

/// The sequential model of a lock, against which histories are checked.
struct Lock;

impl Specification for Lock {
    type State = LockState;
    type Operation = Call;

    fn init() -> Self::State {
        LockState::default()
    }

    /// Returns whether the model agrees with the call's outcome, and the state after the call.
    fn apply(call: &Call, state: &Self::State) -> (bool, Self::State) {
        let mut next_state = *state;
        let expected = next_state.apply(call.request);
        let agrees = call.response.is_none_or(|response| response.outcome == expected);
        (agrees, next_state)
    }
}

#[derive(Clone, Debug)]
struct Session {
    id: String,
    /// The time at which the session's creation or its last accepted renewal was sent.
    renewed: Instant,
}

impl Session {
    fn earliest_expiry(&self) -> Instant {
        self.renewed + 2 * TTL
    }
}

/// The history of one key.
#[derive(Debug, Default)]
struct Round {
    number: usize,
    /// A session's number is its position in this list.
    sessions: Vec<Session>,
    calls: Vec<Call>,
    /// The most recent value that a client has chosen to write. Each request gets the next number
    /// as its value.
    last_value: usize,
}

impl Round {
    fn is_full(&self) -> bool {
        let unknown_outcomes = self.calls.iter().filter(|call| call.response.is_none()).count();
        self.calls.len() >= MAX_CALLS
            || unknown_outcomes >= MAX_UNKNOWN_OUTCOMES
            || self.sessions.len() >= MAX_SESSIONS
    }

    fn is_linearizable(&self) -> bool {
        // Model each session's expiry as a call with an unknown outcome, sent at the earliest time
        // at which the session may expire.
        let expiries = self.sessions.iter().enumerate().map(|(number, session)| Call {
            request: Request::Invalidate(number),
            sent: session.earliest_expiry(),
            response: None,
        });

        let mut timeline = Vec::new();
        let mut unanswered = Vec::new();
        for (number, call) in self.calls.iter().copied().chain(expiries).enumerate() {
            let start = (number, Action::Call(call));
            let end = (number, Action::Response(call));
            timeline.push((call.sent, start));
            match call.response {
                Some(response) => timeline.push((response.received, end)),
                None => unanswered.push(end),
            }
        }
        timeline.sort_by_key(|(time, _)| *time);

        // Calls without a response end last, so that they may take effect at any later time.
        let actions: Vec<_> =
            timeline.into_iter().map(|(_, action)| action).chain(unanswered).collect();
        actions.is_empty() || WGLChecker::<Lock>::is_linearizable(History::from_actions(actions))
    }
}

/// The rounds of a test run. Clients use the key of the last round until that round is full.
#[derive(Debug, Default)]
pub(super) struct Locks(RefCell<Vec<Rc<RefCell<Round>>>>);

/// The session that a client is using.
#[derive(Clone, Copy)]
struct CurrentSession {
    round_number: usize,
    session: usize,
}

impl Locks {
    /// Returns the last round, after starting a new one if the last one is full.
    fn current(&self) -> Rc<RefCell<Round>> {
        let mut rounds = self.0.borrow_mut();
        if rounds.last().is_none_or(|round| round.borrow().is_full()) {
            let number = rounds.len();
            rounds.push(Rc::new(RefCell::new(Round { number, ..Round::default() })));
        }
        Rc::clone(rounds.last().unwrap())
    }

    /// Runs one client against the servers at `ips` while `keep_running` returns true.
    pub(super) async fn client(
        &self,
        ips: &[Ipv4Addr],
        mut random: StdRng,
        keep_running: impl Fn() -> bool,
    ) {
        let mut current_session: Option<CurrentSession> = None;
        while keep_running() {
            tokio::time::sleep(Duration::from_millis(random.random_range(0..50))).await;
            let address = format!("{}:8500", ips[random.random_range(0..ips.len())]);
            let timeout = Duration::from_millis([300, 1_500, 5_000][random.random_range(0..3)]);
            let http = HttpClient::new(address.parse().unwrap(), None, timeout);

            let round = self.current();
            let round_number = round.borrow().number;
            // A session belongs to one round. Create a new session if the round has changed, or if
            // the client has none.
            let session = match current_session {
                Some(current) if current.round_number == round_number => current.session,
                _ => {
                    let behavior =
                        if random.random() { Behavior::Delete } else { Behavior::Release };
                    let created = create_session(&http, &round, behavior).await;
                    current_session =
                        created.map(|session| CurrentSession { round_number, session });
                    continue;
                }
            };

            round.borrow_mut().last_value += 1;
            let value = round.borrow().last_value;
            // The length of each range is the request's weight.
            let request = match random.random_range(0..40) {
                0..12 => Request::Acquire(session, value),
                12..18 => Request::Release(session, value),
                18..22 => Request::Write(value),
                22..32 => Request::Read,
                32..38 => Request::Renew(session),
                38 => Request::Invalidate(session),
                _ => {
                    // Sleep long enough for the session to expire.
                    tokio::time::sleep(TTL * 5 / 2).await;
                    Request::Renew(session)
                }
            };
            if execute(&http, &round, request).await == Some(Outcome::NoSession) {
                current_session = None;
            }
        }
    }

    /// Returns whether one acquisition has succeeded and another has failed.
    pub(super) fn has_seen_contention(&self) -> bool {
        self.has_acquisition(Outcome::Done) && self.has_acquisition(Outcome::Rejected)
    }

    /// Returns whether an attempt to acquire the lock has had this outcome.
    fn has_acquisition(&self, outcome: Outcome) -> bool {
        let is_match = |call: &Call| {
            matches!(call.request, Request::Acquire(..))
                && call.response.is_some_and(|response| response.outcome == outcome)
        };
        let rounds = self.0.borrow();
        rounds.iter().any(|round| round.borrow().calls.iter().any(is_match))
    }

    /// Reads each key once more, and asserts that every history is linearizable.
    pub(super) async fn assert_linearizable(self, http: &HttpClient) {
        let mut counts = std::collections::BTreeMap::<String, usize>::new();
        for round in self.0.take() {
            crate::support::cluster::wait_until(async || {
                execute(http, &round, Request::Read).await.is_some()
            })
            .await;
            let round = round.take();
            assert!(round.is_linearizable(), "not linearizable: {round:#?}");
            for call in round.calls {
                let outcome = match call.response {
                    Some(response) => variant_name(&response.outcome),
                    None => "Unknown".to_owned(),
                };
                let label = format!("{} {outcome}", variant_name(&call.request));
                *counts.entry(label).or_default() += 1;
            }
        }
        eprintln!("locks: {counts:?}");
        assert!(counts.contains_key("Acquire Done") && counts.contains_key("Acquire Rejected"));
    }
}

/// Returns the name of an enum's variant, without its fields.
fn variant_name(variant: &impl std::fmt::Debug) -> String {
    let text = format!("{variant:?}");
    text.split('(').next().unwrap().to_owned()
}

/// Creates a session and returns its number, or `None` if the request fails.
async fn create_session(
    http: &HttpClient,
    round: &RefCell<Round>,
    behavior: Behavior,
) -> Option<usize> {
    let behavior_name = match behavior {
        Behavior::Release => "release",
        Behavior::Delete => "delete",
    };
    let ttl = format!("{TTL:?}");
    let body =
        json!({"Node": NODE, "Checks": [], "TTL": ttl, "LockDelay": 0, "Behavior": behavior_name});
    let sent = clock::now();
    let response = http.put("/v1/session/create", &body).await.ok()?;
    let created: Value = serde_json::from_slice(&response.body).unwrap();
    let id = created["ID"].as_str().unwrap().to_owned();

    let sessions = &mut round.borrow_mut().sessions;
    if Behavior::of_session(sessions.len()) != behavior {
        // The next number has the wrong parity for `behavior`. Skip it by adding a placeholder
        // session that does not expire during the test.
        sessions.push(Session { id: String::new(), renewed: sent + Duration::from_secs(86_400) });
    }
    sessions.push(Session { id, renewed: sent });
    Some(sessions.len() - 1)
}

/// Sends a request and returns its outcome, or `None` if there is no definite one. The call is
/// recorded in `round` if it may have had an effect or if its response reveals the state.
async fn execute(http: &HttpClient, round: &RefCell<Round>, request: Request) -> Option<Outcome> {
    let key = format!("/v1/kv/lock{}", round.borrow().number);
    let id = |session: usize| round.borrow().sessions[session].id.clone();
    // `value` becomes the request's body. Requests that write no value send 0, which is ignored.
    let (method, path, value) = match request {
        Request::Acquire(session, value) => {
            (Method::PUT, format!("{key}?acquire={}", id(session)), value)
        }
        Request::Release(session, value) => {
            (Method::PUT, format!("{key}?release={}", id(session)), value)
        }
        Request::Write(value) => (Method::PUT, key, value),
        Request::Read => (Method::GET, key + "?consistent", 0),
        Request::Renew(session) => (Method::PUT, format!("/v1/session/renew/{}", id(session)), 0),
        Request::Invalidate(session) => {
            (Method::PUT, format!("/v1/session/destroy/{}", id(session)), 0)
        }
    };
    let sent = clock::now();
    let result = http.send(method, &path, value.to_string().into()).await;

    let round = &mut *round.borrow_mut();
    let status_and_text = result.map(|reply| (reply.status.as_u16(), reply.text()));
    let outcome = match (request, status_and_text) {
        (Request::Read, Ok((404, _))) => Some(Outcome::Saw(None)),
        (Request::Read, Ok((200, text))) => Some(parse_read(&text, round)),
        (Request::Renew(session), Ok((200, _))) => {
            round.sessions[session].renewed = sent;
            Some(Outcome::Done)
        }
        (Request::Renew(session), Ok((404, _))) => {
            // The leader returns 404 as soon as the session's deadline has passed, but the
            // invalidation may reach the Raft log later, or never. So only check that the 404 is
            // justified, and do not record the call.
            let may_have_expired = clock::now() >= round.sessions[session].earliest_expiry();
            let may_be_destroyed =
                round.calls.iter().any(|call| call.request == Request::Invalidate(session));
            assert!(may_have_expired || may_be_destroyed);
            return Some(Outcome::NoSession);
        }
        // A failed read or renewal leaves the key unchanged, and so does a request that could not
        // connect.
        (Request::Read | Request::Renew(_), _) | (_, Err(RequestError::Connect { .. })) => {
            return None;
        }
        (_, Ok((200, text))) if text == "true" => Some(Outcome::Done),
        (_, Ok((200, _))) => Some(Outcome::Rejected),
        (_, Ok((500, text))) if text.starts_with("invalid session") => Some(Outcome::NoSession),
        // Without a leader, the request was not applied.
        (_, Ok((500, text))) if text == "No cluster leader" => return None,
        // The request may have been applied, so it is recorded with an unknown outcome.
        (_, Ok((500, _)) | Err(_)) => None,
        (_, Ok(other)) => panic!("{request:?} got the response {other:?}"),
    };

    let response = outcome.map(|outcome| Response { outcome, received: clock::now() });
    round.calls.push(Call { request, sent, response });
    outcome
}

/// Parses the response to a read into the key's value and the number of its holder's session.
fn parse_read(text: &str, round: &Round) -> Outcome {
    let entries: Value = serde_json::from_str(text).unwrap();
    let encoded_value = entries[0]["Value"].as_str().unwrap();
    let value_bytes = data_encoding::BASE64.decode(encoded_value.as_bytes()).unwrap();
    let value = String::from_utf8(value_bytes).unwrap().parse().unwrap();

    let session_number =
        |id: &str| round.sessions.iter().position(|session| session.id == id).unwrap();
    let holder = entries[0]["Session"].as_str().map(session_number);
    Outcome::Saw(Some(Entry { value, holder }))
}

#[test]
fn two_holders_and_lost_or_invented_writes_are_not_linearizable() {
    use {Outcome::*, Request::*};
    // Each call is a request, its outcome, and the time at which it was sent, in milliseconds.
    let is_linearizable = |calls: &[(Request, Outcome, u64)]| {
        let start = clock::now();
        let call = |&(request, outcome, milliseconds)| {
            let sent = start + Duration::from_millis(milliseconds);
            let received = sent + Duration::from_micros(1);
            Call { request, sent, response: Some(Response { outcome, received }) }
        };
        let round = Round {
            sessions: vec![Session { id: String::new(), renewed: start }; 2],
            calls: calls.iter().map(call).collect(),
            ..Round::default()
        };
        round.is_linearizable()
    };

    // Session 0 acquires the lock and writes the value 1, after 1 ms.
    let first = (Acquire(0, 1), Done, 1);
    assert!(is_linearizable(&[first, (Acquire(1, 2), Rejected, 2)]));
    // Session 0 may expire after 1000 ms (twice its TTL), but no earlier.
    assert!(is_linearizable(&[first, (Acquire(1, 2), Done, 1_001)]));
    assert!(!is_linearizable(&[first, (Acquire(1, 2), Done, 999)]));
    // The acquired key has been lost.
    assert!(!is_linearizable(&[first, (Read, Saw(None), 2)]));
    // The value 7 was never written.
    let invented = Entry { value: 7, holder: Some(0) };
    assert!(!is_linearizable(&[first, (Read, Saw(Some(invented)), 2)]));
}
