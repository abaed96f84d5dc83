//! Runs the steps of the shared cases with the Rust client. `tests/packages/runner.py` describes the
//! protocol.

// A panic reports an invalid step, and fails its case.
#![allow(clippy::expect_used, clippy::panic)]

mod calls;
mod requests;
mod responses;

use std::time::Duration;

use flotilla_client::{Client, Credentials, Hosts, Options, ReadOptions, ReadPreference, Result, Secret};
use serde_json::{Value as Json, json};

use crate::requests::{list, number, text};

#[tokio::main]
async fn main() -> std::io::Result<()> {
    let mut client = None;
    for line in std::io::stdin().lines() {
        let step: Json = serde_json::from_str(&line?)?;
        let outcome = match run(&mut client, text(&step["call"]), &step["with"]).await {
            Ok(response) => json!({"returns": response}),
            Err(error) => json!({"fails": responses::error(&error)}),
        };
        println!("{outcome}");
    }
    Ok(())
}

async fn run(client: &mut Option<Client>, call: &str, request: &Json) -> Result<Json> {
    if call == "connect" {
        *client = Some(connect(request).await?);
        return Ok(json!({}));
    }
    let client = client.as_ref().expect("the first step must connect");
    match call.split_once('/') {
        Some(("backups", method)) => calls::backups(client, method, request).await,
        Some(("cluster", method)) => calls::cluster(client, method, request).await,
        Some(("collections", method)) => calls::collections(client, method, request).await,
        Some(("records", "pipeline")) => calls::pipeline(client, request).await,
        Some(("records", method)) => calls::records(client, method, request).await,
        Some(("search", method)) => calls::search(client, method, request).await,
        _ => panic!("unknown service in `{call}`"),
    }
}

async fn connect(options: &Json) -> Result<Client> {
    let urls = |role: &str| list(&options[role], |url| text(url).to_owned());
    let hosts = Hosts { master: urls("master"), replicas: urls("replicas") };
    let preference = match text(&options["read_preference"]) {
        "balanced" => ReadPreference::Balanced,
        "master" => ReadPreference::Master,
        "replica" => ReadPreference::Replica,
        "nearest" => ReadPreference::Nearest,
        other => panic!("unknown read preference `{other}`"),
    };
    let api_key = options["api_key"].as_str().map(|key| Secret::new(key.to_owned()));
    let credentials = Credentials { api_key, ..Credentials::default() };
    let client = Client::connect_with(&hosts, preference, &credentials).await?.with_options(Options {
        timeout: Duration::from_millis(number(&options["timeout_ms"])),
        try_timeout: Duration::from_millis(number(&options["try_timeout_ms"])),
        read: ReadOptions::new().preference(preference),
    });
    Ok(if options["session"] == true { client.session() } else { client })
}
