//! The schemas that `Body:` and `Answer:` lines in handler comments refer to.

use serde_json::{Value as Json, json};

use herald_acl::object as acl;
use herald_api::methods::acl::{LoginRequest, ReplicationStatus, Suggestion};
use herald_api::methods::coordinate::{CoordinateUpdate, DatacenterRecord};
use herald_api::methods::operator;
use herald_api::methods::query::PreparedQuery;
use herald_api::methods::session::SessionRecord;
use herald_api::methods::txn::TxnReply;
use herald_api::wire::schema::{NamedSchemas, Schema as _, list, map, optional, reference};
use herald_api::wire::{self, DeregisterRequest, RegisterRequest};
use herald_document::shape::Shape;
use herald_document::{self as document, Dialect};
use herald_reports::console;

use crate::endpoints::acl::objects::ObjectBody;
use crate::endpoints::acl::{AgentTokenBody, BootstrapBody};
use crate::endpoints::agent::body::{CheckBody, ServiceBody, UpdateBody};
use crate::endpoints::keyring::KeyBody;
use crate::endpoints::prometheus::TargetGroup;
use crate::endpoints::session::SessionBody;
use crate::endpoints::txn::TxnBody;
use crate::request_body::ApiBody;

/// Returns the schemas of request bodies, response rows and their nested records.
pub(super) fn named_schemas() -> NamedSchemas {
    let mut named = NamedSchemas::from([
        ("AgentTokenBody", body::<AgentTokenBody>()),
        ("AuthMethodBody", body::<ObjectBody<acl::AuthMethod>>()),
        ("AutopilotBody", body::<operator::AutopilotChange>()),
        ("BindingRuleBody", body::<ObjectBody<acl::BindingRule>>()),
        ("BootstrapBody", body::<BootstrapBody>()),
        ("LoginBody", body::<LoginRequest<'_>>()),
        ("PolicyBody", body::<ObjectBody<acl::Policy>>()),
        ("RoleBody", body::<ObjectBody<acl::Role>>()),
        ("TemplateVariablesBody", body::<acl::TemplateVariables>()),
        ("TokenBody", body::<ObjectBody<acl::Token>>()),
        ("CheckBody", body::<CheckBody>()),
        ("CoordinateUpdate", body::<CoordinateUpdate<'_>>()),
        ("DeregisterRequest", body::<DeregisterRequest<'_>>()),
        ("KeyBody", body::<KeyBody>()),
        ("PreparedQueryBody", body::<PreparedQuery<'_>>()),
        ("RegisterRequest", body::<RegisterRequest<'_>>()),
        ("ServiceBody", body::<ServiceBody>()),
        ("SessionBody", body::<SessionBody>()),
        // `TxnBody` wraps the list of operations in the field `Ops`. Take the schema of one item.
        ("TxnOperationBody", body::<TxnBody>()["properties"]["Ops"]["items"].clone()),
        ("UpdateBody", body::<UpdateBody>()),
    ]);

    // Each call adds the schema of a response type, and those of the records nested in it.
    acl::AuthMethod::schema(&mut named);
    acl::BindingRule::schema(&mut named);
    acl::Policy::schema(&mut named);
    acl::Role::schema(&mut named);
    acl::Token::schema(&mut named);
    herald_api::methods::changes::HealthChanges::schema(&mut named);
    ReplicationStatus::schema(&mut named);
    Suggestion::schema(&mut named);
    wire::AgentService::schema(&mut named);
    wire::CheckServiceNode::schema(&mut named);
    wire::NodeServiceList::schema(&mut named);
    wire::NodeServices::schema(&mut named);
    wire::NodeInfo::schema(&mut named);
    console::CatalogSummary::schema(&mut named);
    console::LockHolder::schema(&mut named);
    console::NodeHealth::schema(&mut named);
    console::Overview::schema(&mut named);
    console::ServiceSummary::schema(&mut named);
    operator::AutopilotConfig::schema(&mut named);
    operator::Summary::schema(&mut named);
    PreparedQuery::schema(&mut named);
    wire::ServiceNode::schema(&mut named);
    DatacenterRecord::schema(&mut named);
    SessionRecord::schema(&mut named);
    TargetGroup::schema(&mut named);
    TxnReply::schema(&mut named);
    named
}

/// Builds an `OpenAPI` content map from a description such as `list of Node`.
pub(super) fn content(type_description: &str, named: &NamedSchemas) -> Json {
    match type_description {
        "text" => json!({"text/plain": {"schema": {"type": "string"}}}),
        "bytes" => json!({"application/octet-stream": {}}),
        _ => json!({"application/json": {"schema": schema(type_description, named)}}),
    }
}

/// Translates a type description such as `list of Node` into a JSON schema.
fn schema(kind: &str, named: &NamedSchemas) -> Json {
    let inner = |rest: &str| schema(rest.trim_start_matches("of "), named);
    match kind.split_once(' ').unwrap_or((kind, "")) {
        ("list", rest) => list(&inner(rest)),
        ("map", rest) => map(&inner(rest)),
        ("optional", rest) => optional(&inner(rest)),
        ("object", _) => json!({"type": "object", "description": "Its fields are not described."}),
        ("string" | "boolean", _) => json!({"type": kind}),
        _ if named.contains_key(kind) => reference(kind),
        _ => panic!("{kind} is not among the named schemas"),
    }
}

/// Returns the schema of the request body `T`, inferred from the code that decodes it.
fn body<T: ApiBody>() -> Json {
    let shape = Shape::infer(|node| document::read(node, T::DIALECT, T::READER));
    let mut schema = shape_schema(&shape);
    schema["description"] = json!(match T::DIALECT {
        Dialect::StrictBody => "Field names are case-insensitive. Unknown fields are rejected.",
        _ => "Field names are case-insensitive. Unknown fields are ignored.",
    });
    schema
}

/// Translates the shape that a body's reader accepts into a JSON schema.
fn shape_schema(shape: &Shape) -> Json {
    match shape {
        Shape::Any | Shape::Unsupported => json!({}),
        Shape::List(item) => list(&shape_schema(item)),
        Shape::Map(value) => map(&shape_schema(value)),
        Shape::Object(fields) => {
            let fields = fields.iter().map(|(name, shape)| (*name, shape_schema(shape)));
            json!({"type": "object", "properties": fields.collect::<Json>()})
        }
        Shape::Scalar(kind) => match kind.as_str() {
            "a string" => json!({"type": "string"}),
            "a number" => json!({"type": "number"}),
            "true or false" => json!({"type": "boolean"}),
            _ if kind.starts_with("an integer") => json!({"type": "integer", "description": kind}),
            _ if kind.starts_with("a duration") => {
                json!({"type": ["string", "integer"], "description": kind})
            }
            _ => panic!("{kind} has no schema"),
        },
    }
}
