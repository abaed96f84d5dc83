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
        commit() { git add --all; git -c user.name=test -c user.email=test@example.com commit --quiet -m change; }
        resume() {
            printf '%s\n' 'a printf a >&3' 'b printf b >&3; test -e ../fixed' 'c printf c >&3' |
                "$RESUME" records "$@" 3>&1 > /dev/null
            echo " $?"
        }
        touch first; commit; resume; resume
        sed --in-place --regexp-extended 's/^(c \S+) [0-9]+/\1 2020/' records
        touch second ../fixed; commit; resume
        # Another machine has the committed records.
        commit; git clone --quiet . ../clone; cd ../clone; resume
        touch uncommitted; resume '^a'; resume '^a'
        # A step that sees other sources proves nothing about the commit.
        echo 'd touch changed' | "$RESUME" records > /dev/null || grep --count '^d' records || true"#;
    let mut shell = Command::new("bash");
    shell.args(["-c", script]).current_dir(folder.path());
    shell.env("RESUME", concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/resume"));
    assert_eq!(run(shell).unwrap().stdout, "abc 1\nb 1\nbca 0\n 0\na 0\n 0\n0\n");
}
