//! `herald kv`.

use std::fs::File;

use serde_json::{Value, json};

use herald_testkit::Directory;

use super::{command, finish, herald, program, run_cli};
use crate::support::agent::TestAgent;
use crate::support::http::get;

/// The output of `herald kv export` for two entries. The first has the value `hello`, in base64.
/// The second has the largest possible flags.
const EXPORT: &str = "[
\t{
\t\t\"key\": \"a/b\",
\t\t\"flags\": 0,
\t\t\"value\": \"aGVsbG8=\"
\t},
\t{
\t\t\"key\": \"a/c/d\",
\t\t\"flags\": 18446744073709551615,
\t\t\"value\": \"\"
\t}
]
";

/// Starts an agent whose KV store holds the entries of [`EXPORT`] and the key `z`.
async fn populated_agent() -> TestAgent {
    let agent = TestAgent::start().await;
    for (arguments, key) in
        [("a/b hello", "a/b"), ("-flags=18446744073709551615 a/c/d", "a/c/d"), ("z -5", "z")]
    {
        let text = format!("Success! Data written to: {key}\n");
        assert_succeeds(&agent, &format!("put {arguments}"), &text).await;
    }
    agent
}

/// Runs `herald kv` with `arguments`, and asserts that it succeeds and prints `out`.
async fn assert_succeeds(agent: &TestAgent, arguments: &str, out: &str) {
    run_cli(agent, &format!("kv {arguments}")).await.assert_output(0, out, "");
}

/// Runs `herald kv` with `arguments`, and asserts that it exits with 1 and prints `line` to stderr.
async fn assert_fails(agent: &TestAgent, arguments: &str, line: &str) {
    let finished = run_cli(agent, &format!("kv {arguments}")).await;
    finished.assert_output(1, "", &format!("{line}\n"));
}

/// Returns the JSON field `name` of the KV entry `key`.
async fn field(agent: &TestAgent, key: &str, name: &str) -> Value {
    let entries = get(agent.http_address(), &format!("/v1/kv/{key}")).await;
    entries.json()[0][name].clone()
}

#[tokio::test]
async fn put_accepts_flags_after_the_key_and_values_that_begin_with_a_dash() {
    let agent = TestAgent::start().await;
    // Columns: the arguments of `put`, the stored value, and the entry's `Flags` field.
    for (arguments, value, flags) in [
        ("a b -flags 3", "b", 3),
        ("a -flags=4 c", "c", 4),
        ("a -5 -flags 5", "-5", 5),
        ("a -----BEGIN", "-----BEGIN", 0),
        ("a -- -cas", "-cas", 0),
    ] {
        assert_succeeds(&agent, &format!("put {arguments}"), "Success! Data written to: a\n").await;
        assert_succeeds(&agent, "get a", &format!("{value}\n")).await;
        assert_eq!(field(&agent, "a", "Flags").await, flags);
    }

    // `--help` is treated as a flag, so it does not replace the value.
    run_cli(&agent, "kv put a --help").await;
    assert_succeeds(&agent, "get a", "-cas\n").await;

    let text = "flag provided but not defined: -flgs, did you mean -flags?";
    assert_fails(&agent, "put a b -flgs 3", text).await;
    agent.stop().await;
}

#[tokio::test]
async fn get_shows_values_names_and_details() {
    let agent = populated_agent().await;
    for (arguments, out) in [
        ("get a/b", "hello\n"),
        ("get /a/b -stale", "hello\n"),
        ("get a/c/d", "\n"),
        ("get -base64 a/b", "aGVsbG8=\n"),
        ("get -recurse", "a/b:hello\na/c/d:\nz:-5\n"),
        ("get -recurse -base64 a", "a/b:aGVsbG8=\na/c/d:\n"),
        ("get -recurse nope", ""),
        ("get -keys", "a/\nz\n"),
        ("get -keys -recurse a/", "a/b\na/c/\n"),
        ("get -keys -separator= a/", "a/b\na/c/d\n"),
        ("get -keys nope", ""),
    ] {
        assert_succeeds(&agent, arguments, out).await;
    }
    assert_fails(&agent, "get a", "Error! No key exists at: a").await;

    let first_index = field(&agent, "a/b", "ModifyIndex").await;
    let second_index = field(&agent, "a/c/d", "ModifyIndex").await;
    let details = format!(
        "\
CreateIndex      {first_index}
Flags            0
Key              a/b
LockIndex        0
ModifyIndex      {first_index}
Session          -
Value            hello

CreateIndex      {second_index}
Flags            18446744073709551615
Key              a/c/d
LockIndex        0
ModifyIndex      {second_index}
Session          -
Value
"
    );
    assert_succeeds(&agent, "get -detailed -recurse a/", &details).await;
    agent.stop().await;
}

#[tokio::test]
async fn binary_values_round_trip_through_files_and_stdin() {
    let agent = TestAgent::start().await;
    let directory = Directory::new();
    let address = format!("-http-addr={}", agent.http_address());
    let file = directory.0.join("value");
    let bytes = b"\xff\0\x1b[2J\n";
    std::fs::write(&file, bytes).unwrap();

    // The value `@FILE` is read from that file, and the value `-` from stdin.
    let from_file = format!("@{}", file.display());
    for (key, value) in [("ü ?#%+", from_file.as_str()), ("k", "-")] {
        let mut put = command(program(), &["kv", "put", &address, key, value]);
        put.stdin(File::open(&file).unwrap());
        let text = format!("Success! Data written to: {key}\n");
        finish(put).await.assert_output(0, &text, "");

        let mut get = command(program(), &["kv", "get", &address, key]);
        let output = get.output().await.unwrap();
        assert_eq!(output.stdout, [&bytes[..], b"\n"].concat());
    }
    assert_succeeds(&agent, "get -keys", "k\nü ?#%+\n").await;
    agent.stop().await;
}

#[tokio::test]
async fn put_with_bad_base64_writes_nothing() {
    let agent = TestAgent::start().await;
    let written = "Success! Data written to: k\n";
    assert_succeeds(&agent, "put -base64 k aGk=", written).await;
    let text = "Error! Cannot base 64 decode data: invalid symbol at 1";
    assert_fails(&agent, "put -base64 k a!!!", text).await;
    assert_succeeds(&agent, "get k", "hi\n").await;
    agent.stop().await;
}

#[tokio::test]
async fn cas_writes_and_deletes_only_at_the_index_given() {
    let agent = TestAgent::start().await;
    let written = "Success! Data written to: k\n";
    // Without `-modify-index`, the index is 0, which only creates a key.
    assert_succeeds(&agent, "put -cas k 1", written).await;
    let text = "Error! Did not write to k: CAS performed with index=0 and key already exists.";
    assert_fails(&agent, "put -cas k 2", text).await;

    let index = field(&agent, "k", "ModifyIndex").await;
    let cas = format!("-cas -modify-index={index} k");
    assert_succeeds(&agent, &format!("put {cas} 3"), written).await;

    // That write has changed the key's index, so `cas` is now outdated.
    let text = "Error! Did not write to k: CAS failed";
    assert_fails(&agent, &format!("put {cas} 4"), text).await;
    let text = "Error! Did not delete key k: CAS failed";
    assert_fails(&agent, &format!("delete {cas}"), text).await;
    assert_succeeds(&agent, "get k", "3\n").await;

    let index = field(&agent, "k", "ModifyIndex").await;
    let arguments = format!("delete -cas -modify-index={index} k");
    assert_succeeds(&agent, &arguments, "Success! Deleted key: k\n").await;
    assert_succeeds(&agent, "get -keys", "").await;
    agent.stop().await;
}

#[tokio::test]
async fn put_acquires_and_releases_a_lock() {
    let agent = TestAgent::start_registered().await;
    let create_session = async || {
        let response = agent.http.put("/v1/session/create", &json!({})).await.unwrap();
        let session: Value = serde_json::from_slice(&response.body).unwrap();
        session["ID"].as_str().unwrap().to_owned()
    };
    let holder = create_session().await;
    let other = create_session().await;
    let put = |flag, session| format!("put -{flag} -session={session} k");

    let acquired = "Success! Lock acquired on: k\n";
    assert_succeeds(&agent, &put("acquire", &holder), acquired).await;
    let details = run_cli(&agent, "kv get -detailed k").await.out;
    assert!(details.contains(&format!("\nSession          {holder}\n")));

    for flag in ["acquire", "release"] {
        let text = format!("Error! Did not {flag} lock");
        assert_fails(&agent, &put(flag, &other), &text).await;
    }

    let released = "Success! Lock released on: k\n";
    assert_succeeds(&agent, &put("release", &holder), released).await;
    agent.stop().await;
}

#[tokio::test]
async fn delete_empties_the_store_only_for_an_explicit_empty_prefix() {
    let agent = populated_agent().await;
    let text = "Error! Missing KEY argument; to delete all keys, pass the prefix \"\"";
    assert_fails(&agent, "delete -recurse", text).await;
    let text =
        "Error! The last segment of the prefix is empty, so it would delete more than intended";
    assert_fails(&agent, "delete -recurse a//", text).await;

    // Deleting a key that does not exist succeeds, and leaves the keys below it alone.
    assert_succeeds(&agent, "delete a", "Success! Deleted key: a\n").await;
    let text = "Success! Deleted keys with prefix: a/c\n";
    assert_succeeds(&agent, "delete -recurse /a/c", text).await;
    assert_succeeds(&agent, "get -keys -separator=", "a/b\nz\n").await;

    let address = format!("-http-addr={}", agent.http_address());
    let finished = herald(&["kv", "delete", &address, "-recurse", ""]).await;
    let text = "Success! Deleted keys with prefix: \n";
    finished.assert_output(0, text, "");
    assert_succeeds(&agent, "get -keys", "").await;

    // A leading slash is ignored, so `/` is an empty prefix too.
    assert_succeeds(&agent, "put a 1", "Success! Data written to: a\n").await;
    assert_succeeds(&agent, "delete -recurse /", text).await;
    assert_succeeds(&agent, "get -keys", "").await;
    agent.stop().await;
}

#[tokio::test]
async fn export_round_trips_with_and_without_a_prefix() {
    let agent = populated_agent().await;
    let directory = Directory::new();
    assert_succeeds(&agent, "export a", EXPORT).await;
    run_cli(&agent, "kv delete -recurse a").await;
    assert_succeeds(&agent, "export a", "[]\n").await;

    let import = format!("import @{}", directory.write("a.json", EXPORT).display());
    assert_succeeds(&agent, &import, "Imported: a/b\nImported: a/c/d\n").await;
    assert_succeeds(&agent, "export a", EXPORT).await;

    let text = "Imported: p/a/b\nImported: p/a/c/d\n";
    assert_succeeds(&agent, &format!("{import} -prefix=p/"), text).await;
    assert_succeeds(&agent, "get p/a/b", "hello\n").await;
    agent.stop().await;
}

#[tokio::test]
async fn keys_with_empty_segments_survive_an_import() {
    let agent = TestAgent::start().await;
    // Import the keys twice: as they are, and below the prefix `p`.
    let import = r#"import [{"key":"/a/b"},{"key":"a//b"},{"key":"a/b"}]"#;
    for prefix in ["", " -prefix=p"] {
        assert_eq!(run_cli(&agent, &format!("kv {import}{prefix}")).await.code, 0);
    }

    run_cli(&agent, "kv put a//b own").await;
    assert_succeeds(&agent, "get a//b", "own\n").await;
    let all = "/a/b:\na//b:own\na/b:\np//a/b:\np/a//b:\np/a/b:\n";
    assert_succeeds(&agent, "get -recurse", all).await;
    agent.stop().await;
}

#[tokio::test]
async fn an_export_that_cannot_be_written_fails() {
    let agent = TestAgent::start().await;
    let address = format!("-http-addr={}", agent.http_address());
    let script = "exec \"$0\" kv export $1 >/dev/full";
    let arguments = ["-c", script, program().to_str().unwrap(), &address];
    let finished = finish(command("sh".as_ref(), &arguments)).await;
    let text = "Error! Failed to write to stdout: No space left on device (os error 28)\n";
    finished.assert_output(1, "", text);
    agent.stop().await;
}

#[tokio::test]
async fn invalid_arguments_are_rejected_and_write_nothing() {
    let agent = TestAgent::start().await;
    // Each line has the form `arguments => error`. The last two imports fail at their second entry,
    // and must not write their first one.
    let cases = r#"get => Error! Missing KEY argument
get a b => Too many arguments (expected 1, got 2)
put => Error! Missing KEY argument
put a b c => Error! Too many arguments (expected 1 or 2, got 3)
put /a => Error! Failed writing data: Invalid key. Key must not begin with a '/': /a
put a @/nope => Error! Failed to read file: open /nope: No such file or directory (os error 2)
put -acquire a => Error! Missing -session (required with -acquire and -release)
put -cas -release -session=s a => Error! Only one of -cas, -acquire and -release can be given
delete / => Error! Missing KEY argument
delete -cas a => Must specify -modify-index with -cas!
delete -modify-index=3 a => Cannot specify -modify-index without -cas!
delete -cas -modify-index=3 -recurse a => Cannot specify both -cas and -recurse!
import => Error! Missing DATA argument
import x => Cannot unmarshal data: expected value at line 1 column 1
import [{"key":"a"},{"key":""}] => Error! Failed writing data for key : Missing key name
import [{"key":"a"},{"key":"b","value":"!!!!"}] => Error base 64 decoding value for key b: invalid symbol at 0"#;
    for case in cases.lines() {
        let (arguments, line) = case.split_once(" => ").unwrap();
        assert_fails(&agent, arguments, line).await;
    }
    assert_succeeds(&agent, "get -keys", "").await;
    agent.stop().await;
}
