//! Helpers that the examples share.
//!
//! For a secured cluster, every example takes `--ca FILE`, `--token TOKEN|FILE`, `--cert FILE` and `--cert-key FILE`
//! before its other arguments, or the variables `TRUNKLINE_CA`, `TRUNKLINE_TOKEN`, `TRUNKLINE_CERT` and
//! `TRUNKLINE_CERT_KEY`.

use std::env;
use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail};
use trunkline_client::api::Message;
use trunkline_client::{Client, ConnectError, Credentials, Endpoints};

/// Returns the credentials in the leading options or in the environment, and the remaining arguments.
pub fn parse_arguments() -> (Credentials, impl Iterator<Item = String>) {
    const OPTIONS: [&str; 4] = ["--ca", "--token", "--cert", "--cert-key"];
    let mut values = ["TRUNKLINE_CA", "TRUNKLINE_TOKEN", "TRUNKLINE_CERT", "TRUNKLINE_CERT_KEY"]
        .map(|name| env::var(name).ok());
    let mut arguments = env::args().skip(1).peekable();
    while let Some(index) = arguments.peek().and_then(|next| OPTIONS.iter().position(|option| option == next))
    {
        values[index] = arguments.nth(1);
    }
    let [ca, token, cert, key] = values.each_ref().map(Option::as_deref);
    (Credentials::from_arguments(ca, token, cert, key), arguments)
}

/// Connects to the endpoints in `TRUNKLINE_ENDPOINTS` (`nyc=HOST:PORT,…`), or to `trunkline dev` if the variable
/// is not set.
///
/// # Errors
/// Fails if the variable is not a valid list of endpoints, if no endpoint is reachable, or if the credentials are wrong.
pub async fn connect(credentials: Credentials) -> Result<Client, ConnectError> {
    let endpoints =
        env::var("TRUNKLINE_ENDPOINTS").map_or_else(|_| Ok(Endpoints::dev()), |text| text.parse())?;
    Client::builder(endpoints).credentials(credentials).connect().await
}

/// Runs `command` with the message's payload on standard input, and its key in the environment variable `KEY`.
///
/// # Errors
/// Fails if the command cannot be started, or exits with a status other than 0.
#[allow(clippy::disallowed_methods, reason = "the rule is for services: this program may block a thread")]
pub async fn run_command(command: Vec<String>, message: Message) -> anyhow::Result<()> {
    let run = move || {
        let mut child = Command::new(&command[0])
            .args(&command[1..])
            .env("KEY", message.key)
            .stdin(Stdio::piped())
            .spawn()
            .with_context(|| format!("{} cannot be run", command[0]))?;
        // Ignore write errors, because the command may exit without reading its input.
        let _ = child.stdin.take().context("stdin is not piped")?.write_all(&message.payload);
        let status = child.wait()?;
        if !status.success() {
            bail!("{} failed with {status}", command[0]);
        }
        Ok(())
    };
    tokio::task::spawn_blocking(run).await?
}
