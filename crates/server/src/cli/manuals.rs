//! `larder completions` and `larder man`, which are generated from the definition of the command line.

use std::{fs, path::Path};

use clap::CommandFactory;
use clap_complete::Shell;

use super::CommandLine;
use crate::commands::{Failure, print};

pub(super) fn print_completions(shell: Shell) -> Result<(), Failure> {
    // The generator panics if a write fails, so it gets a buffer instead of stdout.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut CommandLine::command(), "larder", &mut script);
    print(&script)
}

pub(super) fn write_man_pages(dir: &Path) -> Result<(), Failure> {
    fs::create_dir_all(dir)
        .and_then(|()| clap_mangen::generate_to(CommandLine::command(), dir))
        .map_err(|error| Failure::failed(format!("the man pages can't be written to {}: {error}", dir.display())))
}
