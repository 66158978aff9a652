#!/usr/bin/env bash
# Imports every module with each supported Python version that is installed, each in its own virtual environment.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
VENV=${VENV:-.venv}

# pyenv installs interpreters without putting them on PATH.
interpreter() {
  local found
  for found in "$(command -v "python$1")" "${PYENV_ROOT:-$HOME/.pyenv}/versions/$1".*/bin/python; do
    if [ -x "$found" ] && "$found" -c '' 2>/dev/null; then echo "$found"; return; fi
  done
}

# Environments are shared by all checkouts of one user.
cache=${XDG_CACHE_HOME:-$HOME/.cache}/overswarm/$(sha256sum deploy/requirements-run.txt | cut -c 1-12)
mkdir -p "$cache"
exec 9> "$cache/lock"
flock 9

for version in 3.11 3.12 3.13; do
  python=$(interpreter "$version")
  [ -n "$python" ] || { printf '==> Python %s is not installed: not checked\n' "$version"; continue; }
  venv=$cache/python$version
  if "$VENV/bin/python" -c "import sys; sys.exit('%d.%d' % sys.version_info[:2] != '$version')"; then
    venv=$VENV
  elif [ ! -e "$venv/complete" ]; then
    printf '==> installing the locked libraries for Python %s\n' "$version"
    "$python" -m venv --clear "$venv"
    "$venv/bin/python" -m pip --quiet --disable-pip-version-check install --no-compile --require-hashes --requirement deploy/requirements-run.txt
    touch "$venv/complete"
  fi
  "$venv/bin/python" -W error - <<'IMPORTS'
import importlib, pkgutil, sys

import agent, manager, swarm, swarmctl

names = [
    module.name
    for package in (swarm, swarmctl, manager, agent)
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}.")
    if not module.name.endswith("__main__")
]
for name in names:
    importlib.import_module(name)
print(f"==> Python {sys.version.split()[0]} imports all {len(names)} modules")
IMPORTS
done
