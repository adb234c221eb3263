//! The arguments of `apply` and `edit`.

use std::path::PathBuf;

use clap::Args;

use chinthe_config::CONFIG_FILE;

#[derive(Debug, Args)]
pub(crate) struct ApplyArguments {
    /// The new configuration file
    pub(super) file: PathBuf,
    /// Try the file on each node, and change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
    #[command(flatten)]
    pub(super) rollout: RolloutArguments,
}

/// The options that `apply` and `edit` share.
#[derive(Debug, Args)]
pub(crate) struct RolloutArguments {
    /// Leave this node out; a later `apply` brings it up to date
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    pub(super) without: Vec<String>,
    /// Apply the file even if it cuts clients off, or if a service or a VIP would no longer be served
    #[arg(long)]
    pub(super) force: bool,
    /// The configuration file that is replaced on each node
    #[arg(long, value_name = "FILE", default_value = CONFIG_FILE)]
    pub(super) config: PathBuf,
}
