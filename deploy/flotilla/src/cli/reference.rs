//! `flotilla completions` and `flotilla man`: shell completions and manual pages, generated from the
//! definitions of all commands.

use std::io::Write as _;
use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Command};
use clap_complete::Shell;
use clap_mangen::Man;
use flotilla_cli::terminal;

/// Arguments of `flotilla completions`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla completions bash > /etc/bash_completion.d/flotilla
  flotilla completions zsh > /usr/local/share/zsh/site-functions/_flotilla
  flotilla completions fish > ~/.config/fish/completions/flotilla.fish

New shells load the file. It completes commands, options, and the allowed values of options.")]
pub struct CompletionsArgs {
    /// Shell
    #[arg(value_enum)]
    shell: Shell,
}

/// Arguments of `flotilla man`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla man > flotilla.1
  flotilla man collections create > flotilla-collections-create.1
  flotilla man --dir /usr/local/share/man/man1     the pages of all commands, for `man flotilla-import`")]
pub struct ManArgs {
    /// Command to describe [default: the program itself]
    #[arg(value_name = "COMMAND")]
    command: Vec<String>,
    /// Write the pages of all commands to this folder
    #[arg(long, value_name = "FOLDER", conflicts_with = "command")]
    dir: Option<PathBuf>,
}

impl CompletionsArgs {
    /// Prints the completion script for `program`.
    pub fn run(self, mut program: Command) -> anyhow::Result<()> {
        let name = program.get_name().to_owned();
        // The generator panics if it cannot write, for example into a closed pipe.
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut program, name, &mut script);
        Ok(terminal::stdout().write_all(&script)?)
    }
}

impl ManArgs {
    /// Prints one page of the manual of `program`, or writes all pages to a folder.
    pub fn run(self, mut program: Command) -> anyhow::Result<()> {
        if let Some(dir) = &self.dir {
            let written = std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(program, dir));
            return written.with_context(|| format!("--dir {}", dir.display()));
        }
        program.build();
        let mut command = &program;
        for word in &self.command {
            command = command
                .find_subcommand(word)
                .with_context(|| format!("`{}` has no command `{word}`", command.get_name()))?;
        }
        let mut page = Vec::new();
        Man::new(command.clone()).render(&mut page)?;
        Ok(terminal::stdout().write_all(&page)?)
    }
}
