//! `herald acl`, `herald login` and `herald logout`.
//!
//! An object is a token, a policy, a role, an auth method or a binding rule. Updates and
//! `-format=json` handle an object as a JSON value, which retains the fields that this version does
//! not know. For any other use, the object is decoded as the server's type.
//!
//! - `kind` names the server's type for each kind of object.
//! - `layout` converts those types to text.
//! - `objects` has the commands that all kinds share. They are generic over the flags of a kind.
//! - `fields` and `token` define those flags.
//!
//! **Invariant**: a secret is printed only as part of a requested token, never in an error.

mod client;
mod explain;
mod fields;
mod format;
mod grants;
mod kind;
mod layout;
mod login;
mod objects;
mod setup;
mod template;
mod token;

pub(super) use self::explain::report_missing_permission;
use self::fields::{AuthMethod, BindingRule, Policy, Role};
pub(super) use self::login::{LoginOptions, LogoutOptions, login, logout};
use self::objects::{Create, Delete, List, Read, Update, create, delete, list, read, update};
use self::token::{NewToken, Token};
use super::{Command, commands};

pub(super) const COMMANDS: [Command; 10] = commands! {
    "auth-method" => [AUTH_METHOD, "Manages auth methods, which say whose JWTs can log in."]:
        "Manages auth methods",
    "binding-rule" => [BINDING_RULE, "Manages binding rules, which say what a login is granted."]:
        "Manages binding rules",
    "bootstrap" => setup::bootstrap(setup::BootstrapOptions): "Creates the first management token",
    "explain" => explain::explain(explain::ExplainOptions):
        "Shows the rule that decides whether a token has a permission",
    "policy" => [POLICY, "Manages policies, which are named sets of rules."]: "Manages policies",
    "role" => [ROLE, "Manages roles, which are named sets of policies and identities."]:
        "Manages roles",
    "set-agent-token" => setup::set_agent_token(setup::AgentTokenOptions):
        "Sets a token that an agent uses itself",
    "suggest" => explain::suggest(explain::SuggestOptions):
        "Prints the rules that tokens would need under default deny",
    "templated-policy" => [template::COMMANDS, "Shows the built-in templated policies."]:
        "Shows templated policies",
    "token" => [TOKEN, "Manages tokens."]: "Manages tokens",
};

const AUTH_METHOD: [Command; 5] = commands! {
    "create" => create(Create<AuthMethod>): "Creates an auth method",
    "delete" => delete(Delete<AuthMethod>): "Deletes an auth method, with its binding rules and tokens",
    "list" => list(List<AuthMethod>): "Lists auth methods",
    "read" => read(Read<AuthMethod>): "Shows an auth method",
    "update" => update(Update<AuthMethod>): "Changes an auth method",
};

const BINDING_RULE: [Command; 5] = commands! {
    "create" => create(Create<BindingRule>): "Creates a binding rule",
    "delete" => delete(Delete<BindingRule>): "Deletes a binding rule",
    "list" => objects::list_rules(objects::ListRules): "Lists binding rules",
    "read" => read(Read<BindingRule>): "Shows a binding rule",
    "update" => update(Update<BindingRule>): "Changes a binding rule",
};

const POLICY: [Command; 5] = commands! {
    "create" => create(Create<Policy>): "Creates a policy",
    "delete" => delete(Delete<Policy>): "Deletes a policy",
    "list" => list(List<Policy>): "Lists policies",
    "read" => read(Read<Policy>): "Shows a policy",
    "update" => update(Update<Policy>): "Changes a policy",
};

const ROLE: [Command; 5] = commands! {
    "create" => create(Create<Role>): "Creates a role",
    "delete" => delete(Delete<Role>): "Deletes a role",
    "list" => list(List<Role>): "Lists roles",
    "read" => read(Read<Role>): "Shows a role",
    "update" => update(Update<Role>): "Changes a role",
};

const TOKEN: [Command; 6] = commands! {
    "clone" => token::clone(token::CloneOptions): "Creates a token with the permissions of another",
    "create" => token::create(NewToken): "Creates a token",
    "delete" => delete(Delete<Token>): "Deletes a token",
    "list" => list(List<Token>): "Lists tokens",
    "read" => token::read(token::ReadOptions): "Shows a token",
    "update" => update(Update<Token>): "Changes a token",
};
