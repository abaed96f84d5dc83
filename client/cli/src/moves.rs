//! Waits until moves of replicas and slots have ended.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use flotilla_client::{Client, ErrorKind};
use flotilla_proto::v1::{Move, MoveState, MovesResponse};

/// Interval between two queries of the state.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for a server that does not respond.
const SERVER_TIMEOUT: Duration = Duration::from_secs(120);

/// Waits until these moves have ended. Calls `report` with the number of ended moves after each query.
///
/// # Errors
/// If a move failed or was aborted, if all remaining moves are paused, or if the server does not respond.
pub(crate) async fn wait(client: &Client, ids: &[u64], report: impl Fn(u64)) -> anyhow::Result<()> {
    let ids: BTreeSet<u64> = ids.iter().copied().collect();
    // The server lists only the last moves that have ended, so a later response may omit a failure.
    let mut failures = BTreeMap::new();
    let mut unavailable_since = None;
    loop {
        match client.moves().await {
            Ok(response) => {
                unavailable_since = None;
                let awaited = response.moves.iter().filter(|m| ids.contains(&m.id));
                failures.extend(awaited.clone().filter_map(|m| Some((m.id, failure(m)?))));
                let open = awaited.filter(|m| is_open(m)).count();
                report((ids.len() - open) as u64);
                if open == 0 {
                    return check_failures(failures.into_values().collect());
                }
                check_not_paused(&response)?;
            }
            Err(error) if *error.kind() == ErrorKind::Retry => {
                let since = *unavailable_since.get_or_insert_with(Instant::now);
                if since.elapsed() > SERVER_TIMEOUT {
                    return Err(error)
                        .context("the server does not respond; run this command again to continue");
                }
            }
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether the move is queued or running.
pub(crate) fn is_open(m: &Move) -> bool {
    matches!(m.state(), MoveState::Queued | MoveState::Running)
}

/// Describes a move that ended without success.
fn failure(m: &Move) -> Option<String> {
    let is_failure = matches!(m.state(), MoveState::Failed | MoveState::Aborted);
    is_failure.then(|| {
        format!("move {} from partition {}: {} {}", m.id, m.partition, state_name(m.state()), m.note)
    })
}

fn check_failures(failures: Vec<String>) -> anyhow::Result<()> {
    let list = failures.join("\n  ");
    ensure!(failures.is_empty(), "some moves failed; run this command again to retry them\n  {list}");
    Ok(())
}

/// Returns an error if moves are paused and none is running, so that waiting for them would not end.
pub(crate) fn check_not_paused(response: &MovesResponse) -> anyhow::Result<()> {
    let is_running = response.moves.iter().any(|m| m.state() == MoveState::Running);
    ensure!(
        !response.paused || is_running,
        "moves are paused: run `flotilla ctl resume`, then run this command again"
    );
    Ok(())
}

/// Returns the name of a state for users.
pub(crate) fn state_name(state: MoveState) -> &'static str {
    match state {
        MoveState::Unspecified => "planned",
        MoveState::Queued => "queued",
        MoveState::Running => "running",
        MoveState::Done => "done",
        MoveState::Failed => "failed",
        MoveState::Aborted => "aborted",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn move_in_state(state: MoveState) -> Move {
        Move { id: 1, state: state.into(), ..Default::default() }
    }

    #[test]
    fn waiting_ends_when_moves_are_paused() {
        let response = |paused, states: &[MoveState]| {
            let moves = states.iter().map(|state| move_in_state(*state)).collect();
            MovesResponse { moves, paused, ..Default::default() }
        };
        let queued = MoveState::Queued;
        let running = MoveState::Running;
        check_not_paused(&response(false, &[queued])).unwrap();
        // Moves that have started continue.
        check_not_paused(&response(true, &[queued, running])).unwrap();
        let error = check_not_paused(&response(true, &[queued])).unwrap_err().to_string();
        assert!(error.contains("flotilla ctl resume"), "{error}");
    }

    #[test]
    fn failed_moves_are_reported() {
        let failures = |state| failure(&move_in_state(state)).into_iter().collect();
        check_failures(failures(MoveState::Done)).unwrap();
        let error = check_failures(failures(MoveState::Aborted)).unwrap_err().to_string();
        assert!(error.contains("move 1") && error.contains("run this command again"), "{error}");
    }
}
