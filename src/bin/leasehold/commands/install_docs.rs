//! `leasehold install-docs`: installs man pages and shell completions.

use std::fs;
use std::io;
use std::path::Path;

use clap::CommandFactory;
use clap_complete::Shell;

use crate::args::Args;
use crate::failure::{Failure, IO_ERROR, Result};
use crate::output::term;

/// Completion directories, relative to a data directory such as `/usr/local/share`.
const COMPLETIONS: [(Shell, &str); 3] = [
    (Shell::Bash, "bash-completion/completions"),
    (Shell::Zsh, "zsh/site-functions"),
    (Shell::Fish, "fish/vendor_completions.d"),
];

/// Roff source appended to every man page.
const SECTIONS: &str = include_str!("sections.man");

pub(super) fn install_docs(directory: &Path) -> Result<u8> {
    let written = write_all(directory).map_err(|e| {
        let message = format!("failed to write to {}: {e}", directory.display());
        Failure::new(IO_ERROR, message)
    })?;
    term::print(&written)?;
    Ok(0)
}

/// Writes all files and returns their paths, one per line.
fn write_all(directory: &Path) -> io::Result<String> {
    let mut program = Args::command();
    let mut written = Vec::new();
    for (shell, target) in COMPLETIONS {
        let target = directory.join(target);
        fs::create_dir_all(&target)?;
        let file = clap_complete::generate_to(shell, &mut program, "leasehold", target)?;
        written.push(file);
    }
    program.build();
    let target = directory.join("man/man1");
    fs::create_dir_all(&target)?;
    let commands = program.get_subcommands().filter(|c| !c.is_hide_set());
    for page in [&program].into_iter().chain(commands) {
        let name = page.get_display_name().unwrap_or("leasehold").to_owned();
        let mut text = Vec::new();
        clap_mangen::Man::new(page.clone()).render(&mut text)?;
        text.extend_from_slice(SECTIONS.as_bytes());
        let file = target.join(format!("{name}.1"));
        fs::write(&file, text)?;
        written.push(file);
    }
    let lines = written.iter().map(|file| format!("{}\n", file.display()));
    Ok(lines.collect())
}
