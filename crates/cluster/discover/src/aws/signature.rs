//! AWS Signature Version 4, for requests whose parameters are all in the body.

use std::time::Duration;

use data_encoding::HEXLOWER;
use ring::{digest, hmac};
use serde::Deserialize;

use herald_runtime::clock::Utc;

use super::request::Request;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";

/// An access key, in the form in which the metadata services return it.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Credentials {
    pub(super) access_key_id: String,
    pub(super) secret_access_key: String,
    /// The session token of temporary credentials.
    pub(super) token: Option<String>,
}

/// Adds the headers that authenticate `request`. The signature covers the request's body and all
/// its headers. `now` is the time since the Unix epoch.
pub(super) fn sign(
    request: &mut Request,
    credentials: &Credentials,
    region: &str,
    service: &str,
    now: Duration,
) {
    // The time has the form `20150830T123600Z`.
    let whole_seconds = Duration::from_secs(now.as_secs());
    let utc_offset_minutes = 0;
    let time = Utc::new(whole_seconds).to_exact_string(utc_offset_minutes).replace(['-', ':'], "");
    let date = time.split('T').next().unwrap_or_default();
    request.headers.push(("x-amz-date", time.clone()));
    if let Some(token) = &credentials.token {
        request.headers.push(("x-amz-security-token", token.clone()));
    }

    // The signature is computed over a canonical form of the request, in which the headers are
    // sorted by name and include `Host`.
    let mut headers = request.headers.clone();
    headers.push(("host", request.host().to_owned()));
    headers.sort();
    let names: Vec<&str> = headers.iter().map(|(name, _)| *name).collect();
    let signed_headers = names.join(";");
    let lines: Vec<String> =
        headers.iter().map(|(name, value)| format!("{name}:{value}")).collect();
    // The lines are the method, the path, the query string (empty here), the headers, an empty
    // line, the names of the headers, and the hash of the body.
    let canonical_request = format!(
        "{}\n{}\n\n{}\n\n{signed_headers}\n{}",
        request.method,
        request.url.path(),
        lines.join("\n"),
        sha256_hex(&request.body)
    );

    // The signing key is derived from the secret by a chain of HMACs, one for each part of the
    // scope in which the signature is valid.
    let scope_parts = [date, region, service, "aws4_request"];
    let mut signing_key = format!("AWS4{}", credentials.secret_access_key).into_bytes();
    for part in scope_parts {
        signing_key = hmac_sha256(&signing_key, part);
    }

    let scope = scope_parts.join("/");
    let string_to_sign =
        format!("{ALGORITHM}\n{time}\n{scope}\n{}", sha256_hex(&canonical_request));
    let authorization = format!(
        "{ALGORITHM} Credential={}/{scope}, SignedHeaders={signed_headers}, Signature={}",
        credentials.access_key_id,
        HEXLOWER.encode(&hmac_sha256(&signing_key, &string_to_sign))
    );
    request.headers.push(("authorization", authorization));
}

fn sha256_hex(text: &str) -> String {
    HEXLOWER.encode(digest::digest(&digest::SHA256, text.as_bytes()).as_ref())
}

fn hmac_sha256(key: &[u8], text: &str) -> Vec<u8> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    hmac::sign(&key, text.as_bytes()).as_ref().to_vec()
}

#[cfg(test)]
mod tests {
    use herald_http_client::Method;

    use super::*;

    /// The case `post-x-www-form-urlencoded` of AWS's test suite, with its example key.
    #[test]
    fn signature_matches_the_published_test_vector() {
        let mut request = Request::new(Method::POST, "https://example.amazonaws.com").unwrap();
        request.headers.push(("content-type", "application/x-www-form-urlencoded".to_owned()));
        request.body.push_str("Param1=value1");
        let credentials = Credentials {
            access_key_id: "AKIDEXAMPLE".to_owned(),
            secret_access_key: "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY".to_owned(),
            token: None,
        };
        let now = Utc::parse("2015-08-30T12:36:00Z").unwrap();

        sign(&mut request, &credentials, "us-east-1", "service", now);

        assert_eq!(
            request.headers.last().unwrap().1,
            "AWS4-HMAC-SHA256 Credential=AKIDEXAMPLE/20150830/us-east-1/service/aws4_request, \
             SignedHeaders=content-type;host;x-amz-date, \
             Signature=ff11897932ad3f4e8b18135d722051e5ac45fc38421b1da7b9d196a0fe09473a"
        );
    }
}
