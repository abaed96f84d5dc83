#!/usr/bin/env bash
# ssfmt 0.1.2 truncates an integer that a format of Excel divides by 1,000, but rounds other numbers.
#
# Expected: the format `#,##0,` displays 1,234,567 as 1,235, as LibreOffice does.
# Behavior: it returns 1,234. For 1,234,567.5, it returns 1,235.
# Relevance: financial sheets often display whole amounts in thousands, so the extracted figures differ from the visible ones.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
cargo init --quiet --name finding --vcs none
cargo add --quiet ssfmt@=0.1.2 --no-default-features
cat > src/main.rs <<'END'
fn main() {
    let texts = [1_234_567.0, 1_234_567.5].map(|number| ssfmt::format_default(number, "#,##0,").unwrap());
    println!("1234567 and 1234567.5 in thousands: {texts:?}");
    assert_eq!(texts, ["1,234", "1,235"], "the rounding has changed");
}
END
cargo run --quiet
