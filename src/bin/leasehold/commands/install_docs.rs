//! `leasehold install-docs`: installs man pages and shell completions.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use clap::{Command, CommandFactory};
use clap_complete::Shell;
use clap_mangen::Man;

use crate::args::{Args, examples, help};
use crate::failure::{Failure, IO_ERROR, Result};
use crate::output::term;

/// Completion directories, relative to a data directory such as `/usr/local/share`.
const COMPLETIONS: [(Shell, &str); 3] = [
    (Shell::Bash, "bash-completion/completions"),
    (Shell::Zsh, "zsh/site-functions"),
    (Shell::Fish, "fish/vendor_completions.d"),
];

/// Roff source that describes how a command runs under a lock.
const SECTIONS: &str = include_str!("sections.man");

/// Roff source that describes the schedules and retries of `once`.
const JOB_SECTIONS: &str = include_str!("jobs.man");

pub(super) fn install_docs(directory: &Path) -> Result<u8> {
    let paths = write_all(directory).map_err(|e| {
        let message = format!("failed to write to {}: {e}", directory.display());
        Failure::new(IO_ERROR, message)
    })?;
    term::print(&paths)?;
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
    let mut program = help::outline().disable_help_subcommand(true);
    program.build();
    let target = directory.join("man/man1");
    fs::create_dir_all(&target)?;
    for page in [&program].into_iter().chain(program.get_subcommands()) {
        let name = page.get_display_name().unwrap_or("leasehold");
        let text = man_page(page)?;
        let file = target.join(format!("{name}.1"));
        fs::write(&file, text)?;
        written.push(file);
    }
    let lines = written.iter().map(|file| format!("{}\n", file.display()));
    Ok(lines.collect())
}

/// Returns the roff source of a command's man page.
fn man_page(command: &Command) -> io::Result<Vec<u8>> {
    let source = concat!("leasehold ", env!("CARGO_PKG_VERSION"));
    let man = Man::new(with_notes_in_description(command)).source(source);
    // Hyphenation would split flags and variables. `HY` keeps the man macros from restoring it.
    let mut page = b".nr HY 0\n.nh\n".to_vec();
    man.render(&mut page)?;
    if ["leasehold", "once"].contains(&command.get_name()) {
        page.extend_from_slice(JOB_SECTIONS.as_bytes());
    }
    if ["leasehold", "run", "once"].contains(&command.get_name()) {
        page.extend_from_slice(SECTIONS.as_bytes());
    }

    writeln!(page, ".SH EXAMPLES")?;
    for (task, script) in examples::of(command) {
        writeln!(page, ".PP\n{}:\n.PP\n.RS 4\n.nf", escape(task))?;
        writeln!(page, "{}\n.fi\n.RE", escape(script))?;
    }
    if !command.has_subcommands() {
        writeln!(page, ".SH \"SEE ALSO\"")?;
        writeln!(
            page,
            r"\fBleasehold\fR(1) lists all connection options and exit codes."
        )?;
    }
    Ok(page)
}

/// Moves the text that follows the options, which would otherwise get a section named EXTRA.
fn with_notes_in_description(command: &Command) -> Command {
    let about = command.get_long_about().or(command.get_about());
    let (Some(about), Some(notes)) = (about, command.get_after_help()) else {
        return command.clone();
    };
    let description = format!("{about}\n\n{notes}");
    command.clone().long_about(description).after_help(None)
}

/// Escapes `text` so that roff prints the ASCII characters that a shell expects.
fn escape(text: &str) -> String {
    let text = text.replace('\\', r"\e").replace('-', r"\-");
    let text = text.replace('\'', r"\(aq").replace('~', r"\(ti");
    // A line that starts with a period would be a request.
    format!(r"\&{}", text.replace('\n', "\n\\&"))
}
