#!/usr/bin/env bash
# prepare-programs.sh SET [PREFIX]: fetch a set of the programs in deploy/programs.txt, and print the directory to put first on PATH.
#
#   engines  the current Docker engine, docker command, Compose and Podman
#   old-compose  Compose 2.26, whose output differs from that of later releases
#   buildx   Buildx, with which Compose builds images
#   traefik  Traefik, which Debian does not package
#   buf      buf, which compares the .proto files with those of the last release
#   oldest-runtime  Ubuntu 22.04's versions of crun and conmon, in ../usr/bin
#   python-x86_64, python-aarch64  the Python of the packages, which will be installed in PREFIX
#   libbpf-x86_64, libbpf-aarch64  their libbpf
#   python-3.11, python-3.12, ...  each supported Python, for the tests
#
# Nothing is installed: the programs are unpacked into a cache outside the checkout, once. Each file is pinned by its hash, so
# an upload to Debian changes nothing. DEBIAN_MIRROR and CONDA_FORGE name other mirrors.
set -euo pipefail
here=$(dirname "${BASH_SOURCE[0]}")
debian=${DEBIAN_MIRROR:-http://deb.debian.org/debian}
conda_forge=${CONDA_FORGE:-https://conda.anaconda.org/conda-forge}

die() { printf 'error: %s\n' "$*" >&2; exit 1; }

pins=$(grep "^${1:-} " "$here/programs.txt") || die "usage: $0 engines|old-compose|buildx|traefik|buf|oldest-runtime|python-VERSION|python-ARCH|libbpf-ARCH [PREFIX]"
if [[ $1 = python-3.* ]]; then
  pins+=$'\n'$(grep -E '^python-(x86_64|libraries) ' "$here/programs.txt" | grep -v ' python-3')
fi
platform=linux-64
case $1 in
  python-aarch64) platform=linux-aarch64 ;;
  python-x86_64 | libbpf-*) ;;
  *) [ "$(uname -m)" = x86_64 ] || die "the programs of the set $1 are for x86_64, and this machine is $(uname -m)" ;;
esac
cache=${XDG_CACHE_HOME:-$HOME/.cache}/overswarm/$1-$(sha256sum <<< "$pins${2:-}" | cut -c 1-12)
prefix=${2:-$cache}

download() { curl --fail --silent --show-error --location --retry 3 --max-time 600 --output "$work/archive" "$1"; }
verify() { sha256sum --check --status <<< "$2 $work/archive" || die "$1 has the wrong checksum"; }

# The last resort: the package's successor in Debian's testing release. apt checks its signature.
download_successor() {
  local folder=$work/apt
  mkdir -p "$folder/lists/partial"
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $debian testing main" > "$folder/sources.list"
  local apt=(apt-get -qq -o "Dir::Etc::SourceList=$folder/sources.list" -o Dir::Etc::SourceParts=- -o "Dir::Cache=$folder"
    -o "Dir::State::Lists=$folder/lists" -o Dir::State::Status=/dev/null -o Acquire::Languages=none -o APT::Sandbox::User=root)
  (cd "$folder" && "${apt[@]}" update --error-on=any && "${apt[@]}" download "$1") >&2 || die "cannot fetch $1 from $debian"
  printf 'warning: the pinned %s is no longer available, so %s is used; update deploy/programs.txt\n' "$1" "$(basename "$folder"/*.deb)" >&2
  mv "$folder"/*.deb "$work/archive"
}

download_debian() { # FILE SHA256 SHA1
  # Mirrors drop a package when its successor arrives; the snapshot archive keeps it.
  download "$debian/pool/main/$1" || download "https://snapshot.debian.org/file/$3" || return
  verify "$1" "$2"
}

unpack_debian() { # FILE SHA256 SHA1
  download_debian "$@" || download_successor "$(basename "${1%%_*}")"
  dpkg-deb --extract "$work/archive" "$work/root"
  mv "$work"/root/usr/*bin/* "$work/root/bin"
}

unpack_debian_library() { # FILE SHA256 SHA1; the version matters, so no successor will do
  download_debian "$@" || die "cannot fetch $1 from $debian"
  dpkg-deb --extract "$work/archive" "$work/root"
  dpkg-deb --field "$work/archive" > "$work/root/usr/share/doc/$(basename "${1%%_*}")/control"
}

unpack_conda() { # FILE SHA256
  download "$conda_forge/$platform/$1" || die "cannot fetch $1 from $conda_forge"
  verify "$1" "$2"
  python3 -m zipfile --extract "$work/archive" "$work"
  tar --extract --zstd --file "$work/pkg-${1%.conda}.tar.zst" --directory "$work/root"
  local about=$work/root/conda-meta/${1%.conda}  # has the version and the licence
  mkdir -p "$about"
  tar --extract --zstd --file "$work/info-${1%.conda}.tar.zst" --directory "$about" --strip-components 1
  # Programs name the directory that they were built for, and leave room for a longer one.
  python3 - "$work/root" "$about" "$prefix" <<'RELOCATE'
import json, pathlib, re, sys

root, about, prefix = pathlib.Path(sys.argv[1]), pathlib.Path(sys.argv[2]), sys.argv[3].encode()
for entry in json.loads((about / "paths.json").read_text())["paths"]:
    path, old = root / entry["_path"], entry.get("prefix_placeholder", "").encode()
    if old and entry["file_mode"] == "text":
        path.write_bytes(path.read_bytes().replace(old, prefix))
    elif old:
        relocated = lambda string: string[0].replace(old, prefix).ljust(len(string[0]), b"\0")
        path.write_bytes(re.sub(re.escape(old) + rb"[^\0]*", relocated, path.read_bytes()))
RELOCATE
}

mkdir -p "${cache%/*}"
exec 9> "$cache.lock"
flock 9
if [ ! -d "$cache" ]; then
  { command -v curl && command -v zstd; } > /dev/null || bash "$here/packages.sh" fetch >&2
  printf '==> fetching %s into %s\n' "$1" "$cache" >&2
  work=$(mktemp -d -p "${cache%/*}")
  trap 'rm -rf "$work"' EXIT
  mkdir -p "$work/root/bin"
  while read -r _ source file sha256 sha1; do
    case $source in
      debian) unpack_debian "$file" "$sha256" "$sha1" ;;
      debian-library) unpack_debian_library "$file" "$sha256" "$sha1" ;;
      conda-forge) unpack_conda "$file" "$sha256" ;;
      *) die "deploy/programs.txt names the unknown source $source" ;;
    esac
  done <<< "$pins"
  mv "$work/root" "$cache"
fi
echo "$cache/bin"
