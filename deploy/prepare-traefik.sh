#!/usr/bin/env bash
# Fetches conda-forge's build of Traefik, which Debian does not package, for the tests, and prints its path.
# It is kept in a cache outside the checkout. CONDA_FORGE names a mirror of the channel.
set -euo pipefail
package=traefik-3.7.1-h1266ff2_0
sha256=3b807f754028a8c3df7e3f3abc88c441b33dc6d85601ec14faaca91b106a448a
channel=${CONDA_FORGE:-https://conda.anaconda.org/conda-forge}
cache=${XDG_CACHE_HOME:-$HOME/.cache}/overswarm/$package

die() { printf 'error: %s\n' "$*" >&2; exit 1; }

[ "$(uname -m)" = x86_64 ] || die "this build of Traefik is for x86_64, and this machine is $(uname -m)"
if [ ! -x "$cache/traefik" ]; then
  { command -v curl && command -v zstd; } > /dev/null || bash "$(dirname "${BASH_SOURCE[0]}")/packages.sh" test >&2
  printf '==> fetching %s into %s\n' "$package" "$cache" >&2
  mkdir -p "$cache"
  work=$(mktemp -d -p "$cache")
  trap 'rm -rf "$work"' EXIT
  curl --fail --silent --show-error --location --retry 3 --max-time 600 --output "$work/archive" \
    "$channel/linux-64/$package.conda" || die "cannot fetch $package from $channel"
  sha256sum --check --status <<< "$sha256 $work/archive" || die "$package from $channel has the wrong checksum"
  python3 -m zipfile --extract "$work/archive" "$work"
  tar --extract --zstd --file "$work/pkg-$package.tar.zst" --directory "$work" bin/traefik
  mv "$work/bin/traefik" "$cache/traefik"
fi
echo "$cache/traefik"
