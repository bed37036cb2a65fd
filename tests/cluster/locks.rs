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
const TTL: Duration = Duration::from_millis(500);
/// The maximum numbers of calls, of calls with an unknown outcome, and of sessions in a [`Round`],
/// which is the history of one key. When any of them is reached, the clients move to a new key,
/// because the linearizability search is exponential in the number of pending operations.
const ROUND_LIMITS: [usize; 3] = [80, 3, 6];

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
    Rejected,
    NoSession,
    Saw(Key),
}

/// The state of the key: its value and the number of the session that holds the lock, if any.
/// `None` if the key does not exist.
type Key = Option<(usize, Option<usize>)>;

/// A request and its outcome. If the outcome is unknown (`None`), the request may be applied at any
/// later time, or never.
#[derive(Clone, Copy, Debug)]
struct Call {
    request: Request,
    sent: Instant,
    outcome: Option<(Outcome, Instant)>,
}

/// The sequential model of a lock, against which histories are checked.
struct Lock;

impl Specification for Lock {
    /// The key, and one bit per invalidated session.
    type State = (Key, u64);
    type Operation = Call;

    fn init() -> Self::State {
        (None, 0)
    }

    /// Returns whether the model agrees with the call's outcome, and the state after the call.
    fn apply(call: &Call, &(key, invalidated): &Self::State) -> (bool, Self::State) {
        let holder = key.and_then(|(_, holder)| holder);
        let (outcome, key) = match call.request {
            Request::Acquire(session, _) | Request::Renew(session)
                if invalidated & (1 << session) != 0 =>
            {
                (Outcome::NoSession, key)
            }
            Request::Acquire(session, value) if holder.is_none_or(|it| it == session) => {
                (Outcome::Done, Some((value, Some(session))))
            }
            Request::Release(session, value) if holder == Some(session) => {
                (Outcome::Done, Some((value, None)))
            }
            Request::Acquire(..) | Request::Release(..) => (Outcome::Rejected, key),
            Request::Write(value) => (Outcome::Done, Some((value, holder))),
            Request::Read => (Outcome::Saw(key), key),
            // The test gives odd-numbered sessions the behaviour `delete`, so invalidating one
            // deletes the key that it holds. Invalidating an even-numbered session only releases
            // the lock.
            Request::Invalidate(session) if holder == Some(session) => {
                (Outcome::Done, key.filter(|_| session % 2 == 0).map(|(value, _)| (value, None)))
            }
            Request::Renew(_) | Request::Invalidate(_) => (Outcome::Done, key),
        };
        let invalidated_bit =
            if let Request::Invalidate(session) = call.request { 1 << session } else { 0 };
        (
            call.outcome.is_none_or(|(observed, _)| observed == outcome),
            (key, invalidated | invalidated_bit),
        )
    }
}

/// The history of one key.
#[derive(Debug, Default)]
struct Round {
    number: usize,
    /// The ID of each session, and the time at which its creation or its last accepted renewal was
    /// sent. A session's number is its position in this list.
    sessions: Vec<(String, Instant)>,
    calls: Vec<Call>,
    /// The most recent value that a client has chosen to write. Each request gets the next number
    /// as its value.
    values: usize,
}

impl Round {
    fn is_full(&self) -> bool {
        let unknown = self.calls.iter().filter(|call| call.outcome.is_none());
        let counts = [self.calls.len(), unknown.count(), self.sessions.len()];
        counts.into_iter().zip(ROUND_LIMITS).any(|(count, max)| count >= max)
    }

    fn is_linearizable(&self) -> bool {
        // Model each session's expiry as a call with an unknown outcome, sent at the earliest time
        // at which the session may expire.
        let expiries = self.sessions.iter().enumerate().map(|(session, (_, renewed))| Call {
            request: Request::Invalidate(session),
            sent: *renewed + 2 * TTL,
            outcome: None,
        });
        // The sort key is (has no response, time), so that calls without a response complete last.
        let mut actions = Vec::new();
        for (number, call) in self.calls.iter().copied().chain(expiries).enumerate() {
            let completed_at = call.outcome.map(|(_, time)| time);
            actions.push(((false, Some(call.sent)), (number, Action::Call(call))));
            actions
                .push(((completed_at.is_none(), completed_at), (number, Action::Response(call))));
        }
        actions.sort_by_key(|(time, _)| *time);
        let actions: Vec<_> = actions.into_iter().map(|(_, action)| action).collect();
        actions.is_empty() || WGLChecker::<Lock>::is_linearizable(History::from_actions(actions))
    }
}

/// The rounds of a test run. Clients use the key of the last round until it reaches
/// [`ROUND_LIMITS`].
#[derive(Debug, Default)]
pub(super) struct Locks(RefCell<Vec<Rc<RefCell<Round>>>>);

impl Locks {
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
        // This holds the number of a round, and the number of this client's session in that round.
        let mut current_session = None;
        while keep_running() {
            tokio::time::sleep(Duration::from_millis(random.random_range(0..50))).await;
            let address = format!("{}:8500", ips[random.random_range(0..ips.len())]);
            let timeout = Duration::from_millis([300, 1_500, 5_000][random.random_range(0..3)]);
            let http = HttpClient::new(address.parse().unwrap(), None, timeout);
            let round = self.current();
            let number = round.borrow().number;
            let Some((_, session)) =
                current_session.filter(|(round_number, _)| *round_number == number)
            else {
                current_session =
                    create(&http, &round, random.random()).await.map(|session| (number, session));
                continue;
            };
            round.borrow_mut().values += 1;
            let value = round.borrow().values;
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
        [Outcome::Done, Outcome::Rejected].into_iter().all(|expected| {
            let is_match = |call: &Call| {
                matches!(call.request, Request::Acquire(..))
                    && call.outcome.is_some_and(|(outcome, _)| outcome == expected)
            };
            let rounds = self.0.borrow();
            rounds.iter().any(|it| it.borrow().calls.iter().any(is_match))
        })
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
                let variant_name = |text: String| text.split('(').next().unwrap().to_owned();
                let outcome = call
                    .outcome
                    .map_or("Unknown".to_owned(), |it| variant_name(format!("{:?}", it.0)));
                *counts
                    .entry(format!("{} {outcome}", variant_name(format!("{:?}", call.request))))
                    .or_default() += 1;
            }
        }
        eprintln!("locks: {counts:?}");
        assert!(counts.contains_key("Acquire Done") && counts.contains_key("Acquire Rejected"));
    }
}

/// Creates a session and returns its number, or `None` if the request fails. If `deletes` is true,
/// the session has the behaviour `delete` and an odd number.
async fn create(http: &HttpClient, round: &RefCell<Round>, deletes: bool) -> Option<usize> {
    let behavior = if deletes { "delete" } else { "release" };
    let ttl = format!("{TTL:?}");
    let body =
        json!({"Node": NODE, "Checks": [], "TTL": ttl, "LockDelay": 0, "Behavior": behavior});
    let sent = clock::now();
    let response = http.put("/v1/session/create", &body).await.ok()?;
    let id = serde_json::from_slice::<Value>(&response.body).unwrap()["ID"].take();
    let sessions = &mut round.borrow_mut().sessions;
    if (sessions.len() % 2 == 1) != deletes {
        // The next number has the wrong parity for `deletes`. Skip it by adding a placeholder
        // session that does not expire during the test.
        sessions.push((String::new(), sent + Duration::from_secs(86_400)));
    }
    sessions.push((id.as_str().unwrap().to_owned(), sent));
    Some(sessions.len() - 1)
}

/// Sends a request and returns its outcome, or `None` if there is no definite one. The call is
/// recorded in `round` if it may have had an effect or if its response reveals the state.
async fn execute(http: &HttpClient, round: &RefCell<Round>, request: Request) -> Option<Outcome> {
    let key = format!("/v1/kv/lock{}", round.borrow().number);
    let id = |session: usize| round.borrow().sessions[session].0.clone();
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
    let reply = http.send(method, &path, value.to_string().into()).await;
    let round = &mut *round.borrow_mut();
    let outcome = match (request, reply.map(|it| (it.status.as_u16(), it.text()))) {
        (Request::Read, Ok((404, _))) => Some(Outcome::Saw(None)),
        (Request::Read, Ok((200, text))) => Some(parse_read(&text, round)),
        (Request::Renew(session), Ok((200, _))) => {
            round.sessions[session].1 = sent;
            Some(Outcome::Done)
        }
        (Request::Renew(session), Ok((404, _))) => {
            // The leader returns 404 as soon as the session's deadline has passed, but the
            // invalidation may reach the Raft log later, or never. So only check that the 404 is
            // justified, and do not record the call.
            assert!(
                clock::now() >= round.sessions[session].1 + 2 * TTL
                    || round.calls.iter().any(|it| it.request == Request::Invalidate(session))
            );
            return Some(Outcome::NoSession);
        }
        (Request::Read | Request::Renew(_), _) | (_, Err(RequestError::Connect { .. })) => {
            return None;
        }
        (_, Ok((200, text))) if text == "true" => Some(Outcome::Done),
        (_, Ok((200, _))) => Some(Outcome::Rejected),
        (_, Ok((500, text))) if text.starts_with("invalid session") => Some(Outcome::NoSession),
        (_, Ok((500, text))) if text == "No cluster leader" => return None,
        (_, Ok((500, _)) | Err(_)) => None,
        (_, Ok(other)) => panic!("{request:?} got the response {other:?}"),
    };
    round.calls.push(Call {
        request,
        sent,
        outcome: outcome.map(|outcome| (outcome, clock::now())),
    });
    outcome
}

/// Parses the response to a read into the key's value and the number of its holder's session.
fn parse_read(text: &str, round: &Round) -> Outcome {
    let entry = serde_json::from_str::<Value>(text).unwrap()[0].take();
    let value = data_encoding::BASE64.decode(entry["Value"].as_str().unwrap().as_bytes());
    let value = String::from_utf8(value.unwrap()).unwrap().parse().unwrap();
    let number = |id| round.sessions.iter().position(|it| it.0 == id).unwrap();
    Outcome::Saw(Some((value, entry["Session"].as_str().map(number))))
}

#[test]
fn two_holders_and_lost_or_invented_writes_are_not_linearizable() {
    use {Outcome::*, Request::*};
    // Each call is a request, its outcome, and the time at which it was sent, in milliseconds.
    let is_linearizable = |calls: &[(Request, Outcome, u64)]| {
        let start = clock::now();
        let call = |&(request, outcome, milliseconds)| {
            let sent = start + Duration::from_millis(milliseconds);
            let outcome = Some((outcome, sent + Duration::from_micros(1)));
            Call { request, sent, outcome }
        };
        let round = Round {
            sessions: vec![(String::new(), start); 2],
            calls: calls.iter().map(call).collect(),
            ..Round::default()
        };
        round.is_linearizable()
    };
    let first = (Acquire(0, 1), Done, 1);
    assert!(is_linearizable(&[first, (Acquire(1, 2), Rejected, 2)]));
    // Session 0 may expire after 1000 ms (twice its TTL), but no earlier.
    assert!(is_linearizable(&[first, (Acquire(1, 2), Done, 1_001)]));
    assert!(!is_linearizable(&[first, (Acquire(1, 2), Done, 999)]));
    // The acquired key has been lost.
    assert!(!is_linearizable(&[first, (Read, Saw(None), 2)]));
    // The value 7 was never written.
    assert!(!is_linearizable(&[first, (Read, Saw(Some((7, Some(0)))), 2)]));
}
