# shellcheck shell=bash disable=SC2034
# The targets of a release, and the tools for their packages. Packing and checking require Linux.
source "$(dirname "${BASH_SOURCE[0]}")/../../.ci/tools.sh"
declare -A npm_platforms=(
    [x86_64-unknown-linux-gnu]=linux-x64
    [aarch64-unknown-linux-gnu]=linux-arm64
    [x86_64-apple-darwin]=darwin-x64
    [aarch64-apple-darwin]=darwin-arm64
    [x86_64-pc-windows-gnu]=win32-x64
)
release=$root/deploy/release
version=$("$release/version")
provide_python release "$release/requirements.txt"
PATH=$tools/release/bin:$PATH

# Sets `target` and `npm_platform`.
select_target() {
    target=$1
    npm_platform=${npm_platforms[$1]?"unknown target; use one of ${!npm_platforms[*]}"}
}

# build_wheel OUT_DIR [ARGUMENTS]
build_wheel() (
    cd "$root/client/python" && hatchling build --target wheel --directory "$@"
)
