//! Builds the records of Consul's snapshots and the commands of its log, and imports them.

use serde_json::{Value, json};

use herald_msgpack::Writer;
use herald_store::acl::Kind;
use herald_store::archive::{Contents, Meta};
use herald_store::catalog::NodeEntry;

use super::files::{DataDir, Entry, TERM};
use crate::{Imported, read_archive};

pub(super) const ID_A: &str = "aaaaaaaa-1111-4111-8111-111111111111";
pub(super) const ID_B: &str = "bbbbbbbb-2222-4222-8222-222222222222";

// Consul's type bytes. A record and the command that writes it have the same one.
pub(super) const REGISTER: u8 = 0;
pub(super) const DEREGISTER: u8 = 1;
pub(super) const KEY: u8 = 2;
pub(super) const SESSION: u8 = 3;
pub(super) const LEGACY_TOKEN: u8 = 4;
pub(super) const QUERY: u8 = 7;
pub(super) const TRANSACTION: u8 = 8;
pub(super) const AUTOPILOT: u8 = 9;
pub(super) const BOOTSTRAP: u8 = 11;
pub(super) const CA: u8 = 13;
pub(super) const CA_PROVIDER: u8 = 14;
pub(super) const TABLE_INDEX: u8 = 16;
pub(super) const TOKEN: u8 = 17;
pub(super) const DELETE_TOKEN: u8 = 18;
pub(super) const POLICY: u8 = 19;
pub(super) const DELETE_POLICY: u8 = 20;
pub(super) const CONFIG_ENTRY: u8 = 22;
pub(super) const ROLE: u8 = 23;
pub(super) const DELETE_ROLE: u8 = 24;
pub(super) const RULE: u8 = 25;
pub(super) const DELETE_RULE: u8 = 26;
pub(super) const METHOD: u8 = 27;
pub(super) const DELETE_METHOD: u8 = 28;
pub(super) const PARTS: u8 = 29;

pub(super) fn msgpack(value: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    write_value(value, &mut Writer::new(&mut bytes));
    bytes
}

fn write_value(value: &Value, writer: &mut Writer<'_>) {
    match value {
        Value::Null => writer.nil(),
        Value::Bool(flag) => writer.boolean(*flag),
        Value::Number(number) => writer.signed(number.as_i64().unwrap()),
        Value::String(text) => writer.string(text),
        Value::Array(items) => {
            writer.array(items.len());
            for item in items {
                write_value(item, writer);
            }
        }
        Value::Object(fields) => {
            writer.map(fields.len());
            for (key, field) in fields {
                write_value(field, writer.key(key));
            }
        }
    }
}

/// Encodes a record or a command.
pub(super) fn typed(type_byte: u8, body: &Value) -> Vec<u8> {
    [vec![type_byte], msgpack(body)].concat()
}

/// Returns a catalog record or command for the node `name`, with the members of `more` added.
pub(super) fn register(name: &str, more: &Value) -> Vec<u8> {
    let mut body = more.clone();
    body["Node"] = json!(name);
    body["Address"] = json!("10.0.0.1");
    typed(REGISTER, &body)
}

pub(super) fn set_key(key: &str) -> Vec<u8> {
    typed(KEY, &json!({"Op": "set", "DirEnt": {"Key": key, "Value": "value"}}))
}

pub(super) fn set_method(name: &str, method_type: &str) -> Vec<u8> {
    typed(METHOD, &json!({"AuthMethods": [{"Name": name, "Type": method_type}]}))
}

/// Returns the content of a `state.bin`. Its header has 12 bytes.
pub(super) fn snapshot(records: &[Vec<u8>]) -> Vec<u8> {
    [msgpack(&json!({"LastIndex": 100})), records.concat()].concat()
}

/// Returns an archive that was saved at index 100.
pub(super) fn archive(state: Vec<u8>) -> Contents {
    Contents { meta: Meta { term: TERM, index: 100, ..Meta::default() }, state }
}

pub(super) fn load(records: &[Vec<u8>]) -> Imported {
    read_archive(&archive(snapshot(records))).unwrap()
}

/// Returns a server's directory whose log has `commands`, from index 1 on.
pub(super) fn server_with(commands: &[Vec<u8>]) -> DataDir {
    let mut entries = Vec::new();
    for (index, command) in (1..).zip(commands) {
        entries.push(Entry::command(index, command));
    }
    let data = DataDir::new();
    data.write_log(&entries);
    data
}

pub(super) fn replay(commands: &[Vec<u8>]) -> Imported {
    server_with(commands).imported()
}

pub(super) fn node<'a>(imported: &'a Imported, name: &str) -> &'a NodeEntry {
    imported.state.catalog.node(&name.parse().unwrap()).unwrap()
}

pub(super) fn has_key(imported: &Imported, key: &str) -> bool {
    imported.state.kv.entries.get(key).is_some()
}

pub(super) fn acl_ids(imported: &Imported, kind: Kind) -> Vec<String> {
    imported.state.acl.all(kind).map(|row| row.value.content.id.to_string()).collect()
}
