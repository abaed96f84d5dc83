//! Crash points of moves, spread evenly over all steps. `cargo sim --crash-points move` and `slots` run every
//! step.

// Only there, the simulator controls the clocks and the random numbers.
#![cfg(target_os = "linux")]

use std::process::{Command, Stdio};

use flotilla_tests::size::default_or_long;

/// Number of crash points that must be enough to find a planted bug.
const POINTS_FOR_BUG: &str = "6";
/// A step number that no node reaches.
const UNREACHED_STEP: &str = "1000000";

fn sim(arguments: &[&str]) -> (bool, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sim"));
    let output = match command.args(arguments).stdin(Stdio::null()).output() {
        Ok(output) => output,
        Err(error) => return (false, format!("cannot start the simulator: {error}")),
    };
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    (output.status.success(), stdout + &String::from_utf8_lossy(&output.stderr))
}

#[test]
#[ignore = "slow"]
fn move_survives_power_cut_at_any_step() {
    let points = default_or_long("6", "36");
    for scenario in ["move", "slots"] {
        let (is_success, output) = sim(&["--crash-points", scenario, "--points", points]);
        println!("{}", output.lines().last().unwrap_or_default());
        assert!(is_success, "{output}");
        assert!(output.contains(&format!("{points} crash points")), "{output}");
    }
}

#[test]
#[ignore = "slow"]
fn unreached_crash_point_is_an_error() {
    let cases = [("move", "node1"), ("move", "node9"), ("slots", "node1")];
    for (scenario, node) in cases.into_iter().take(default_or_long(2, 3)) {
        let (is_success, output) = sim(&["--crash-points", scenario, "--node", node, "--at", UNREACHED_STEP]);
        let message = if node == "node9" { "there is no node9" } else { "no power cut" };
        assert!(
            !is_success && output.contains(message) && output.contains("replay: cargo sim --crash-points"),
            "{output}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn crash_point_run_is_deterministic() {
    let point = ["--crash-points", "move", "--node", "node1", "--at", "40", "--keeps", "some"];
    let first = sim(&point);
    let second = sim(&point);
    assert!(first.0 && first.1.contains(" trace "), "{first:?}");
    assert_eq!(first, second);
}

#[test]
#[ignore = "slow"]
fn crash_points_find_a_planted_bug() {
    let (is_success, output) =
        sim(&["--crash-points", "slots", "--points", POINTS_FOR_BUG, "--bug", "no-sync"]);
    assert!(
        !is_success && output.contains("invariant synced-stays"),
        "the checks did not find the bug:\n{output}"
    );
}
