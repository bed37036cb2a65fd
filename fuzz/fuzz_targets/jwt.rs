//! Fuzzes logins. The input has three lines: the `Config` of an auth method, a JWT's header and its
//! claims. The target signs the JWT, or the fuzzer would never get past the signature.

#![no_main]

use std::pin::pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, Waker};

use data_encoding::{BASE64, BASE64URL_NOPAD};
use herald_acl::login::{JwtConfig, KeyCache};
use herald_acl::object::AnyValue;
use ring::rand::SystemRandom;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Map, Value};

/// The DER that precedes an Ed25519 key (RFC 8410 §10.1).
const KEY_HEADER: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";

static KEY: LazyLock<Ed25519KeyPair> = LazyLock::new(|| {
    let pkcs8 = Ed25519KeyPair::generate_pkcs8(&SystemRandom::new()).unwrap();
    Ed25519KeyPair::from_pkcs8(pkcs8.as_ref()).unwrap()
});

libfuzzer_sys::fuzz_target!(|text: &str| {
    let lines: Vec<&str> = text.splitn(3, '\n').collect();
    let [settings, header, claims] = lines[..] else {
        return;
    };
    let Some(config) = trusting_config(settings) else {
        return;
    };
    // Use the third line as a whole JWT, to fuzz the parser. `KEY` has not signed it.
    assert!(!is_accepted(&config, claims));

    let message = [header, claims].map(|part| BASE64URL_NOPAD.encode(part.as_bytes())).join(".");
    let signature = BASE64URL_NOPAD.encode(KEY.sign(message.as_bytes()).as_ref());
    if !is_accepted(&config, &format!("{message}.{signature}")) {
        return;
    }
    // An accepted JWT names the algorithm of `KEY`, and is refused without its signature.
    assert_eq!(serde_json::from_str::<Value>(header).unwrap()["alg"], "EdDSA");
    assert!(!is_accepted(&config, &format!("{message}.")));
    // Base64 padding does not change the decoded claims, but it changes the text that is signed.
    assert!(!is_accepted(&config, &format!("{message}=.{signature}")));
});

/// Returns the configuration `text` with `KEY` as its only source of keys, or `None` if that is
/// invalid.
fn trusting_config(text: &str) -> Option<JwtConfig> {
    let mut settings: Map<String, Value> = serde_json::from_str(text).ok()?;
    // Fuzz the validation of the unchanged settings too.
    drop(JwtConfig::new(&AnyValue(settings.clone().into())));

    // Remove the other sources of keys: URLs and public keys. The names of settings are matched in
    // any case.
    settings.retain(|name, _| {
        let folded = name.to_lowercase();
        !folded.contains("url") && !folded.contains("pub")
    });
    let der = BASE64.encode(&[KEY_HEADER, KEY.public_key().as_ref()].concat());
    let pem = format!("-----BEGIN PUBLIC KEY-----\n{der}\n-----END PUBLIC KEY-----\n");
    settings.insert("JWTValidationPubKeys".to_owned(), pem.into());
    JwtConfig::new(&AnyValue(settings.into())).ok()
}

fn is_accepted(config: &JwtConfig, jwt: &str) -> bool {
    let cache = KeyCache::default();
    let verification = pin!(config.verify(jwt, &cache));
    let Poll::Ready(result) = verification.poll(&mut Context::from_waker(Waker::noop())) else {
        panic!("configured keys need no fetch");
    };
    result.is_ok()
}
