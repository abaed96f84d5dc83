# shellcheck shell=bash
# Installs the pinned tools for both packages, or ends the script if `is_offline` prevents this. The package tests and the
# book source this file in the root of the repository.
tools=$PWD/target/packages
requirements=$PWD/tests/packages/requirements.txt
source .ci/tools.sh
# Fresh environments receive their packages from this cache, without a download.
export UV_CACHE_DIR=$tools/cache PATH=$tools/bin:$PATH
export npm_config_cache=$tools/npm npm_config_update_notifier=false

install_python() {
    install_uv
    mkdir -p "$tools/bin"
    ln -sf "$tools"/uv/bin/{uv,uvx} "$tools/bin"
    uv venv --no-project --clear --python "$tools/uv/bin/python" "$tools/venv"
    uv pip install --python "$tools/venv" --requirements "$requirements"
}

install_typescript() {
    install_from_npm client/typescript
}

has_typescript() {
    has_node && [ -x client/typescript/node_modules/.bin/tsc ]
}

provide python "$requirements" "$tools/venv/bin/python" -c ''
$installed || exit 0
provide typescript client/typescript/package-lock.json has_typescript
$installed || exit 0
