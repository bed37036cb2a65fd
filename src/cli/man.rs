//! `herald man`: manual pages, one for each command.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap_mangen::Man;
use clap_mangen::roff::{Roff, bold, italic, roman};

use super::tree::tree;
use super::{VERSION, examples, print};

/// The roff definition of the apostrophe. `clap_mangen` writes it before each section, but once per
/// page is enough.
const APOSTROPHE: &str = ".ie \\n(.g .ds Aq \\(aq\n.el .ds Aq '\n";

/// Writes one manual page per command into a directory, with names such as herald-members.1.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    /// Directory to write to; created if it does not exist.
    #[arg(value_hint = clap::ValueHint::DirPath)]
    directory: Vec<PathBuf>,
}

pub(super) fn run(options: &Options) -> Result<()> {
    let [directory] = options.directory.as_slice() else {
        bail!("man needs one directory to write to");
    };
    std::fs::create_dir_all(directory)
        .with_context(|| format!("cannot create the directory {}", directory.display()))?;

    let mut root = tree();
    // `build` gives each subcommand its full name, which the page's file name needs.
    root.build();
    let written = write(&root, directory)?;
    print(&format!("Wrote {written} pages to {}\n", directory.display()));
    Ok(())
}

/// Writes the pages of a command and its subcommands, and returns how many it wrote.
fn write(command: &clap::Command, directory: &Path) -> Result<usize> {
    let page = Man::new(command.clone()).source(format!("herald {VERSION}"));
    let path = directory.join(page.get_filename());
    std::fs::write(&path, render(command, &page)?)
        .with_context(|| format!("cannot write {}", path.display()))?;

    // The count includes the page that was just written.
    let mut written = 1;
    for subcommand in command.get_subcommands() {
        written += write(subcommand, directory)?;
    }
    Ok(written)
}

/// Renders one page. `clap_mangen` writes flags with two dashes, which are reduced to one.
fn render(command: &clap::Command, page: &Man) -> Result<String> {
    let mut text = Vec::new();
    page.render_title(&mut text)?;
    page.render_name_section(&mut text)?;
    // clap's own synopsis would list every flag with two dashes.
    synopsis(command).to_writer(&mut text)?;
    page.render_description_section(&mut text)?;
    page.render_options_section(&mut text)?;
    if command.has_subcommands() {
        page.render_subcommands_section(&mut text)?;
    } else {
        examples_section(command).to_writer(&mut text)?;
    }

    let sections = String::from_utf8(text)?.replace(APOSTROPHE, "");
    // In roff, `\fB` starts bold text and `\-` is a dash.
    let with_single_dashes = sections.replace(r"\fB\-\-", r"\fB\-");
    Ok(format!("{APOSTROPHE}{with_single_dashes}"))
}

fn synopsis(command: &clap::Command) -> Roff {
    let name = command.get_bin_name().unwrap_or(command.get_name());
    let mut line = vec![bold(name), roman(" ")];
    if command.has_subcommands() {
        line.extend([italic("command"), roman(" ")]);
    }
    line.push(roman("[options]"));
    for argument in command.get_positionals() {
        line.push(roman(format!(" [{}...]", argument.get_id())));
    }
    let mut roff = Roff::new();
    roff.control("SH", ["SYNOPSIS"]).text(line);
    roff
}

fn examples_section(command: &clap::Command) -> Roff {
    let name = command.get_bin_name().unwrap_or(command.get_name());
    let mut roff = Roff::new();
    // Between `nf` and `fi`, roff keeps the lines as they are.
    roff.control("SH", ["EXAMPLES"]).control("nf", []);
    for line in examples::for_command(name).lines() {
        roff.text([roman(line)]);
    }
    roff.control("fi", []);
    roff
}
