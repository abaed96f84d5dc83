#!/usr/bin/env bash
# pdf_encoding 0.4.0 maps the hyphen of the standard encoding of PDF to a soft hyphen.
#
# Expected: code 45 is U+002D, as in the table for WinAnsiEncoding.
# Behavior: the table STANDARD returns U+00AD.
# Relevance: extractors remove soft hyphens, so that "well-known" becomes "wellknown", and "10-20" can become "1020".
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
cargo init --quiet --name finding --vcs none
cargo add --quiet pdf_encoding@=0.4.0
cat > src/main.rs <<'END'
fn main() {
    let characters = [pdf_encoding::WINANSI.get(45), pdf_encoding::STANDARD.get(45)];
    println!("code 45 in WINANSI and STANDARD: {characters:?}");
    assert_eq!(characters, [Some('-'), Some('\u{ad}')], "the tables have changed");
}
END
cargo run --quiet
