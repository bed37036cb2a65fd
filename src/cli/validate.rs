//! `herald validate`: validates configuration files without starting anything.

use anyhow::{Context, Result, bail};

use herald_config::{Config, ConfigError, Flags, Format};

use super::print;

/// Checks that an agent would start from these configuration files and directories. Files that
/// contain only services, checks and watches can be validated on their own, but a health check that
/// refers to a service needs that service's file too.
#[derive(Debug, clap::Parser)]
pub(super) struct Options {
    /// Print nothing if the configuration is valid.
    #[arg(long, num_args = 0..=1, default_value_t = false)]
    quiet: bool,
    /// Format of all files, regardless of extension: hcl or json.
    #[arg(long, value_name = "language")]
    config_format: Option<Format>,
    /// Files and directories to check.
    #[arg(value_hint = clap::ValueHint::AnyPath)]
    files: Vec<std::path::PathBuf>,
}

/// Loads configuration files that may be only a part of an agent's, and validates them.
pub(super) fn load(flags: &Flags) -> Result<Config, ConfigError> {
    let config = Config::load_partial(flags)?;
    config.validate()?;
    Ok(config)
}

pub(super) fn run(options: &Options) -> Result<()> {
    if options.files.is_empty() {
        bail!("Must specify at least one config file or directory");
    }

    let flags =
        Flags { files: options.files.clone(), format: options.config_format, ..Flags::default() };
    let config = load(&flags).context("Config validation failed")?;

    // Warnings are printed even with `-quiet`.
    for warning in &config.warnings {
        eprintln!("{warning}");
    }
    if !options.quiet {
        print("Configuration is valid!\n");
    }
    Ok(())
}
