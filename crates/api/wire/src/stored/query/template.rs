//! Prepared query templates: substitutes the requested name into a definition's strings.

use std::collections::HashMap;

use parking_lot::Mutex;

use herald_types::{Pattern, PatternError};

use super::definition::{PreparedQuery, ServiceQuery};
use crate::Text;

/// The only supported template type.
const PREFIX_MATCH: &str = "name_prefix_match";
/// Maximum number of compiled regular expressions that a server caches.
const MAX_CACHED_PATTERNS: usize = 128;
/// Maximum number of capture groups. Each group adds to the cost of every matching step.
const MAX_GROUPS: usize = 16;

/// An invalid template. No state changed; a retry fails again.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    /// The type is not supported.
    #[error("failed compiling template: Bad Template.Type '{0}'")]
    Type(String),
    /// The regular expression does not compile.
    #[error("failed compiling template: Bad Regexp: {0}")]
    Regexp(#[from] PatternError),
    /// The regular expression has too many capture groups.
    #[error("failed compiling template: Bad Regexp: it has more than {MAX_GROUPS} groups")]
    Groups,
    /// This text has an unknown or unterminated variable.
    #[error(
        "failed compiling template: Bad format '{0}': only ${{name.full}}, ${{name.prefix}}, \
         ${{name.suffix}}, ${{match(N)}} and ${{agent.segment}} are supported"
    )]
    Format(String),
}

/// A cache of compiled regular expressions, since compiling one takes longer than executing a
/// query.
#[derive(Debug, Default)]
pub struct PatternCache(Mutex<HashMap<String, Pattern>>);

impl PatternCache {
    fn compile(&self, expression: &str) -> Result<Pattern, TemplateError> {
        if let Some(pattern) = self.0.lock().get(expression) {
            return Ok(pattern.clone());
        }

        // Compile without holding the lock, so that other queries are not blocked.
        let pattern = Pattern::new(expression)?;
        if pattern.group_count() > MAX_GROUPS {
            return Err(TemplateError::Groups);
        }

        let mut cache = self.0.lock();
        // Clearing is cruder than LRU eviction, but bounds the memory just as well.
        if cache.len() >= MAX_CACHED_PATTERNS {
            cache.clear();
        }
        cache.insert(expression.to_owned(), pattern.clone());
        Ok(pattern)
    }
}

/// Renders a template for `name`, which starts with the template's own name, ignoring case.
///
/// # Errors
/// [`TemplateError`].
pub fn render(
    query: &mut PreparedQuery<'_>,
    name: &str,
    patterns: &PatternCache,
) -> Result<(), TemplateError> {
    if query.template.kind != PREFIX_MATCH {
        return Err(TemplateError::Type(query.template.kind.to_string()));
    }

    let groups = match &*query.template.regexp {
        "" => Vec::new(),
        expression => patterns.compile(expression)?.groups(name),
    };
    let variables = Variables { name, prefix: &query.name, groups };
    for text in templated_strings(&mut query.service).filter(|text| text.contains("${")) {
        let Some(output) = variables.substitute(text) else {
            return Err(TemplateError::Format(text.to_string()));
        };
        *text = output.into();
    }

    // Filter after substitution, because a variable may expand to an empty string.
    if query.template.remove_empty_tags
        && let Some(tags) = &mut query.service.tags
    {
        tags.retain(|tag| !tag.is_empty());
    }
    Ok(())
}

/// Returns the strings in which variables are substituted. Map keys are excluded.
fn templated_strings<'s, 'a>(
    service: &'s mut ServiceQuery<'a>,
) -> impl Iterator<Item = &'s mut Text<'a>> {
    let failover = &mut service.failover;
    let scalars = [&mut service.service, &mut service.near, &mut service.peer];
    let lists = [&mut service.tags, &mut service.ignored_checks, &mut failover.datacenters];
    let maps = [&mut service.node_meta, &mut service.service_meta];

    // The first `flatten` of each line skips the lists and maps that are nil.
    let list_items = lists.into_iter().flatten().flatten();
    let map_values = maps.into_iter().flatten().flat_map(|map| &mut map.0).map(|(_, value)| value);
    let targets = failover.targets.iter_mut().flatten();
    let target_names = targets.flat_map(|target| [&mut target.peer, &mut target.datacenter]);

    scalars.into_iter().chain(list_items).chain(map_values).chain(target_names)
}

/// The values of the template variables for one name.
struct Variables<'a> {
    name: &'a str,
    prefix: &'a str,
    /// The capture groups of the template's regular expression; empty if it does not match.
    groups: Vec<&'a str>,
}

impl Variables<'_> {
    /// Replaces each `${…}` in `text`; `$${` is an escaped `${`. Returns `None` if a variable is
    /// unknown or unterminated.
    fn substitute(&self, mut text: &str) -> Option<String> {
        let mut output = String::new();
        while let Some((before, after)) = text.split_once("${") {
            output.push_str(before);
            // In the escape `$${`, the first `$` is the end of `before` and already in the output,
            // so only the brace is missing.
            let (value, rest) = if before.ends_with('$') {
                ("{", after)
            } else {
                let (variable, rest) = after.split_once('}')?;
                (self.value(variable.trim())?, rest)
            };
            output.push_str(value);
            // Continue after the variable: substituted values come from the client and are never
            // expanded.
            text = rest;
        }
        Some(output + text)
    }

    fn value(&self, variable: &str) -> Option<&str> {
        Some(match variable {
            "name.full" => self.name,
            "name.prefix" => self.prefix,
            "name.suffix" => self.name.get(self.prefix.len()..).unwrap_or_default(),
            // herald has no network segments.
            "agent.segment" => "",
            call => {
                let argument = call.strip_prefix("match(")?.strip_suffix(')')?;
                self.group(argument.trim().parse().ok()?)
            }
        })
    }

    /// Returns a capture group. A group that does not exist is empty rather than an error.
    fn group(&self, number: i64) -> &str {
        let Ok(position) = usize::try_from(number) else {
            return "";
        };
        self.groups.get(position).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Renders `text` as the service name of a template called `geo-`.
    fn rendered(text: &str, name: &str) -> Result<String, TemplateError> {
        let mut query = PreparedQuery { name: "geo-".into(), ..PreparedQuery::default() };
        query.template.kind = PREFIX_MATCH.into();
        query.template.regexp = "^geo-([a-z]+)(-(.+))?$".into();
        query.service.service = text.into();
        render(&mut query, name, &PatternCache::default())?;
        Ok(query.service.service.into_owned())
    }

    #[test]
    fn variables_take_their_values_from_the_name() {
        // Each case is the template text, the requested name and the result.
        for (text, name, expected) in [
            ("${name.prefix}|${ name.full }", "geo-db", "geo-|geo-db"),
            ("${match(0)} ${match(1)} ${match(3)}", "geo-db-a", "geo-db-a db a"),
            // A group that has not matched or does not exist is empty, and so is the segment.
            ("<${match(3)}${match(9)}${match(-1)}${agent.segment}>", "geo-db", "<>"),
            // The name does not match the regular expression.
            ("<${match(0)}>", "geo-1", "<>"),
            // `$${` is an escape.
            ("$a $${b} }", "geo-db", "$a ${b} }"),
            // A substituted value is not expanded again.
            ("${name.suffix}", "geo-${name.full}", "${name.full}"),
        ] {
            assert_eq!(rendered(text, name).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn capture_groups_are_limited() {
        let error = |groups| PatternCache::default().compile(&"(a)".repeat(groups)).err();
        assert_eq!(error(16), None);
        assert_eq!(error(17), Some(TemplateError::Groups));
    }

    #[test]
    fn prefix_is_stripped_case_insensitively() {
        assert_eq!(rendered("${name.suffix}", "GEO-DB").unwrap(), "DB");
    }

    #[test]
    fn unknown_variables_and_functions_are_errors() {
        for text in ["${name}", "${name.full", "${match(a)}", "${lower(name.full)}", "${}"] {
            assert_eq!(rendered(text, "geo-"), Err(TemplateError::Format(text.to_owned())));
        }
    }
}
