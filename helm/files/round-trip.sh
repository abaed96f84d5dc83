#!/bin/sh
# The test of a release: waits until at least $NODES shard nodes respond and all partitions are fully replicated. Then creates a
# collection, writes, searches and counts records through the API, and deletes the collection. It uses only shell builtins, because
# the image contains no other program.
set -eu

name=helm-test
fail() {
    echo "FAILED: $1" >&2
    exit 1
}

flotilla ctl health --nodes "$NODES" --wait "$WAIT_SECONDS" --to "$API"
# Removes the collection of an interrupted test.
flotilla collections delete "$name" --yes --to "$API" 2> /dev/null || true
flotilla collections create "$name" --vector default:4:cosine --to "$API"
flotilla import --collection "$name" --records "$TEST_DIR/records.jsonl" --vector-field vector --key id --to "$API"
count=$(flotilla count --collection "$name" --to "$API")
case "$count" in
    *'"count":3,'*) ;;
    *) fail "expected 3 records, but the count is $count" ;;
esac
found=$(flotilla search --collection "$name" --vector '[0, 1, 0, 0]' --limit 1 --output json --to "$API")
case "$found" in
    *'"second"'*) ;;
    *) fail "the search did not return the expected record: $found" ;;
esac
flotilla verify --collection "$name" --to "$API"
flotilla collections delete "$name" --yes --to "$API"
echo "passed: health, write, count, search, verify, delete"
