//! Keeps the secrets of a check out of its output, which is logged and stored in the catalog.

use data_encoding::BASE64;
use percent_encoding::percent_decode_str;
use url::Url;

use crate::subprocess::TRUNCATION_MARK;
use crate::{CheckKind, HttpCheck};

/// What is shown in place of a secret.
const MASK: &str = "xxxxx";
/// Minimum length of a secret. A shorter value is not masked, because it would match ordinary
/// words.
const MIN_SECRET_BYTES: usize = 8;
/// A segment of a URL's path is taken to be a secret if it has at least this many bytes, and a
/// digit among them.
const MIN_PATH_SECRET_BYTES: usize = 16;
/// Maximum number of secrets of one check. Each word of a request body counts as a secret, so this
/// bounds the work of masking.
const MAX_SECRETS: usize = 256;
/// The headers whose values are not secret. The values of all other headers are masked.
const PUBLIC_HEADERS: [&str; 4] = ["accept", "content-type", "host", "user-agent"];
/// An argument of a program is taken to be a secret if the word before it contains one of these.
const SECRET_NAMES: [&str; 9] =
    ["basic", "bearer", "auth", "cookie", "credential", "key", "pass", "secret", "token"];

/// The options that take a password in common clients. With `-u` and `--user`, the password follows
/// a user name and a colon.
const PASSWORD_OPTIONS: [&str; 4] = ["-u", "--user", "-a", "-p"];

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

/// Masks the values in a query. A part without `=` is kept only if it is too short to be a secret.
fn redact_query(query: &str) -> String {
    let redact = |pair: &str| match pair.split_once('=') {
        Some((name, _)) => format!("{name}={MASK}"),
        None if pair.len() < MIN_SECRET_BYTES => pair.to_owned(),
        None => MASK.to_owned(),
    };
    query.split('&').map(redact).collect::<Vec<_>>().join("&")
}

/// The secret values in the definition of a check. They are masked in its output, because a
/// response or a program may repeat them, as error messages often do.
#[derive(Debug, Default)]
pub struct Secrets(Vec<String>);

impl Secrets {
    /// Collects the secrets of a check of any kind.
    pub(super) fn of(kind: &CheckKind) -> Self {
        match kind {
            CheckKind::Http(_, check) => Self::of_request(check),
            CheckKind::Script(_, args) | CheckKind::Docker { args, .. } => Self::of_arguments(args),
            CheckKind::Tcp { target, .. }
            | CheckKind::Udp(_, target)
            | CheckKind::Grpc { target, .. }
            | CheckKind::H2Ping { target, .. } => {
                // `user:password@host:port` is not a valid target, but the error message about it
                // would quote the credentials.
                match target.rsplit_once('@') {
                    Some((credentials, _)) if !credentials.is_empty() => {
                        Self(vec![credentials.to_owned()])
                    }
                    _ => Self::default(),
                }
            }
            CheckKind::OsService(..)
            | CheckKind::Alias { .. }
            | CheckKind::Ttl(_)
            | CheckKind::Maintenance => Self::default(),
        }
    }

    /// Collects the secrets in the URL, the headers and the body of `check`.
    fn of_request(check: &HttpCheck) -> Self {
        let mut secrets = Self::default();
        secrets.add_url(&check.url);
        for (name, values) in &check.header {
            if !PUBLIC_HEADERS.contains(&name.to_ascii_lowercase().as_str()) {
                // Take each word separately: the credential follows a scheme such as `Bearer`, or
                // the name of a cookie.
                for word in values.iter().flat_map(|value| value.split([' ', ';', ',', '='])) {
                    secrets.add(word);
                }
            }
        }
        for word in words(&check.body) {
            secrets.add_encoded(word);
        }
        secrets
    }

    /// Collects the secrets among the arguments of a program. Masking every argument would make the
    /// output hard to understand. So this takes only the arguments that are named as secrets, and
    /// the secrets in URLs.
    pub fn of_arguments(arguments: &[String]) -> Self {
        let mut secrets = Self::default();
        // An argument may be a whole command line for a shell.
        let line = arguments.join(" ");
        let parts: Vec<_> = line
            .split([' ', '"', '\''])
            // In JSON, a colon stands between a quoted name and its value.
            .filter(|part| !matches!(*part, "" | ":"))
            .collect();

        for part in &parts {
            // Connection strings often have the credentials of a URL, but no scheme.
            if let Some((credentials, _)) = part.rsplit_once('@')
                && let Some((_, password)) = credentials.rsplit_once(':')
            {
                secrets.add(password);
            }
            // A URL may be the value of an option, as in `--url=http://web`. It then starts after
            // the `=`.
            let Some(scheme_end) = part.find("://") else {
                continue;
            };
            let start = part[..scheme_end].rfind('=').map_or(0, |equals| equals + 1);
            secrets.add_url(&part[start..]);
        }

        // A named secret is written as `name=value` or as `name value`.
        for (name, value) in parts.iter().filter_map(|part| part.split_once('=')) {
            if is_secret_name(name) {
                secrets.add_argument(value);
            }
        }
        for pair in parts.windows(2) {
            if let [name, value] = pair
                && is_secret_name(name)
                && !name.contains('=')
            {
                secrets.add_argument(value);
            }
        }
        // A short option needs no space before its value, and MySQL's clients allow none.
        for option in PASSWORD_OPTIONS {
            for value in parts.iter().filter_map(|part| part.strip_prefix(option)) {
                secrets.add_argument(value);
            }
        }
        secrets
    }

    /// Collects the secrets of a request to a webhook. They include the URL's whole path, which is
    /// often the webhook's only credential.
    pub(super) fn of_webhook(check: &HttpCheck) -> Self {
        let mut secrets = Self::default();
        if let Ok(url) = Url::parse(&check.url) {
            secrets.add_encoded(url.path().trim_start_matches('/'));
        }
        secrets.0.append(&mut Self::of_request(check).0);
        secrets
    }

    /// Returns `text` without the secrets.
    pub fn mask(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for secret in &self.0 {
            text = text.replace(secret, MASK);
            // Some encoders of JSON escape slashes, which keys in base64 often have.
            if secret.contains('/') {
                text = text.replace(&secret.replace('/', "\\/"), MASK);
            }
        }

        // The output limit may have cut through a secret. A response is truncated at its end, so
        // mask the start of a secret there.
        let lengths = self.0.iter().filter_map(|secret| secret_prefix_at_end(&text, secret));
        if let Some(length) = lengths.max() {
            text.replace_range(text.len() - length.., MASK);
        }
        // The output of a program is truncated at its start, so mask the end of a secret there.
        if let Some((_, kept)) = text.split_once(TRUNCATION_MARK) {
            let start = text.len() - kept.len();
            let lengths = self.0.iter().filter_map(|secret| secret_suffix_at_start(kept, secret));
            if let Some(length) = lengths.max() {
                text.replace_range(start..start + length, MASK);
            }
        }
        text
    }

    /// Adds `value`. If it has the form `user:password`, also adds the password alone.
    fn add_argument(&mut self, value: &str) {
        self.add(value);
        // A colon before `//` ends the scheme of a URL, not a user name.
        if let Some((_user, password)) = value.split_once(':')
            && !password.starts_with("//")
        {
            self.add(password);
        }
    }

    /// Adds the URL's credentials, its query values, and the path segments that look like tokens.
    fn add_url(&mut self, url: &str) {
        let Ok(url) = Url::parse(url) else {
            return;
        };
        self.add_encoded(url.username());
        self.add_encoded(url.password().unwrap_or_default());
        if !url.username().is_empty() {
            // The credentials are sent in this form, in the `Authorization` header.
            self.add(&basic_credentials(&url));
        }
        for segment in url.path().split('/') {
            let has_digit = segment.bytes().any(|byte| byte.is_ascii_digit());
            if has_digit && segment.len() >= MIN_PATH_SECRET_BYTES {
                self.add_encoded(segment);
            }
        }
        for pair in url.query().unwrap_or_default().split('&') {
            match pair.split_once('=') {
                Some((_name, value)) => self.add_encoded(value),
                None => self.add_encoded(pair),
            }
        }
    }

    /// Adds a value both as it is written and percent-decoded.
    fn add_encoded(&mut self, encoded: &str) {
        self.add(encoded);
        self.add(&percent_decode_str(encoded).decode_utf8_lossy());
    }

    fn add(&mut self, secret: &str) {
        if secret.len() >= MIN_SECRET_BYTES && self.0.len() < MAX_SECRETS {
            self.0.push(secret.to_owned());
        }
    }
}

/// Returns whether `name` is an option or a header whose value is a secret.
fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    PASSWORD_OPTIONS.contains(&name.as_str())
        || SECRET_NAMES.iter().any(|secret| name.contains(secret))
}

/// Splits a body at the punctuation that stands between names and values.
fn words(text: &str) -> impl Iterator<Item = &str> {
    let is_separator =
        |character: char| character.is_whitespace() || "\"'&,:;<=>[]{}".contains(character);
    text.split(is_separator).filter(|word| !word.is_empty())
}

/// Returns the length of the longest proper prefix of `secret` with which `text` ends, if it has at
/// least [`MIN_SECRET_BYTES`].
fn secret_prefix_at_end(text: &str, secret: &str) -> Option<usize> {
    let max_length = secret.len().saturating_sub(1).min(text.len());
    (MIN_SECRET_BYTES..=max_length)
        .rev()
        .find(|&length| secret.get(..length).is_some_and(|prefix| text.ends_with(prefix)))
}

/// Returns the length of the longest proper suffix of `secret` with which `text` starts, if it has
/// at least [`MIN_SECRET_BYTES`].
fn secret_suffix_at_start(text: &str, secret: &str) -> Option<usize> {
    (1..secret.len())
        .filter_map(|start| secret.get(start..))
        .take_while(|suffix| suffix.len() >= MIN_SECRET_BYTES)
        .find(|suffix| text.starts_with(suffix))
        .map(str::len)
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
    use crate::subprocess::TailBuffer;

    #[test]
    fn named_arguments_and_credentials_in_urls_are_masked() {
        let arguments = [
            "/usr/bin/check_database",
            "--password=first&value",
            "-token",
            "second-value",
            "--url=postgres://app:third-value@database/main",
            "curl -H 'Authorization: Bearer fourth-value' database",
        ]
        .map(str::to_owned);

        let masked = Secrets::of_arguments(&arguments).mask(&arguments.join(" "));

        assert_eq!(
            masked,
            "/usr/bin/check_database --password=xxxxx -token xxxxx --url=postgres://app:xxxxx@database/main \
             curl -H 'Authorization: Bearer xxxxx' database"
        );
    }

    #[test]
    fn secrets_in_json_connection_strings_and_paths_are_masked() {
        let arguments = [
            r#"{"password":"first/value"}"#,
            "app:second-value@tcp(database:3306)/main",
            "https://web/actuator-readiness/0123456789abcdef",
        ]
        .map(str::to_owned);
        let secrets = Secrets::of_arguments(&arguments);

        assert_eq!(
            secrets.mask(&arguments.join(" ")),
            r#"{"password":"xxxxx"} app:xxxxx@tcp(database:3306)/main https://web/actuator-readiness/xxxxx"#
        );
        assert_eq!(secrets.mask(r"first\/value"), "xxxxx");
    }

    #[test]
    fn secret_that_is_cut_off_is_masked() {
        let secrets = Secrets(vec!["0123456789abcdef".to_owned()]);

        assert_eq!(secrets.mask("key 0123456789abc"), "key xxxxx");
        // A match shorter than `MIN_SECRET_BYTES` is left alone.
        assert_eq!(secrets.mask("count 01"), "count 01");
    }

    #[test]
    fn secret_whose_start_is_cut_off_is_masked() {
        let secrets = Secrets(vec!["0123456789abcdef".to_owned()]);
        let mut output = TailBuffer::new(18);
        output.push(b"key 0123456789abcdef is bad");

        let masked = secrets.mask(&output.into_string());

        assert_eq!(masked, "Captured 18 of 27 bytes\n...\nxxxxx is bad");
    }

    #[test]
    fn password_is_masked_without_its_option_or_user_name() {
        let arguments = ["mysqladmin -pfirst-value ping; curl -u app:second-value web".to_owned()];

        let masked = Secrets::of_arguments(&arguments).mask("first-value, second-value: ping");

        assert_eq!(masked, "xxxxx, xxxxx: ping");
    }

    #[test]
    fn url_is_shown_without_credentials_or_query_values() {
        for (url, shown) in [
            ("http://web/a b", "http://web/a b"),
            ("http://user:secret@web/x", "http://xxxxx@web/x"),
            ("http://secret@web/x", "http://xxxxx@web/x"),
            ("http://web/x?key=secret&deep#secret", "http://web/x?key=xxxxx&deep"),
            ("http://web/x?a-long-secret", "http://web/x?xxxxx"),
            ("/next?state=secret", "/next?state=xxxxx"),
            ("http://user:sec?ret@[::1/x?key=secret", "xxxxx@[::1/x?key=xxxxx"),
        ] {
            assert_eq!(redact_url(url), shown);
        }
    }
}
