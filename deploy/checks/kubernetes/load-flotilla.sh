#!/usr/bin/env bash
# Loads a flotilla binary as an image like that of deploy/Dockerfile: load-flotilla.sh DIR BINARY TAG.
set -euo pipefail

[ $# = 3 ] || { echo "usage: load-flotilla.sh DIR BINARY TAG" >&2; exit 2; }
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"
sh "$(dirname "$0")/../../image-root.sh" "$2" "$root"
"$(dirname "$0")/image.sh" "$1" "flotilla:$3" "$root" \
    '{"Env": ["PATH=/usr/local/bin"], "User": "65532:65532", "Entrypoint": ["flotilla"]}'
