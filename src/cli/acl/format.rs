//! Prints objects in the layout that scripts written for Consul parse, or as JSON.

use anyhow::Result;
use itertools::Itertools as _;
use serde_json::Value;

use herald_hooks::watch::to_pretty_json;

use super::kind::Kind;
use super::layout::{INDENT, Layout, Line};
use crate::cli::data::print_line;
use crate::cli::output::FormatFlag;
use crate::cli::text::items;

/// The flags of the commands that print objects.
#[derive(Debug, clap::Args)]
pub(super) struct OutputFlags {
    #[command(flatten)]
    pub(super) format: FormatFlag,
    /// Also show the content hash and the Raft indexes.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    meta: bool,
}

/// Prints `value` with `-format=json`, indented as Consul does, and otherwise the text that `pretty`
/// returns. Adds a newline, unless there is nothing to print.
pub(super) fn print_as(
    format: FormatFlag,
    value: &Value,
    pretty: impl FnOnce() -> Result<String>,
) -> Result<()> {
    let text = if format.is_json() { to_pretty_json(value)? } else { pretty()? };
    if text.is_empty() {
        return Ok(());
    }
    print_line(text.as_bytes())
}

impl OutputFlags {
    pub(super) fn print(&self, kind: &Kind, object: &Value) -> Result<()> {
        print_as(self.format, object, || Ok(self.describe(&kind.layout(object)?)))
    }

    pub(super) fn print_list(&self, kind: &Kind, list: &Value) -> Result<()> {
        print_as(self.format, list, || self.describe_list(kind, items(list)))
    }

    /// Formats one object with all its fields.
    pub(super) fn describe(&self, layout: &Layout) -> String {
        let omitted_label = None;
        let lines = self.lines(layout, omitted_label).join("\n");
        format!("{lines}\n{}", layout.appendix.as_deref().unwrap_or_default())
    }

    fn describe_list(&self, kind: &Kind, objects: &[Value]) -> Result<String> {
        let layouts: Vec<Layout> =
            objects.iter().map(|object| kind.layout(object)).try_collect()?;
        // Objects without a heading are set apart by a blank line instead.
        let has_headings = layouts.iter().any(|layout| layout.heading.is_some());
        let separator = if has_headings { "" } else { "\n" };
        Ok(layouts.iter().map(|layout| self.describe_in_list(layout)).join(separator))
    }

    /// Formats one object of a list. If it has a heading, its other fields are indented below that.
    fn describe_in_list(&self, layout: &Layout) -> String {
        let Some(heading) = layout.lines.iter().find(|line| Some(line.label) == layout.heading)
        else {
            return self.describe(layout);
        };

        let mut lines = vec![format!("{}:\n", heading.value)];
        for line in self.lines(layout, layout.heading) {
            lines.push(format!("{INDENT}{line}\n"));
        }
        lines.concat()
    }

    /// Formats the single-line fields, followed by the grants. Skips the field whose label is
    /// `omitted_label`.
    fn lines(&self, layout: &Layout, omitted_label: Option<&str>) -> Vec<String> {
        let meta: &[Line] = if self.meta { &layout.meta } else { &[] };
        let width = layout.value_column;
        let mut lines = Vec::new();
        for line in layout.lines.iter().chain(meta) {
            if omitted_label == Some(line.label) {
                continue;
            }
            if line.is_shown_if_empty || !line.value.is_empty() {
                let label = format!("{}:", line.label);
                lines.push(format!("{label:width$}{}", line.value));
            }
        }
        lines.extend_from_slice(&layout.grants);
        lines
    }
}
