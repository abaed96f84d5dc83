#!/bin/sh
# Starts a shard node in its pod: `start.sh FLAGS...` runs `flotilla node FLAGS...` with the other shard nodes as seeds. It uses
# only shell builtins, because the image contains no other program.
#
# Only the first pod may create a cluster, and only after all other pods have answered that they belong to none. Otherwise it joins
# their cluster. A pod that returns with an empty volume replaces its former self, and the cluster rebuilds its replicas.
set -eu

if [ "${POD_NAME##*-}" = 0 ]; then
    set -- "$@" --bootstrap
fi
while read -r seed; do
    case "$seed" in
        # Skips this pod.
        "" | "$POD_NAME".*) ;;
        *) set -- "$@" "--seed=$seed" ;;
    esac
done < "$START_DIR/seeds"
exec flotilla node "$@"
