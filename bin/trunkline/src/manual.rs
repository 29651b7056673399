//! Shell completions and man pages, generated from the definition of the command line.

use std::io::Write as _;
use std::path::PathBuf;
use std::{fs, io};

use anyhow::{Context as _, Result};
use clap::{Args, Command};
use clap_complete::Shell;

/// Print a completion script for a shell
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    source <(trunkline completions bash)\n  \
    trunkline completions fish > ~/.config/fish/completions/trunkline.fish")]
pub(crate) struct Completions {
    /// The shell that will load the script
    shell: Shell,
}

impl Completions {
    pub(crate) fn print(self, mut command: Command) -> Result<()> {
        // `generate` panics if a write fails, for example on a closed pipe, so it writes to memory.
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command, "trunkline", &mut script);
        io::stdout().write_all(&script).context("cannot write to standard output")
    }
}

/// Write a man page for each command into a directory
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  trunkline man-pages ~/.local/share/man/man1")]
pub(crate) struct ManPages {
    /// The directory for the pages; created if it does not exist
    directory: PathBuf,
}

impl ManPages {
    pub(crate) fn write(self, command: Command) -> Result<()> {
        fs::create_dir_all(&self.directory)
            .and_then(|()| clap_mangen::generate_to(command, &self.directory))
            .with_context(|| format!("cannot write man pages to {}", self.directory.display()))
    }
}
