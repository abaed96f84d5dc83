//! Leads the retry of a paused write back to the router that has its paid vectors.
//!
//! A load balancer can select any router for the retry. So the error of a pause contains a ticket, which the
//! client sends with its next attempt. Another router returns that attempt at once, and counts it in the
//! ticket, because the first router may have stopped.

use std::time::Duration;

use flotilla_models::Error;
use tonic::Status;
use tonic::metadata::MetadataMap;
use tonic_types::StatusExt as _;

use crate::Router;
use crate::request::embedding::{model_pause, model_status};

/// The key in the metadata of the error, and the header of the retry.
const TICKET: &str = "flotilla-resume";
/// Among 10 routers, these attempts find the right one in 96 % of the cases.
const ATTEMPTS_MAX: u8 = 32;
const DELAY: Duration = Duration::from_millis(40);

/// Returns the attempt to its client if its ticket names another router.
pub(super) fn check_ticket(router: &Router, headers: &MetadataMap) -> Result<(), Status> {
    let ticket = headers.get(TICKET).and_then(|ticket| {
        let (id, attempts) = ticket.to_str().ok()?.split_once('-')?;
        Some((id.parse::<u64>().ok()?, attempts.parse::<u8>().ok()?))
    });
    match ticket {
        Some((id, attempts)) if attempts < ATTEMPTS_MAX && id != router.models.cache_id() => {
            let what = "another router has the finished vectors of this write".to_owned();
            // Without the jitter, two writes could miss their routers in turns.
            let pause = model_status(Error::Paused(what, router.random.jitter(DELAY)));
            Err(with_ticket(&pause, id, attempts + 1))
        }
        _ => Ok(()),
    }
}

/// Adds the ticket of this router to the error of a pause.
pub(super) fn add_ticket(router: &Router, status: Status) -> Status {
    if model_pause(&status).is_some() { with_ticket(&status, router.models.cache_id(), 0) } else { status }
}

fn with_ticket(status: &Status, id: u64, attempts: u8) -> Status {
    let mut details = status.get_error_details();
    if let Some(mut info) = details.error_info().cloned() {
        info.metadata.insert(TICKET.to_owned(), format!("{id}-{attempts}"));
        details.set_error_info(info.reason, info.domain, info.metadata);
    }
    Status::with_error_details(status.code(), status.message(), details)
}
