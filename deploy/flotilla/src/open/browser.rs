//! `flotilla console`: shows the console of a data folder in a browser.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::Args;
use flotilla_cli::folder_lease::check_database;
use flotilla_cli::terminal;
use flotilla_platform::process::{OPENER, spawn_in_own_group};

use super::OpenArgs;
use super::lease::SIGN_IN_FILE;
use crate::models::ModelArgs;

/// Arguments of `flotilla console`.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  flotilla console --data ./data
  flotilla console --data ./new --model Xenova/all-MiniLM-L6-v2    with a model, the command also creates the folder

The command joins the process that has the folder open, or opens it. It prints a link with a key that grants all rights until the folder
is closed. The variable BROWSER selects the browser. A server with a port has its console at /dashboard/.")]
pub struct ConsoleArgs {
    /// Data folder
    #[arg(long, value_name = "DIR")]
    data: PathBuf,
    #[command(flatten)]
    models: ModelArgs,
}

impl ConsoleArgs {
    /// Holds a lease until a signal ends the process.
    pub fn run(self) -> anyhow::Result<()> {
        if self.models.model.is_empty() {
            check_database(&self.data)?;
        }
        let open = OpenArgs { folder: self.data, models: self.models, listen: true, ..OpenArgs::default() };
        open.hold(std::future::pending(), |addresses| {
            addresses.port.iter().try_for_each(|port| writeln!(terminal::stdout(), "{}", port.console))?;
            eprintln!("Open this link if no browser appears. Ctrl-C ends the command.");
            Ok(launch(&open.folder)?)
        })
    }
}

/// Starts a browser, if there is one. Other users can read its arguments, so it receives a private file that
/// redirects to the link with the key.
pub(super) fn launch(folder: &Path) -> io::Result<()> {
    let page = std::path::absolute(folder)?.join(SIGN_IN_FILE);
    for program in std::env::var_os("BROWSER").into_iter().chain([OPENER.into()]) {
        let mut command = Command::new(program);
        // The browser outlives this process and its Ctrl-C.
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        if spawn_in_own_group(command.arg(&page)).is_ok() {
            break;
        }
    }
    Ok(())
}
