#!/usr/bin/env bash
# Prepares this checkout: a virtual environment with the locked libraries, and the generated
# protobuf code. It needs root only if Python's venv module is missing.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
PYTHON=${PYTHON:-python3}
VENV=${VENV:-.venv}

say() { printf '==> %s\n' "$*"; }
die() { printf 'error: %s\n' "$*" >&2; exit 1; }

[ "$(uname -s)" = Linux ] || die "Overswarm runs on Linux only"
command -v "$PYTHON" >/dev/null || die "$PYTHON not found: install Python 3.11 or newer"
"$PYTHON" -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
  || die "$PYTHON is $("$PYTHON" -V 2>&1), but Overswarm needs 3.11 or newer; set PYTHON=/path/to/python3.11"
PYTHON=$PYTHON bash deploy/packages.sh venv

[ -x "$VENV/bin/python" ] || { say "creating the virtual environment $VENV"; "$PYTHON" -m venv "$VENV"; }
say "installing the locked libraries and Overswarm into $VENV"
pip=("$VENV/bin/python" -m pip --quiet --disable-pip-version-check install)
"${pip[@]}" --require-hashes --requirement deploy/requirements.txt
"${pip[@]}" --no-deps --no-build-isolation --editable .
