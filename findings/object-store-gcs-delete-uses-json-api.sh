#!/usr/bin/env bash
# The patch release 0.14.3 of the Rust crate object_store deletes an object in Google Cloud Storage through another API.
#
# Expected: like 0.14.2, it deletes a single object with the XML API, which all its other requests use.
# Behavior: 0.14.2 sends `DELETE /BUCKET/NAME`. 0.14.3 sends `POST /batch/storage/v1`, a batch of the JSON API, also for one object.
# Relevance: after `cargo update`, a program still reads and writes through a gateway or an emulator with only the XML API, but
#   its deletes fail. Call `with_disable_bulk_delete(true)`, as Flotilla does.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
mkdir "$folder/src"
cat > "$folder/src/main.rs" <<'END'
use std::io::{BufRead, BufReader, Write};

use object_store::{ClientOptions, ObjectStoreExt, gcp::GoogleCloudStorageBuilder};

#[tokio::main(flavor = "current_thread")]
async fn main() {
    rustls::crypto::ring::default_provider().install_default().unwrap();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        println!("{}", BufReader::new(&stream).lines().next().unwrap().unwrap());
        stream.write_all(b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n").unwrap();
        stream
    });
    let key = format!(
        r#"{{"gcs_base_url": "{url}", "disable_oauth": true, "client_email": "", "private_key": "", "private_key_id": ""}}"#
    );
    let builder = GoogleCloudStorageBuilder::new().with_bucket_name("bucket").with_service_account_key(key);
    let store = builder.with_client_options(ClientOptions::new().with_allow_http(true)).build().unwrap();
    let _ = store.delete(&"name".into()).await;
    server.join().unwrap();
}
END
for version in 0.14.2 0.14.3; do
    cat > "$folder/Cargo.toml" <<END
[package]
name = "delete"
edition = "2024"
[dependencies]
object_store = { version = "=$version", default-features = false, features = ["gcp-base", "reqwest", "ring"] }
rustls = { version = "=0.23.46", default-features = false, features = ["ring"] }
reqwest = { version = "=0.13.5", default-features = false, features = ["rustls-no-provider"] }
tokio = { version = "1", features = ["macros", "rt"] }
[profile.dev]
debug = false
[workspace]
END
    echo "$version: $(cargo run --quiet --manifest-path "$folder/Cargo.toml")"
done | tee "$folder/output"
diff "$folder/output" - <<'END' || { echo "the requests have changed" >&2; exit 1; }
0.14.2: DELETE /bucket/name HTTP/1.1
0.14.3: POST /batch/storage/v1 HTTP/1.1
END
