//! Fuzzes the HCL parser. The input is parsed, validated, printed and parsed again.

#![no_main]

use herald_config::parse_hcl;
use serde_json::Value;

libfuzzer_sys::fuzz_target!(|text: &str| {
    let Ok(tree) = parse_hcl(text) else {
        return;
    };
    // Input that starts with `{` is parsed as JSON. It may contain `null`, which cannot be printed
    // as HCL.
    if text.trim_start().starts_with('{') {
        return;
    }
    match parse_hcl(&print_members(&tree)) {
        Ok(again) => assert_eq!(again, tree),
        // Repeated blocks are printed as a list, which adds a level of nesting and may exceed the
        // limit.
        Err(error) => assert!(error.to_string().contains("nested deeper"), "{error}"),
    }
});

fn print_members(object: &Value) -> String {
    let members = object.as_object().unwrap().iter();
    let lines = members.map(|(key, value)| format!("{} = {}\n", quote(key), print(value)));
    lines.collect()
}

fn print(value: &Value) -> String {
    match value {
        Value::Object(_) => format!("{{{}}}", print_members(value)),
        Value::Array(items) => format!("[{}]", Vec::from_iter(items.iter().map(print)).join(",")),
        Value::String(text) => quote(text),
        _ => value.to_string(),
    }
}

/// Quotes a string for HCL. `$` is escaped too, so that it cannot start an interpolation.
fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for character in text.chars() {
        match character {
            '"' | '\\' | '$' | '\n' => quoted += &format!("\\x{:02x}", u32::from(character)),
            _ => quoted.push(character),
        }
    }
    quoted + "\""
}
