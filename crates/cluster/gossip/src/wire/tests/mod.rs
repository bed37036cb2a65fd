mod messages;
mod packets;
mod streams;

use std::sync::Arc;

use super::*;
use crate::keyring::{Key, Keyring};

fn hex(text: &str) -> Vec<u8> {
    data_encoding::HEXLOWER.decode(text.as_bytes()).unwrap()
}

fn encode(message: &Message<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    message.encode(&mut out);
    out
}

fn settings(label: &str) -> WireSettings {
    WireSettings {
        label: label.as_bytes().into(),
        compress: true,
        verify_incoming: true,
        verify_outgoing: true,
    }
}

/// Returns a 32-byte key in which every byte is `byte`.
fn key(byte: u8) -> Key {
    Key::new(&[byte; 32]).unwrap()
}

/// Returns a keyring that holds only `key(byte)`.
fn keyring(byte: u8) -> Arc<Keyring> {
    Arc::new(Keyring::new(key(byte)))
}

fn alive<'a>() -> Alive<'a> {
    Alive {
        incarnation: 7,
        node: "s1",
        address: "127.0.0.9:8301".parse().unwrap(),
        meta: &[0xff, 0x80],
        versions: Versions::OWN,
    }
}
