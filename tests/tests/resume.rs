//! `.ci/resume`, which runs the steps of `.ci/run long`.

#![cfg(target_os = "linux")]

use std::process::Command;

use flotilla_tests::process::run;

#[test]
#[ignore = "slow"]
fn stale_steps_run_first_and_passed_ones_are_skipped() {
    let folder = tempfile::tempdir().unwrap();
    let script = r#"
        git init --quiet tree && cd tree
        commit() { git -c user.name=test -c user.email=test@example.com commit --quiet --allow-empty -m "$1"; }
        resume() {
            printf '%s\n' 'a printf a >&3' 'b printf b >&3; test -e ../fixed' 'c printf c >&3' |
                "$RESUME" ../records "$@" 3>&1 > /dev/null
            echo " $?"
        }
        commit 1; resume; resume
        touch --date=2020-01-01 ../records/c ../fixed
        commit 2; resume; resume
        touch uncommitted; resume '^a'"#;
    let mut shell = Command::new("bash");
    shell.args(["-c", script]).current_dir(folder.path());
    shell.env("RESUME", concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/resume"));
    assert_eq!(run(shell).unwrap().stdout, "abc 1\nb 1\nbca 0\n 0\na 0\n");
}
