//! Generates the tables of `docs/configuration.md`.
//!
//! The names of the accepted settings and their ranges come from the code that reads the
//! configuration. The descriptions, the defaults and whether a setting is reloadable come from the
//! invocations of the `keys!` macro, which declares each component's settings.

#![expect(clippy::unwrap_used, reason = "only tests call this")]

mod definitions;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use itertools::Itertools as _;

use herald_document::keys::{Description, Keys as _};
use herald_document::page::{assert_sections, table};
use herald_document::shape::Shape;
use herald_document::snake_case;
use herald_runtime::log::FileConfig;
use herald_types::duration::{self, SignedDuration};

use super::identity::{HostSettings, Identity};
use super::{Config, assemble};

/// Value shapes by setting path, such as `ports.dns`.
type Shapes = BTreeMap<String, Shape>;
/// Flag names by the setting they correspond to.
type FlagNames = BTreeMap<&'static str, &'static str>;

/// Asserts that `docs/configuration.md` is up to date and mentions every setting that the agent
/// accepts.
///
/// # Panics
/// The page is out of date, or lacks a setting.
pub fn assert_current(flags: &FlagNames) {
    // A shape describes the values that a setting accepts. It is inferred by running the code that
    // reads the configuration.
    let keys = flatten("", &Shape::infer(|node| assemble::read(&node)));
    let parts = [
        ("keys", key_tables(&keys, flags)),
        ("service", definitions::fields(&keys["service"], definitions::SERVICE)),
        ("check", definitions::fields(&keys["check"], definitions::CHECK)),
        ("watch", definitions::fields(&keys["watches"], definitions::WATCH)),
        ("refused", names(&keys, &Shape::Unsupported)),
        ("ignored", names(&keys, &Shape::Any)),
    ];
    let page = assert_sections("configuration.md", &parts);
    for key in keys.keys() {
        assert!(page.contains(&format!("`{key}`")), "the page is missing {key}");
    }
}

/// Lists the settings of an object and its nested objects, each prefixed with `prefix`.
fn flatten(prefix: &str, shape: &Shape) -> Shapes {
    let Shape::Object(fields) = shape else {
        return [(prefix.trim_end_matches('.').to_owned(), shape.clone())].into();
    };
    let nested = fields.iter().flat_map(|(name, shape)| {
        let name = snake_case(name);
        flatten(&format!("{prefix}{name}."), shape)
    });
    nested.collect()
}

/// Lists the settings that have the shape `wanted`.
fn names(keys: &Shapes, wanted: &Shape) -> String {
    let found = keys.iter().filter(|(_, shape)| *shape == wanted);
    found.map(|(key, _)| format!("`{key}`")).join(",\n")
}

/// Describes the settings of an agent with every component enabled and at its defaults.
pub(super) fn descriptions() -> Vec<Description> {
    let host = HostSettings {
        node: "node".parse().ok(),
        bind: Ipv4Addr::LOCALHOST.into(),
        ..HostSettings::default()
    };
    // Development mode needs no `data_dir`.
    let development = true;
    let identity = host.identity(development).unwrap();
    // Build the configuration for a server, because only a server has every component. But describe
    // the default identity, in which `server` is not forced to true.
    let server = Identity { server: true, ..identity.clone() };
    let config = Config { identity, ..Config::new(&host, &server) };
    [HostSettings::default().describe(), FileConfig::default().describe(), config.describe()]
        .concat()
}

/// Renders one table for the top-level settings and one per section.
fn key_tables(keys: &Shapes, flags: &FlagNames) -> String {
    let mut sections = BTreeMap::<_, Vec<_>>::new();
    let by_names = descriptions().into_iter().into_group_map_by(|description| description.names);
    for (joined_names, descriptions) in by_names {
        let names = joined_names.split('|').collect_vec();
        // A setting with one name per gossip pool (`lan|wan`) has one description per pool, and
        // each description gets its own row. For any other setting, all names share one row.
        let names_per_row = names.len() / descriptions.len();
        for (row_names, description) in names.chunks(names_per_row).zip(&descriptions) {
            let section = row_names[0].split_once('.').map(|(section, _)| section);
            let rows = sections.entry(section).or_default();
            rows.push(row(row_names, description, keys, flags));
        }
    }

    let mut tables = Vec::new();
    for (section, mut rows) in sections {
        let title = match section {
            Some(name) => format!("In `{name}`"),
            None => "Top level".to_owned(),
        };
        // Ignore the backticks when sorting, so that `check` comes before `check_update_interval`.
        rows.sort_by_key(|row| row[0].replace('`', " "));
        let headings = ["key", "meaning", "value", "default", "change requires"];
        tables.push(format!("### {title}\n\n{}", table(headings, rows)));
    }
    tables.join("\n")
}

/// Builds the table row of the setting with these `names`: its spellings, meaning, accepted values
/// and default, and whether a change requires a reload or a restart.
fn row(names: &[&str], key: &Description, keys: &Shapes, flags: &FlagNames) -> [String; 5] {
    let name = names[0];
    assert!(!key.doc.is_empty(), "{name} has no doc comment");
    assert!(!key.doc.contains("[`"), "{name} has a link to Rust code");

    let mut labels = names.iter().map(|name| format!("`{name}`")).collect_vec();
    // TLS settings can also be written inside the `tls` block.
    for path in keys.keys() {
        if path.starts_with("tls.") && path.ends_with(&format!(".{name}")) {
            labels.push(format!("`{path}`"));
        }
    }
    if let Some(flag) = flags.get(name) {
        labels.push(format!("flag `-{flag}`"));
    }

    let values = values(&keys[name]);
    // If the doc comment states a default, show that instead of the field's actual value, which may
    // depend on the host.
    let (meaning, default) = match key.doc.split_once(" Default: ") {
        Some((meaning, default)) => (meaning, default.trim_end_matches('.').to_owned()),
        None => (&*key.doc, default(&key.value, &values)),
    };
    let change = if key.reloads { "reload" } else { "restart" };
    [labels.join("<br>"), meaning.into(), values, default, change.into()]
}

/// Describes in words which values a setting accepts.
fn values(shape: &Shape) -> String {
    match shape {
        Shape::Scalar(kind) => kind
            .replace(" as a string", "")
            .replace(&format!(" from {} to {}", i64::MIN, i64::MAX), "")
            .replace(&format!(" to {}", i64::MAX), " up"),
        Shape::List(item) => format!("a list, each {}", values(item)),
        Shape::Map(value) => format!("a map, each value {}", values(value))
            .replace(", each value a list, each a string", " of lists of strings"),
        Shape::Object(_) => "an object".to_owned(),
        Shape::Any | Shape::Unsupported => "any".to_owned(),
    }
}

/// Converts a field's `Debug` output into the value that an operator would write. `values` is the
/// description of the values that the setting accepts.
fn default(debug: &str, values: &str) -> String {
    // `Some(8500)` is 8500, and `Datacenter("dc1")` is dc1.
    let inner = debug.rsplit('(').next().unwrap_or(debug);
    let bare = inner.trim_matches(['"', '[', ']', '{', '}', ')']);
    if bare.is_empty() || bare == "None" {
        return "none".to_owned();
    }

    let text = match duration::parse(bare) {
        Ok(SignedDuration::NonNegative(time)) if values.starts_with("a duration") => {
            let text = duration::format(time);
            // Shorten Go's `1h0m0s` to `1h`.
            text.replace("m0s", "m").replace("h0m", "h")
        }
        // The field is a `Duration`, but the setting takes a number of seconds.
        Ok(SignedDuration::NonNegative(time)) => time.as_secs().to_string(),
        _ => bare.to_lowercase(),
    };
    format!("`{text}`")
}
