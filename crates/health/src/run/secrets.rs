//! Keeps the secrets of an HTTP check out of its output, which is logged and stored in the catalog.

use data_encoding::BASE64;
use percent_encoding::percent_decode_str;
use url::Url;

use crate::HttpCheck;

/// What is shown in place of a secret.
const MASK: &str = "xxxxx";
/// A shorter value is not searched for in a response, because it would match ordinary words.
const MIN_SECRET_BYTES: usize = 8;
/// A header is taken to hold a secret if its name contains one of these.
const SECRET_HEADER_WORDS: [&str; 7] = [
    "auth",
    "cookie",
    "credential",
    "key",
    "password",
    "secret",
    "token",
];

/// Returns the URL with its credentials and the values in its query masked, and without a fragment.
pub(super) fn redact_url(url: &str) -> String {
    let (rest, _fragment) = url.split_once('#').unwrap_or((url, ""));
    let (base, query) = match rest.split_once('?') {
        Some((base, query)) => (base, format!("?{}", redact_query(query))),
        None => (rest, String::new()),
    };
    let Ok(mut parsed) = Url::parse(base) else {
        // An unparsable URL may still contain a password, even one with a `?` or a `#`.
        return match url.rsplit_once('@') {
            Some((_, after)) => format!("{MASK}@{}", redact_url(after)),
            None => format!("{base}{query}"),
        };
    };
    if parsed.username().is_empty() && parsed.password().is_none() {
        return format!("{base}{query}");
    }
    // The user name is often a token too. These fail only for URLs that cannot have credentials.
    _ = parsed.set_username(MASK);
    _ = parsed.set_password(None);
    format!("{parsed}{query}")
}

fn redact_query(query: &str) -> String {
    let redact = |pair: &str| match pair.split_once('=') {
        Some((name, _)) => format!("{name}={MASK}"),
        None if pair.len() < MIN_SECRET_BYTES => pair.to_owned(),
        None => MASK.to_owned(),
    };
    query.split('&').map(redact).collect::<Vec<_>>().join("&")
}

/// The values of a request that its response may repeat, as error pages often do.
#[derive(Debug, Default)]
pub(super) struct Secrets(Vec<String>);

impl Secrets {
    /// Collects the credentials, query values and secret headers of `check`.
    pub(super) fn of(check: &HttpCheck) -> Self {
        let mut secrets = Self::default();
        if let Ok(url) = Url::parse(&check.url) {
            secrets.add_encoded(url.username());
            secrets.add_encoded(url.password().unwrap_or_default());
            if !url.username().is_empty() {
                secrets.add(&basic_credentials(&url));
            }
            for pair in url.query().unwrap_or_default().split('&') {
                secrets.add_encoded(pair.split_once('=').map_or(pair, |(_, value)| value));
            }
        }
        for (name, values) in &check.header {
            let name = name.to_ascii_lowercase();
            if SECRET_HEADER_WORDS.iter().any(|word| name.contains(word)) {
                // The credential follows a scheme such as `Bearer`, or the name of a cookie.
                for word in values
                    .iter()
                    .flat_map(|value| value.split([' ', ';', ',', '=']))
                {
                    secrets.add(word);
                }
            }
        }
        secrets
    }

    /// Returns the path of `check`. In the URL of a webhook, that is often the secret.
    pub(super) fn path_of(check: &HttpCheck) -> Self {
        let mut secrets = Self::default();
        if let Ok(url) = Url::parse(&check.url) {
            secrets.add_encoded(url.path().trim_start_matches('/'));
        }
        secrets
    }

    /// Returns `text` without the secrets.
    pub(super) fn mask(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for secret in &self.0 {
            text = text.replace(secret, MASK);
        }
        text
    }

    fn add_encoded(&mut self, encoded: &str) {
        self.add(encoded);
        self.add(&percent_decode_str(encoded).decode_utf8_lossy());
    }

    fn add(&mut self, secret: &str) {
        if secret.len() >= MIN_SECRET_BYTES {
            self.0.push(secret.to_owned());
        }
    }
}

/// Encodes the URL's user name and password for Basic authentication (RFC 7617 §2).
pub(super) fn basic_credentials(url: &Url) -> String {
    let mut pair: Vec<u8> = percent_decode_str(url.username()).collect();
    pair.push(b':');
    pair.extend(percent_decode_str(url.password().unwrap_or_default()));
    BASE64.encode(&pair)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_is_shown_without_credentials_or_query_values() {
        for (url, shown) in [
            ("http://web/a b", "http://web/a b"),
            ("http://user:secret@web/x", "http://xxxxx@web/x"),
            ("http://secret@web/x", "http://xxxxx@web/x"),
            (
                "http://web/x?key=secret&deep#secret",
                "http://web/x?key=xxxxx&deep",
            ),
            ("http://web/x?a-long-secret", "http://web/x?xxxxx"),
            ("/next?state=secret", "/next?state=xxxxx"),
            (
                "http://user:sec?ret@[::1/x?key=secret",
                "xxxxx@[::1/x?key=xxxxx",
            ),
        ] {
            assert_eq!(redact_url(url), shown);
        }
    }
}
