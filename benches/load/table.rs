//! Markdown tables with a row for each metric and a column for each of the programs being compared.

use std::fmt::Display;

use itertools::Itertools;

use crate::stats::{Latencies, Samples};

/// A table. The ratio and target columns are printed only if some row fills them.
pub(crate) struct Table {
    title: String,
    columns: Vec<String>,
    rows: Vec<Row>,
}

/// One metric.
#[derive(Default)]
pub(crate) struct Row {
    title: String,
    cells: Vec<String>,
    /// The value in the first column divided by the value in each of the other columns.
    ratios: String,
    /// The value that the project aims for, or an empty string. It is only printed, never checked.
    target: &'static str,
}

impl Table {
    pub(crate) fn new(title: impl Display, columns: impl IntoIterator<Item: Display>) -> Self {
        Self {
            title: title.to_string(),
            columns: columns.into_iter().map(|name| name.to_string()).collect(),
            rows: Vec::new(),
        }
    }

    pub(crate) fn row(
        &mut self,
        title: impl Display,
        cells: impl IntoIterator<Item: Display>,
    ) -> &mut Row {
        self.rows.push(Row {
            title: title.to_string(),
            cells: cells.into_iter().map(|cell| cell.to_string()).collect(),
            ..Row::default()
        });
        self.rows.last_mut().expect("a row was just added")
    }

    /// Adds the median of a metric for each program, and the ratio of the first program's median to
    /// each of the others.
    pub(crate) fn median<T>(
        &mut self,
        title: impl Display,
        results: &[Samples<T>],
        metric: impl Fn(&T) -> f64,
    ) -> &mut Row {
        let medians: Vec<_> = results.iter().map(|samples| samples.median(&metric)).collect();
        let row = self.row(title, medians.iter().copied().map(format_number));
        if let [first, others @ ..] = medians.as_slice() {
            let ratios = others.iter().map(|other| format_ratio(first / other));
            row.ratios = ratios.format(", ").to_string();
        }
        row
    }

    /// Adds the sum of a count over all rounds for each program.
    pub(crate) fn sum<T>(
        &mut self,
        title: impl Display,
        results: &[Samples<T>],
        metric: impl Fn(&T) -> usize,
    ) -> &mut Row {
        self.row(title, results.iter().map(|samples| samples.sum(&metric)))
    }

    /// Adds a cell "`part` of `whole`" for each program. Both are summed over all rounds.
    pub(crate) fn fraction<T>(
        &mut self,
        title: impl Display,
        results: &[Samples<T>],
        part: impl Fn(&T) -> usize,
        whole: impl Fn(&T) -> usize,
    ) -> &mut Row {
        let cell =
            |samples: &Samples<T>| format!("{} of {}", samples.sum(&part), samples.sum(&whole));
        self.row(title, results.iter().map(cell))
    }

    /// Adds the quantiles of the latencies of all rounds for each program.
    pub(crate) fn latencies<T>(
        &mut self,
        title: impl Display,
        results: &[Samples<T>],
        metric: impl Fn(&T) -> &Latencies,
    ) -> &mut Row {
        let cells = results.iter().map(|samples| samples.latencies(&metric));
        self.row(format!("{title}: p50, p99, max"), cells)
    }

    pub(crate) fn print(&self) {
        let header = Row {
            title: self.title.clone(),
            ratios: format!("{} / {}", self.columns[0], self.columns[1..].join(", ")),
            cells: self.columns.clone(),
            target: "target",
        };
        let headings = self.printed_cells(&header);

        println!();
        println!("| {} |", headings.join(" | "));
        println!("|{}", "---|".repeat(headings.len()));
        for row in &self.rows {
            println!("| {} |", self.printed_cells(row).join(" | "));
        }
    }

    /// Returns the text of `row` in each column that is printed.
    fn printed_cells<'a>(&self, row: &'a Row) -> Vec<&'a str> {
        let mut cells = vec![row.title.as_str()];
        cells.extend(row.cells.iter().map(String::as_str));
        // The last programs may not have been measured for this row.
        let missing = self.columns.len().saturating_sub(row.cells.len());
        cells.extend(std::iter::repeat_n("", missing));

        let has_ratios = self.rows.iter().any(|row| !row.ratios.is_empty());
        if has_ratios {
            cells.push(&row.ratios);
        }
        let has_targets = self.rows.iter().any(|row| !row.target.is_empty());
        if has_targets {
            cells.push(row.target);
        }
        cells
    }
}

impl Row {
    /// Sets the target that is printed beside the results.
    pub(crate) fn target(&mut self, target: &'static str) {
        self.target = target;
    }
}

/// Rounds to about three significant digits, but never drops a digit before the point.
fn format_number(number: f64) -> String {
    let decimals = match number.abs() {
        100.0.. => 0,
        10.0.. => 1,
        _ => 2,
    };
    format!("{number:.decimals$}")
}

/// Rounds to three decimals, or to five if that would leave only one significant digit.
fn format_ratio(ratio: f64) -> String {
    let decimals = if ratio.abs() < 0.01 { 5 } else { 3 };
    format!("{ratio:.decimals$}")
}
