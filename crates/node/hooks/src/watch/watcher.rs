//! The polling loop of a watch: repeats the watch's query (its subject) and yields the changes.

use std::time::Duration;

use serde_json::value::RawValue;

use herald_client::kv::Indexed;
use herald_http_client::HttpClient;
use herald_runtime::retry::Backoff;

use super::subject::{ReadError, Subject};

/// The environment variable that passes the response's `X-Consul-Index` to a script handler.
pub const INDEX_ENV_VAR: &str = "CONSUL_INDEX";
/// The delays after failed reads.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

/// The input of one handler run: one newline-terminated line of JSON, and the `X-Consul-Index` of
/// the response.
pub type WatchUpdate = Indexed<String>;

/// Polls a subject, and remembers its last result.
pub struct Watcher {
    client: HttpClient,
    subject: Subject,
    /// Index of the last response. 0 before the first one, and after the index went backwards.
    index: u64,
    /// The whole response at the last change, as compact JSON; `None` before the first change.
    last: Option<String>,
}

impl Watcher {
    /// Creates a watcher whose first change is the current state.
    pub fn new(client: HttpClient, subject: Subject) -> Self {
        Self { client, subject, index: 0, last: None }
    }

    /// Waits for the next change. Calls `on_error` for each failed read, with the backoff that
    /// follows.
    pub async fn next_change(&mut self, on_error: impl Fn(&ReadError, Duration)) -> WatchUpdate {
        let mut backoff = BACKOFF;
        loop {
            match self.poll_once().await {
                Ok(Some(change)) => return change,
                Ok(None) => backoff.reset(),
                Err(error) => {
                    // Two errors are transient: the server has no leader, or the agent is stopping.
                    // The backoff does not grow for them, because that would delay changes by up to
                    // a minute. Retrying is cheap, since a server without a leader rejects a read
                    // immediately.
                    if error.is_transient() {
                        backoff.reset();
                    }
                    let delay = backoff.next_delay();
                    on_error(&error, delay);
                    tokio::time::sleep(delay).await;
                }
            }
        }
    }

    /// Reads once, as a blocking query if there was an earlier response. Returns `None` if nothing
    /// changed.
    ///
    /// # Errors
    /// [`ReadError`].
    pub async fn poll_once(&mut self) -> Result<Option<WatchUpdate>, ReadError> {
        let read = Box::pin(self.subject.read(&self.client, self.index));
        let response = read.await?;
        let index = response.index;
        let content = compact_json(&response.content);

        let is_new_index = self.last.is_none() || index != self.index;
        // A new index does not imply new content, so compare that too.
        let has_changed = is_new_index && self.last.as_ref() != Some(&content);
        // If the index went backwards, the servers' state was replaced, so start over with a read
        // that does not block. This does not apply to events, whose indexes are not monotonic.
        let went_back = index < self.index && !self.subject.is_events();
        // Index 0 does not block, so use at least 1 to avoid a busy loop.
        self.index = if went_back { 0 } else { index.max(1) };
        if !has_changed {
            return Ok(None);
        }
        // Event handlers receive only the new events; all others receive the whole state.
        let update = match &self.last {
            Some(last) if self.subject.is_events() => {
                let events = new_events(last, &content)?;
                if events == "[]" {
                    // The list changed only because the agent dropped old events.
                    return Ok(None);
                }
                events
            }
            _ => content.clone(),
        };
        self.last = Some(content);
        Ok(Some(WatchUpdate { index, content: update + "\n" }))
    }
}

/// Returns the events in the JSON list `current` that are not in `previous`. Events are immutable
/// and have unique IDs, so comparing their JSON is enough.
fn new_events(previous: &str, current: &str) -> serde_json::Result<String> {
    let previous: Vec<&RawValue> = serde_json::from_str(previous)?;
    let mut current: Vec<&RawValue> = serde_json::from_str(current)?;
    current.retain(|event| previous.iter().all(|seen| seen.get() != event.get()));
    serde_json::to_string(&current)
}

/// Strips the whitespace between JSON tokens. Handlers read by line, and a dev-mode agent
/// pretty-prints its responses.
fn compact_json(json: &str) -> String {
    let mut compact = String::new();
    let mut is_in_string = false;
    // Whether the previous character is a backslash that escapes this one.
    let mut is_escaped = false;
    for character in json.chars() {
        if is_in_string || !character.is_ascii_whitespace() {
            compact.push(character);
        }
        if is_escaped {
            is_escaped = false;
        } else if character == '\\' {
            is_escaped = true;
        } else if character == '"' {
            is_in_string = !is_in_string;
        }
    }
    compact
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_compacted_to_one_line() {
        let json = "{\n  \"a b\": [1,\n 2], \"c\\\\\": \"x \\\" y\"\n}";
        assert_eq!(compact_json(json), "{\"a b\":[1,2],\"c\\\\\":\"x \\\" y\"}");
    }

    #[test]
    fn seen_events_are_omitted() {
        let new = |before| new_events(before, r#"[{"ID":"b"}, {"ID":"c"}]"#).unwrap();
        assert_eq!(new("[]"), r#"[{"ID":"b"},{"ID":"c"}]"#);
        assert_eq!(new(r#"[{"ID":"a"}, {"ID":"b"}]"#), r#"[{"ID":"c"}]"#);
    }

    #[test]
    fn backoff_doubles_up_to_a_minute() {
        let seconds = [1, 2, 6, 7, 100].map(|failures| BACKOFF.delay_after(failures).as_secs());
        assert_eq!(seconds, [1, 2, 32, 60, 60]);
    }
}
