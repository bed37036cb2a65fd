//! `create`, `read`, `update`, `delete` and `list`, for any kind of object.

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use herald_http_client::{Method, encode};

use super::client::{AclFlags, Key};
use super::format::OutputFlags;
use super::kind::{BINDING_RULE, Kind};
use crate::cli::connection::parameter;
use crate::cli::print;

/// The fields that `update -no-merge` retains, because they identify the object or cannot change.
const PERMANENT_FIELDS: [&str; 7] =
    ["ID", "AccessorID", "Name", "Type", "AuthMethod", "Local", "ExpirationTime"];

/// The flags that set the fields of one kind of object.
pub(super) trait Fields: clap::Args {
    const KIND: Kind;
    /// The flag that selects an object by ID.
    type Id: Selector;
    /// The flag that selects an object by name. An update uses [`Self::name`] instead.
    type Name: Selector;

    /// Returns the value of `-name`.
    fn name(&self) -> Option<&str> {
        None
    }

    /// Changes the fields of `object` for which a flag is given.
    fn apply(&self, object: &mut Value) -> Result<()>;

    /// Rejects a new object that lacks a required flag or is probably a mistake, before it is sent.
    fn check_new(_: &Value) -> Result<()> {
        Ok(())
    }
}

/// A flag that selects an object.
pub(super) trait Selector: clap::Args {
    /// The flag as it is typed, or `None` if the kind has no such flag.
    const FLAG: Option<&'static str>;

    fn value(&self) -> Option<&str>;
}

#[derive(clap::Parser)]
#[command(about = format!("Creates a new {}, and prints it.", F::KIND.noun))]
pub(super) struct Create<F: Fields> {
    #[command(flatten)]
    acl: AclFlags,
    #[command(flatten)]
    output: OutputFlags,
    #[command(flatten)]
    fields: F,
}

pub(super) fn create<F: Fields>(options: &Create<F>) -> Result<()> {
    let mut object = json!({});
    options.fields.apply(&mut object)?;
    F::check_new(&object)?;

    let client = options.acl.client()?;
    let created = client
        .put(F::KIND.path, object)
        .with_context(|| format!("Failed to create new {}", F::KIND.noun))?;
    options.output.print(&F::KIND, &created)
}

#[derive(clap::Parser)]
#[command(about = format!("Prints the selected {}.", F::KIND.noun))]
pub(super) struct Read<F: Fields> {
    #[command(flatten)]
    acl: AclFlags,
    #[command(flatten)]
    output: OutputFlags,
    #[command(flatten)]
    id: F::Id,
    #[command(flatten)]
    name: F::Name,
}

pub(super) fn read<F: Fields>(options: &Read<F>) -> Result<()> {
    let key = key::<F>(&options.id, options.name.value())?;
    let client = options.acl.client()?;
    let Some(object) = client.find(&F::KIND, key)? else {
        let (Key::Id(id_or_name) | Key::Name(id_or_name)) = key;
        bail!("Error {} not found: {id_or_name}", F::KIND.noun);
    };
    options.output.print(&F::KIND, &object)
}

#[derive(clap::Parser)]
#[command(about = format!(
    "Changes the selected {}, and prints it. A field for which no flag is given keeps its value.",
    F::KIND.noun,
))]
pub(super) struct Update<F: Fields> {
    #[command(flatten)]
    acl: AclFlags,
    #[command(flatten)]
    output: OutputFlags,
    #[command(flatten)]
    id: F::Id,
    #[command(flatten)]
    fields: F,
    /// Clear every field for which no flag is given, except the name and what cannot change.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    no_merge: bool,
}

pub(super) fn update<F: Fields>(options: &Update<F>) -> Result<()> {
    let noun = F::KIND.noun;
    let client = options.acl.client()?;
    let key = key::<F>(&options.id, options.fields.name())?;
    let Some(mut object) = client.find(&F::KIND, key)? else {
        bail!("No such {noun} with {key}");
    };
    let id = F::KIND.layout(&object)?.id;

    if let Some(fields) = object.as_object_mut() {
        // The server retains the secret, so it need not cross the network again.
        fields.remove("SecretID");
        if options.no_merge {
            fields.retain(|name, _| PERMANENT_FIELDS.contains(&name.as_str()));
        }
    }
    options.fields.apply(&mut object)?;

    let updated = client
        .put(&path(&F::KIND, &id), object)
        .with_context(|| format!("Error updating {noun} {id:?}"))?;
    options.output.print(&F::KIND, &updated)
}

#[derive(clap::Parser)]
#[command(about = format!("Deletes the selected {}. Fails if it does not exist.", F::KIND.noun))]
pub(super) struct Delete<F: Fields> {
    #[command(flatten)]
    acl: AclFlags,
    #[command(flatten)]
    id: F::Id,
    #[command(flatten)]
    name: F::Name,
}

pub(super) fn delete<F: Fields>(options: &Delete<F>) -> Result<()> {
    let noun = F::KIND.noun;
    let client = options.acl.client()?;
    let key = key::<F>(&options.id, options.name.value())?;
    // Read the object first, because the API reports success for deleting an unknown token. After a
    // mistyped ID, the user would believe that the token is revoked.
    let Some(object) = client.find(&F::KIND, key)? else {
        bail!("Cannot find {noun} to delete: No such {noun} with {key}");
    };

    let id = F::KIND.layout(&object)?.id;
    client
        .send(Method::DELETE, &path(&F::KIND, &id), &Value::Null)
        .with_context(|| format!("Error deleting {noun} {id:?}"))?;
    print(&format!("{} {id:?} deleted successfully\n", capitalize(noun)));
    Ok(())
}

#[derive(clap::Parser)]
#[command(about = format!("Prints every {}.", F::KIND.noun))]
pub(super) struct List<F: Fields> {
    #[command(flatten)]
    acl: AclFlags,
    #[command(flatten)]
    output: OutputFlags,
    #[arg(skip)]
    kind: std::marker::PhantomData<F>,
}

pub(super) fn list<F: Fields>(options: &List<F>) -> Result<()> {
    let list = options.acl.client()?.list(&F::KIND)?;
    options.output.print_list(&F::KIND, &list)
}

/// Prints every binding rule, or those of one auth method.
#[derive(clap::Parser)]
pub(super) struct ListRules {
    #[command(flatten)]
    acl: AclFlags,
    #[command(flatten)]
    output: OutputFlags,
    /// Only the rules of this auth method.
    #[arg(long, value_name = "name")]
    method: Option<String>,
}

pub(super) fn list_rules(options: &ListRules) -> Result<()> {
    let filter = parameter("authmethod", options.method.as_slice());
    let client = options.acl.client()?.with_parameters(filter);
    let list = client.list(&BINDING_RULE)?;
    options.output.print_list(&BINDING_RULE, &list)
}

/// Returns the ID or the name that selects the object. If both are given, the ID selects it, so
/// that an update can use `-name` for the new name.
pub(super) fn key<'a, F: Fields>(id: &'a F::Id, name: Option<&'a str>) -> Result<Key<'a>> {
    if let Some(id) = id.value() {
        return Ok(Key::Id(id));
    }
    if let Some(name) = name
        && !name.is_empty()
    {
        return Ok(Key::Name(name));
    }
    let flags: Vec<&str> = [F::Id::FLAG, F::Name::FLAG].into_iter().flatten().collect();
    bail!("Must specify the {} parameter", flags.join(" or "))
}

fn capitalize(noun: &str) -> String {
    let (initial, rest) = noun.split_at(1);
    format!("{}{rest}", initial.to_uppercase())
}

/// Returns the path of one object below `/v1/acl/`.
fn path(kind: &Kind, id: &str) -> String {
    format!("{}/{}", kind.path, encode(id))
}
