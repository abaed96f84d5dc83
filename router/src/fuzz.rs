//! Fuzz targets for the formats that the router parses itself. `flotilla_proto::fuzz` covers the messages.
//!
//! Compiled only for tests and with the feature `fuzz`.

pub use crate::records::read::fuzz::scan_token;

#[cfg(test)]
mod tests {
    use flotilla_tests::replay::{replay, store_input};

    use super::*;

    #[test]
    fn replay_scan_token_corpus() {
        replay("scan_token", 4_000, scan_token);
    }

    #[test]
    #[ignore = "rewrites the corpus"]
    fn manual_seeds() {
        for (name, key) in [("empty", ""), ("one", "k"), ("two", "ké"), ("long", &"key".repeat(400))] {
            store_input("scan_token", &format!("seed-key-{name}"), format!("k{key}").as_bytes());
            store_input(
                "scan_token",
                &format!("seed-token-{name}"),
                format!("t{}", crate::records::read::fuzz::sample(key)).as_bytes(),
            );
        }
    }
}
