//! `herald acl`, `herald login` and `herald logout`, and other commands with too weak a token.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use data_encoding::BASE64URL_NOPAD;
use regex::Regex;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use serde_json::{Value, json};

use herald_runtime::clock;
use herald_testkit::Directory;

use super::{Finished, command, finish, program};
use crate::support::agent::TestAgent;
use crate::support::eventually;

/// The accessor ID of the anonymous token.
const ANONYMOUS_ACCESSOR_ID: &str = "00000000-0000-0000-0000-000000000002";

/// An agent with ACLs, and a directory in which commands run.
pub(crate) struct Site {
    agent: TestAgent,
    directory: Directory,
    /// The secret of the bootstrap token.
    pub(crate) root: String,
}

/// A token that a test has created.
struct Token {
    /// The accessor ID.
    id: String,
    secret: String,
}

impl Site {
    /// Starts an agent, and bootstraps its ACLs with `binary`.
    pub(crate) async fn start_with(binary: &Path, default_policy: &str) -> Self {
        let config = json!({"acl": {"enabled": true, "default_policy": default_policy}});
        let mut site = Self {
            agent: TestAgent::with_config(&config.to_string()).await,
            directory: Directory::new(),
            root: String::new(),
        };
        let token = site.run(binary, "", "acl bootstrap").await;
        site.root = field(&token.out, "SecretID");
        // Wait until the agent has registered itself in the catalog.
        eventually(async || site.ok("catalog services").await.contains("consul")).await;
        site
    }

    async fn start() -> Self {
        Self::start_with(program(), "deny").await
    }

    /// Runs `binary` with the secret `token`, or anonymously if `token` is empty. `line` is the
    /// rest of a shell command line, in which `$0` is `binary`.
    pub(crate) async fn run(&self, binary: &Path, token: &str, line: &str) -> Finished {
        let script = format!("\"$0\" {line}");
        let mut shell = command("sh".as_ref(), &["-c", &script, binary.to_str().unwrap()]);
        shell.current_dir(&self.directory.0);
        shell.env("CONSUL_HTTP_ADDR", self.agent.http_address().to_string());
        shell.env("CONSUL_HTTP_TOKEN", token);
        finish(shell).await
    }

    async fn run_as(&self, token: &str, line: &str) -> Finished {
        self.run(program(), token, line).await
    }

    /// Runs a command with the bootstrap token, asserts that it succeeds, and returns its output.
    pub(crate) async fn ok(&self, line: &str) -> String {
        let finished = self.run_as(&self.root, line).await;
        assert_eq!(finished.code, 0, "{line}: {}", finished.err);
        finished.out
    }

    /// Asserts that a command with the bootstrap token fails with an error that contains `reason`.
    async fn fails(&self, line: &str, reason: &str) {
        assert_refused(&self.run_as(&self.root, line).await, reason);
    }

    async fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} -format json")).await).unwrap()
    }

    async fn create_token(&self, flags: &str) -> Token {
        let output = self.ok(&format!("acl token create {flags}")).await;
        Token { id: field(&output, "AccessorID"), secret: field(&output, "SecretID") }
    }

    /// Writes the two files that a login needs. `config.json` configures an auth method that maps
    /// the claim `team`. `jwt` is a bearer token that this method accepts, with the team `web`.
    pub(crate) fn write_login_files(&self) {
        let key = herald_pki::generate_key().unwrap();
        let config = json!({
            "JWTValidationPubKeys": [key.public_key_pem()],
            "JWTSupportedAlgs": ["ES256"],
            "ClaimMappings": {"team": "team"},
        });
        self.directory.write("config.json", &config.to_string());

        let now = clock::since_epoch().as_secs();
        let claims = json!({"team": "web", "nbf": now, "exp": now + 600});
        let header = json!({"alg": "ES256", "typ": "JWT"});
        let encode = |part: &Value| BASE64URL_NOPAD.encode(part.to_string().as_bytes());
        let message = format!("{}.{}", encode(&header), encode(&claims));

        let random = SystemRandom::new();
        let algorithm = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let signer = EcdsaKeyPair::from_pkcs8(algorithm, &key.serialize_der(), &random).unwrap();
        let signature = signer.sign(&random, message.as_bytes()).unwrap();
        let jwt = format!("{message}.{}\n", BASE64URL_NOPAD.encode(signature.as_ref()));
        self.directory.write("jwt", &jwt);
    }

    pub(crate) async fn stop(self) {
        self.agent.stop().await;
    }
}

/// Returns the value of the first line with `label`.
#[track_caller]
pub(crate) fn field(output: &str, label: &str) -> String {
    let prefix = format!("{label}:");
    let Some(value) = output.lines().find_map(|line| line.strip_prefix(&prefix)) else {
        panic!("no {label} in {output:?}");
    };
    value.trim().to_owned()
}

/// Replaces UUIDs, times and hashes, which differ from run to run.
fn masked(output: &str) -> String {
    let patterns = [
        (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UUID"),
        (r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d(\.\d+)? \+0000 UTC", "TIME"),
        (r"[0-9a-f]{64}", "HASH"),
    ];
    let mut text = output.to_owned();
    for (pattern, mask) in patterns {
        text = Regex::new(pattern).unwrap().replace_all(&text, mask).into_owned();
    }
    text
}

#[track_caller]
fn assert_refused(finished: &Finished, reason: &str) {
    let is_refused = finished.code == 1 && finished.out.is_empty();
    assert!(is_refused && finished.err.contains(reason), "{finished:?}");
}

/// Returns the names of the entries in the field `list` of a token or a role, joined by spaces.
fn names(object: &Value, list: &str) -> String {
    let entries = object[list].as_array().into_iter().flatten();
    let names = entries.filter_map(|entry| {
        let keys = ["Name", "ServiceName", "NodeName", "TemplateName"];
        keys.iter().find_map(|key| entry[key].as_str())
    });
    names.collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn bootstrap_takes_its_secret_from_a_file_and_works_once() {
    let config = r#"{"acl": {"enabled": true}}"#;
    let site = Site {
        agent: TestAgent::with_config(config).await,
        directory: Directory::new(),
        root: uuid::Uuid::new_v4().to_string(),
    };
    site.directory.write("secret", &format!("{}\n", site.root));

    let token = site.run_as("", "acl bootstrap secret").await;

    assert_eq!(field(&token.out, "SecretID"), site.root);
    assert_eq!(site.ok("acl token read -self").await, token.out);
    site.fails("acl bootstrap", "ACL bootstrap no longer allowed").await;
    site.stop().await;
}

#[tokio::test]
async fn policy_is_created_read_merged_renamed_and_deleted() {
    let site = Site::start().await;
    site.directory.write("rules", "operator = \"read\"");
    let flags = "-name team/a -description d -valid-datacenter dc1 -valid-datacenter dc2";
    let created = site.ok(&format!("acl policy create {flags} -rules - <rules")).await;
    let expected = "ID:           UUID\nName:         team/a\nDescription:  d\n\
                    Datacenters:  dc1, dc2\nRules:\noperator = \"read\"\n";
    assert_eq!(masked(&created), expected);

    let id = field(&created, "ID");
    assert_eq!(site.ok("acl policy read -name team/a").await, created);
    // A unique prefix of the ID is enough.
    assert_eq!(site.ok(&format!("acl policy read -id {}", &id[..8])).await, created);

    let entry = "team/a:\n   ID:           UUID\n   Description:  d\n   Datacenters:  dc1, dc2\n   \
                 Hash:         HASH\n   Create Index: ";
    let list = masked(&site.ok("acl policy list -meta").await);
    assert!(list.contains(entry), "{list}");
    let json = site.ok("acl policy read -name team/a -format json").await;
    assert!(json.starts_with("{\n    \""), "{json}");

    let renamed = site.ok(&format!("acl policy update -id {id} -name b")).await;
    assert_eq!(renamed, created.replace("team/a", "b"));
    let broken = "acl policy update -name b -rules 'keys \"a\" {}'";
    site.fails(broken, "Failed to parse ACL rules").await;
    // `-no-merge` clears the description and the datacenters, because the command does not repeat
    // them.
    let replaced = site.ok("acl policy update -name b -no-merge -rules @rules").await;
    assert_eq!(replaced, renamed.replace("  d\n", "  \n").replace("dc1, dc2", ""));

    let deleted = site.ok("acl policy delete -name b").await;
    assert_eq!(deleted, format!("Policy \"{id}\" deleted successfully\n"));
    site.fails("acl policy read -name b", "Error policy not found: b").await;
    site.fails("acl policy delete -name b", "No such policy with name b").await;
    site.stop().await;
}

#[tokio::test]
async fn token_is_printed_with_all_its_grants_cloned_and_deleted() {
    let site = Site::start().await;
    let policy = site.ok("acl policy create -name p -rules 'keyring = \"read\"'").await;
    site.ok("acl role create -name r -service-identity db").await;
    let flags = format!(
        "-description 'a\u{1b}b' -policy-id {} -role-name r -service-identity web:dc1,dc2 \
         -node-identity n1:dc1 -templated-policy builtin/node -var name:n2 -expires-ttl 48h",
        &field(&policy, "ID")[..8]
    );
    let token = site.ok(&format!("acl token create {flags}")).await;
    let expected = "\
AccessorID:       UUID
SecretID:         UUID
Description:      a\\u{1b}b
Local:            false
Create Time:      TIME
Expiration Time:  TIME
Policies:
   UUID - p
Roles:
   UUID - r
Service Identities:
   web (Datacenters: dc1, dc2)
Node Identities:
   n1 (Datacenter: dc1)
Templated Policies:
   builtin/node
      Name: n2
      Datacenters: all

";
    assert_eq!(masked(&token), expected);
    assert!(site.ok("acl token list").await.contains(&token));

    let id = field(&token, "AccessorID");
    let old_flag = site.run_as(&site.root, &format!("acl token read -id {id}")).await;
    let notice = "The -id parameter is deprecated. Use -accessor-id instead.\n";
    old_flag.assert_output(0, &token, notice);

    let expanded = site.ok(&format!("acl token read -expanded -accessor-id {id}")).await;
    for part in [&token, "keyring = \"read\"", "service \"db\"", "Default Policy: deny"] {
        assert!(expanded.contains(part), "{part} in {expanded}");
    }

    let clone = site.ok(&format!("acl token clone -accessor-id {}", &id[..8])).await;
    assert_eq!(masked(&clone), expected);
    assert_ne!(field(&clone, "SecretID"), field(&token, "SecretID"));

    let delete = format!("acl token delete -accessor-id {id}");
    assert_eq!(site.ok(&delete).await, format!("Token \"{id}\" deleted successfully\n"));
    site.fails(&delete, "Cannot find token to delete").await;
    let revoked = site.run_as(&field(&token, "SecretID"), "acl token read -self").await;
    assert_refused(&revoked, "ACL not found");
    site.stop().await;
}

#[tokio::test]
async fn token_update_replaces_only_the_lists_that_it_names() {
    let site = Site::start().await;
    for name in ["a", "b"] {
        site.ok(&format!("acl policy create -name {name}")).await;
    }
    site.ok("acl role create -name r -policy-name a").await;
    let flags = "-description d -policy-name a -service-identity web -local -expires-ttl 1h";
    let Token { id, secret } = site.create_token(flags).await;

    // The expected token is written as `description|policies|roles|service identities`.
    for (flags, expected) in [
        ("", "d|a||web"),
        ("-policy-name b -append-role-name r", "d|b|r|web"),
        ("-append-policy-name a -description e", "e|b a|r|web"),
        ("-service-identity db -merge-service-identities", "e|b a|r|db web"),
        ("-policy-name a -merge-policies -service-identity db", "e|b a|r|db"),
        ("-no-merge -role-name r", "||r|"),
    ] {
        let token = site.json(&format!("acl token update -accessor-id {id} {flags}")).await;
        let lists = ["Policies", "Roles", "ServiceIdentities"].map(|list| names(&token, list));
        let description = token["Description"].as_str().unwrap();
        assert_eq!(format!("{description}|{}", lists.join("|")), expected, "{flags}");
        assert_eq!(token["SecretID"], secret);
        assert_eq!(token["Local"], true);
        assert!(token["ExpirationTime"].is_string(), "{flags}");
    }
    site.stop().await;
}

#[tokio::test]
async fn role_update_adds_grants_and_can_narrow_an_identity() {
    let site = Site::start().await;
    site.ok("acl role create -name r -service-identity web -service-identity db").await;

    site.ok("acl role update -name r -service-identity web:dc2 -templated-policy builtin/dns")
        .await;
    let expected = "\
r:
   ID:           UUID
   Description:  \n   Service Identities:
      db (Datacenters: all)
      web (Datacenters: dc2)
   Templated Policies:
      builtin/dns
         Datacenters: all

";
    assert_eq!(masked(&site.ok("acl role list").await), expected);

    // An empty ID is a prefix of every ID, but must not select the only role.
    site.fails("acl role delete -id ''", "The role ID is empty").await;
    assert!(site.ok("acl role delete -name r").await.starts_with("Role \""));
    assert_eq!(site.ok("acl role list").await, "");
    site.stop().await;
}

#[tokio::test]
async fn mistakes_are_named_and_change_nothing() {
    let site = Site::start().await;
    let before = site.ok("acl token list").await;
    for (line, reason) in [
        ("token create", "Cannot create a token without specifying -policy-name, "),
        ("set-agent-token dns /etc/passwd", "put @ before it"),
        ("token create -policy-name zz", "No such ACL policy with name \"zz\""),
        ("token create -node-identity n1", "expected node:datacenter"),
        ("token create -templated-policy builtin/node -var n1", "expected name:value"),
        ("token create -service-identity a -secret @/dev/null", "No secret found"),
        ("token read", "Must specify the -accessor-id parameter"),
        ("token delete -accessor-id zz", "No such token ID with prefix: zz"),
        // The IDs of the built-in policies all begin with zeros.
        ("policy read -id 0000000", "Partial policy ID is not unique"),
        ("policy delete", "Must specify the -id or -name parameter"),
        ("policy create", "Missing required '-name' flag"),
        ("role create -name r", "Cannot create a role without specifying"),
        ("role update -name zz", "No such role with name zz"),
        ("auth-method create -name m -type jwt -config {", "-config is not valid JSON"),
        ("set-agent-token master x", "Unknown token type"),
        ("set-agent-token default", "Expected a type and a token"),
        ("explain key:read", "needs a name, or -prefix"),
        ("explain", "Expected a permission and a name"),
        ("explain servce:read web", "Unexpected response code: 400"),
    ] {
        site.fails(&format!("acl {line}"), reason).await;
    }
    assert_eq!(site.ok("acl token list").await, before);
    site.stop().await;
}

#[tokio::test]
async fn templated_policies_are_listed_read_and_previewed() {
    let site = Site::start().await;
    let list = site.ok("acl templated-policy list").await;
    assert!(list.lines().any(|line| line == "builtin/dns"), "{list}");

    let template = site.ok("acl templated-policy read -name builtin/node").await;
    assert!(field(&template, "Input variables").starts_with("name "));
    assert!(template.contains("node \"{{.Name}}\""), "{template}");

    for (flags, rule) in [
        ("builtin/node -var name:n7", "\nnode \"n7\" { policy = \"write\" }\n"),
        ("builtin/dns", "\nquery_prefix \"\" { policy = \"read\" }\n"),
    ] {
        let policy = site.ok(&format!("acl templated-policy preview -name {flags}")).await;
        assert!(policy.contains(rule), "{policy}");
    }
    site.stop().await;
}

#[tokio::test]
async fn agent_token_is_read_from_a_file_or_standard_input() {
    let site = Site::start().await;
    let secret = site.create_token("-templated-policy builtin/dns").await.secret;
    site.directory.write("secret", &format!("{secret}\n"));

    // A request without a token uses the agent's default token, so it sees the service `consul`
    // only while that token is set. `''` clears the default token.
    for (argument, services) in [("@secret", "consul\n"), ("''", ""), ("- <secret", "consul\n")] {
        let set = site.ok(&format!("acl set-agent-token default {argument}")).await;
        assert_eq!(set, "ACL token \"default\" set successfully\n");
        assert_eq!(site.run_as("", "catalog services").await.out, services);
    }

    site.fails("acl set-agent-token default - </dev/null", "No secret found").await;
    // If the type and the secret are swapped, the error must not print the secret.
    let swapped = site.run_as(&site.root, &format!("acl set-agent-token {secret} agent")).await;
    assert!(swapped.code == 1 && !swapped.err.contains(&secret), "{swapped:?}");

    // The recovery token, here `rescue`, works although no such ACL token exists.
    site.ok("acl set-agent-token recovery rescue").await;
    assert_eq!(site.run_as("rescue", "info").await.code, 0);
    site.stop().await;
}

#[tokio::test]
async fn login_writes_a_private_token_file_and_logout_deletes_the_token() {
    let site = Site::start().await;
    site.write_login_files();
    site.ok("acl auth-method create -name m -type jwt -config @config.json").await;
    let method = site.json("acl auth-method update -name m -max-token-ttl 5m").await;
    assert_eq!(method["Config"]["ClaimMappings"]["team"], "team");

    let login = "login -method m -bearer-token-file jwt -meta job=a -token-sink-file";
    // The login is denied until a binding rule grants something to the JWT's bearer.
    site.fails(&format!("{login} sink"), "Permission denied").await;
    let rule = site.ok("acl binding-rule create -method m -bind-name '${value.team}'").await;
    let rules = site.ok("acl binding-rule list -method m").await;
    assert!(rules.starts_with(&field(&rule, "ID")), "{rules}");
    assert_eq!(site.ok("acl binding-rule list -method other").await, "");

    // If the login cannot save its token to the sink file, it leaves no token on the server.
    site.fails(&format!("{login} missing/sink"), "Error writing the token").await;
    site.fails(&format!("{login} ."), "is not a regular file").await;
    assert!(!site.ok("acl token list").await.contains("Auth Method"));

    // The sink does not exist yet, but may already be configured as the token file.
    let finished = site.run_as("", &format!("{login} sink -token-file sink")).await;
    finished.assert_output(0, "", "");
    let mode = fs::metadata(site.directory.0.join("sink")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let token = site.ok("acl token read -self -token-file sink").await;
    assert_eq!(field(&token, "Auth Method"), "m");
    for part in ["{\"job\":\"a\"}", "Expiration Time", "web (Datacenters: all)"] {
        assert!(token.contains(part), "{part} in {token}");
    }

    assert_eq!(site.ok("logout -token-file sink").await, "");
    site.fails("acl token read -self -token-file sink", "ACL not found").await;
    // Only a token from a login can log out, and the bootstrap token is none.
    site.fails("logout", "Permission denied").await;

    let deleted = site.ok("acl auth-method delete -name m").await;
    assert_eq!(deleted, "Auth method \"m\" deleted successfully\n");
    assert_eq!(site.ok("acl binding-rule list").await, "");
    site.stop().await;
}

#[tokio::test]
async fn explain_names_the_deciding_rule_and_exits_with_2_if_denied() {
    let site = Site::start().await;
    let allow = r#"key_prefix "a/" { policy = "write" }"#;
    let deny = r#"key "a/x" { policy = "deny" }"#;
    site.ok(&format!("acl policy create -name p -rules '{allow}\n{deny}'")).await;
    let Token { id, secret } = site.create_token("-policy-name p -service-identity web").await;
    let identity_rule = r#"service "web" { policy = "write" }"#;

    // Columns: arguments, exit code, deciding rule, and the source of that rule.
    for (arguments, code, rule, source) in [
        ("key:read a/b", 0, allow, "policy \"p\""),
        ("key:read a/x", 2, deny, "policy \"p\""),
        ("key:write a/ -prefix", 2, deny, "policy \"p\""),
        ("service:write web", 0, identity_rule, "template builtin/service web"),
        ("operator:read", 2, "none applies", "default policy \"deny\""),
    ] {
        let decision = if code == 0 { "allowed" } else { "denied" };
        let expected = format!(
            "Decision:    {decision}\nAccessorID:  {id}\nRule:        {rule}\nSource:      {source}\n"
        );
        let finished = site.run_as(&secret, &format!("acl explain {arguments}")).await;
        finished.assert_output(code, &expected, "");
    }
    site.stop().await;
}

#[tokio::test]
async fn suggested_rules_make_a_policy_that_leaves_nothing_to_suggest() {
    let site = Site::start_with(program(), "allow").await;
    let Token { id, secret } = site.create_token("-description app -service-identity web").await;
    assert_eq!(site.run_as(&secret, "kv put app/a 1").await.code, 0);

    let rules = "key_prefix \"app/\" { policy = \"write\" }\n";
    let suggest = format!("acl suggest -accessor-id {}", &id[..8]);
    eventually(async || site.ok(&suggest).await == rules).await;
    let all = site.ok("acl suggest").await;
    assert!(all.contains(&format!("# {id} app\n{rules}")), "{all}");

    site.ok(&format!("{suggest} | \"$0\" acl policy create -name app -rules -")).await;
    site.ok(&format!("acl token update -accessor-id {id} -append-policy-name app")).await;
    site.ok("acl suggest -reset").await;
    assert_eq!(site.run_as(&secret, "kv put app/b 2").await.code, 0);
    // A missing permission is reported with a delay. Once this later, anonymous write has been
    // reported, the write above would have been reported too.
    assert_eq!(site.run_as("", "kv put marker 1").await.code, 0);
    let marker = "acl suggest -accessor-id anonymous";
    eventually(async || site.ok(marker).await.contains("key \"marker\"")).await;
    let finished = site.run_as(&site.root, &suggest).await;
    finished.assert_output(0, "", "No missing permission has been recorded.\n");
    assert!(site.ok("acl suggest").await.contains(ANONYMOUS_ACCESSOR_ID));
    site.stop().await;
}

#[tokio::test]
async fn other_commands_say_which_permission_is_missing() {
    let site = Site::start().await;
    site.ok("acl policy create -name nothing").await;
    let weak_token = site.create_token("-policy-name nothing").await;

    // Columns of the inner table: command, exit code, and a part of stderr.
    for token in ["", &weak_token.secret] {
        for (line, code, reason) in [
            ("members", 2, "the token lacks node:read"),
            ("catalog nodes", 0, "the token lacks node:read"),
            ("catalog services", 0, "the token lacks service:read"),
            ("status", 1, "lacks permission 'operator:read'"),
            ("explain consul.service.consul", 1, "lacks permission 'service:read'"),
            ("kv get a", 1, "lacks permission 'key:read' on \"a\""),
            ("acl token list", 1, "lacks permission 'acl:read'"),
        ] {
            let finished = site.run_as(token, line).await;
            assert_eq!((finished.code, finished.out.as_str()), (code, ""), "{line}");
            assert!(finished.err.contains(reason), "{line}: {}", finished.err);
        }
    }

    // ACLs are not blamed for a result that is empty for another reason.
    let empty = site.run_as(&site.root, "catalog nodes -service none").await;
    empty.assert_output(0, "", "No nodes match the given query - try expanding your search.\n");
    site.stop().await;
}

#[tokio::test]
async fn history_names_the_author_of_a_change() {
    let site = Site::start().await;
    let Token { id, secret } = site.create_token("-service-identity web").await;
    let registered = site.run_as(&secret, "services register -name web").await;
    assert_eq!(registered.code, 0, "{}", registered.err);
    eventually(async || site.ok("history -service web").await.contains(&id)).await;
    assert!(site.ok("history").await.contains("  Author  "));
    site.stop().await;
}
