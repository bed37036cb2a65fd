//! A typed client for `/v1/session`: creates, renews and destroys sessions.

use std::convert::Infallible;
use std::time::Duration;

use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until, timeout_at};

use herald_http_client::{HttpClient, Method, RequestError, encode, with_query};
use herald_runtime::clock;
use herald_types::duration;

/// Delay before a failed renewal is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What happens to a session's keys when it is invalidated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Behavior {
    /// Their locks are released.
    Release,
    /// They are deleted.
    Delete,
}

/// A session that this process has created.
#[derive(Clone, Debug)]
pub struct Session {
    /// The session's ID.
    pub id: String,
    ttl: Duration,
    /// When the create request was sent. The servers started the TTL no earlier than this.
    created: Instant,
}

/// Why a session can no longer be relied on.
#[derive(Debug, thiserror::Error)]
pub enum SessionLoss {
    /// The servers have invalidated it.
    #[error("the session has ended")]
    Ended,
    /// No renewal succeeded within its TTL, so the servers may invalidate it at any time. Holds the
    /// TTL, and the error of the last renewal if that failed.
    #[error("the session could not be renewed within its TTL of {0:?}")]
    Expired(Duration, #[source] Option<RequestError>),
}

/// Manages sessions through one agent.
#[derive(Clone, Debug)]
pub struct SessionClient {
    http: HttpClient,
    parameters: Vec<String>,
}

impl SessionClient {
    /// Creates a client that adds `parameters`, such as `dc=dc2`, to each request.
    pub fn new(http: HttpClient, parameters: Vec<String>) -> Self {
        Self { http, parameters }
    }

    /// Creates a session on the agent's node, with the default checks and lock-delay.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn create(
        &self,
        name: &str,
        ttl: Duration,
        behavior: Behavior,
    ) -> Result<Session, RequestError> {
        let body = json!({"Name": name, "TTL": duration::format(ttl), "Behavior": behavior});
        self.create_from(&body, ttl).await
    }

    /// Creates a session from an arbitrary request body. `ttl` must be the TTL given in the body.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn create_from(&self, body: &Value, ttl: Duration) -> Result<Session, RequestError> {
        #[derive(Deserialize)]
        struct Reply {
            #[serde(rename = "ID")]
            id: String,
        }

        let path = self.path("create");
        let created = clock::now();
        let (_, Reply { id }) =
            self.http.send_and_decode(Method::PUT, &path, body.to_string()).await?;
        Ok(Session { id, ttl, created })
    }

    /// Restarts a session's TTL. Returns `false` if the session no longer exists.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn renew(&self, id: &str) -> Result<bool, RequestError> {
        let path = self.path(&format!("renew/{}", encode(id)));
        match self.http.put(&path, &Value::Null).await {
            Ok(_) => Ok(true),
            Err(RequestError::Status { status, .. }) if status == StatusCode::NOT_FOUND => {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Destroys a session. Succeeds even if it no longer exists.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn destroy(&self, id: &str) -> Result<(), RequestError> {
        let path = self.path(&format!("destroy/{}", encode(id)));
        self.http.put(&path, &Value::Null).await.map(drop)
    }

    /// Renews `session` every half TTL, counted from its creation.
    ///
    /// # Errors
    /// [`SessionLoss`], no later than one TTL after the last successful renewal was sent.
    pub async fn keep_alive(&self, session: &Session) -> Result<Infallible, SessionLoss> {
        let ttl = session.ttl;
        // When the last successful renewal was sent. The servers cannot have restarted the TTL
        // before then, so the deadline counts from that time.
        let mut renewed_at = session.created;
        let mut next_attempt = renewed_at + ttl / 2;
        let mut last_error = None;

        loop {
            let renewal = async {
                sleep_until(next_attempt).await;
                let sent_at = clock::now();
                (sent_at, self.renew(&session.id).await)
            };
            let Ok((sent_at, result)) = timeout_at(renewed_at + ttl, renewal).await else {
                return Err(SessionLoss::Expired(ttl, last_error));
            };

            match result {
                Ok(true) => {
                    renewed_at = sent_at;
                    next_attempt = sent_at + ttl / 2;
                    last_error = None;
                }
                Ok(false) => return Err(SessionLoss::Ended),
                // A failed renewal does not mean that the session is gone, so retry until the TTL
                // runs out.
                Err(error) => {
                    next_attempt = clock::now() + RETRY_DELAY;
                    last_error = Some(error);
                }
            }
        }
    }

    fn path(&self, operation: &str) -> String {
        with_query(&format!("/v1/session/{operation}"), &self.parameters)
    }
}
