#!/usr/bin/env bash
# MinIO 2025-01-20 creates a missing object although the request has the condition `If-Match`.
#
# Expected: the write fails, because no object has this ETag. SeaweedFS 4.18 responds with 412.
# Behavior: MinIO checks the condition only if the key exists. For a missing key, it responds with 200 and stores the object.
# Relevance: a lock or a lease that its holder renews with `If-Match` comes back after another process has deleted it, so the holder
#   does not notice its loss.
# Requires micromamba, Python, and curl 7.75 or later.
set -euo pipefail
folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || { kill -9 "$server"; wait "$server" 2> /dev/null || true; }; rm -rf "$folder"' EXIT
micromamba create --quiet --yes --prefix "$folder/env" --channel conda-forge minio-server=2025.01.20.14.49.07 > /dev/null
port=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
HOME=$folder MINIO_ROOT_USER=example MINIO_ROOT_PASSWORD=example-password MINIO_BROWSER=off MINIO_UPDATE=off \
    "$folder/env/bin/minio" server --address "127.0.0.1:$port" "$folder/data" > "$folder/log" 2>&1 &
server=$!

# Prints the status of a request to a path.
status() {
    curl --silent --noproxy '*' --output /dev/null --write-out '%{http_code}' --aws-sigv4 aws:amz:us-east-1:s3 \
        --user example:example-password --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "${@:2}" "http://127.0.0.1:$port/$1" || true
}
for _ in $(seq 600); do
    [ "$(status bucket --request PUT)" != 200 ] || break
    sleep 0.1
done

write=(--request PUT --data-binary holder --header 'If-Match: "0123456789abcdef0123456789abcdef"')
before=$(status bucket/lock)
missing=$(status bucket/lock "${write[@]}")
after=$(status bucket/lock)
existing=$(status bucket/lock "${write[@]}")
echo "read: $before, conditional write: $missing, read: $after, the same write again: $existing"
if [ "$before $missing $after $existing" != "404 200 200 412" ]; then
    echo "the behavior has changed"
    exit 1
fi
