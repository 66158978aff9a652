#!/usr/bin/env bash
# package.sh [DIRECTORY]: build the packages, and print their paths. All have the same files, which include a Python.
# SHA256SUMS in that directory lists all its packages of this version.
#
# FORMATS      some of "deb rpm tar" (default: deb, so that scripts get one path)
# ARCH         x86_64 or aarch64 (default: this machine's); nothing that is built for it runs during the build
# COMPRESSION  from 1, the fastest, to 9 (default 7)
#
# Everything that is downloaded is pinned by its hash, in programs.txt and the requirements files.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
umask 022
output=$(realpath "${1:-dist}")
home=/usr/lib/overswarm
arch=${ARCH:-$(uname -m)}
formats=${FORMATS:-deb}
level=${COMPRESSION:-7}
# What builds our wheel, from requirements.txt.
tools='grpcio-tools hatchling mypy-protobuf packaging pathspec pluggy tomlkit trove-classifiers types-protobuf'

say() { printf '==> %s\n' "$*" >&2; }
die() { printf 'error: %s\n' "$*" >&2; exit 1; }

case $arch in
  x86_64 | amd64) arch=x86_64 debian_arch=amd64 ;;
  aarch64 | arm64) arch=aarch64 debian_arch=arm64 ;;
  *) die "there are no packages for $arch: set ARCH to x86_64 or aarch64" ;;
esac
for format in $formats; do [[ $format =~ ^(deb|rpm|tar)$ ]] || die "unknown format $format: FORMATS takes deb, rpm and tar"; done
[[ $level =~ ^[1-9]$ ]] || die "COMPRESSION must be a number from 1 to 9"
command -v dpkg-deb >/dev/null || die "dpkg-deb not found: build the packages on Debian or Ubuntu"
bash deploy/packages.sh fetch compiler package "package-$arch" >&2
python=$(bash deploy/prepare-programs.sh "python-$(uname -m)" $home)/python3
conda=$(bash deploy/prepare-programs.sh "python-$arch" $home)/..
libbpf=$(bash deploy/prepare-programs.sh "libbpf-$arch")/../usr

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root
tree=$root$home
unset PYTHONHOME PYTHONPATH PYTHONDONTWRITEBYTECODE
export PYTHONNOUSERSITE=1
version=$("$python" -B -c 'from swarm.release import VERSION; print(VERSION)')
python3=$(basename "$(realpath "$python")")  # such as python3.11
site=$tree/lib/$python3/site-packages

add_python() {
  mkdir -p "$tree"/{bin,lib,share,ssl}
  cp -a "$conda/bin/"{python,python3,"$python3"} "$tree/bin"
  cp -a "$conda/lib/$python3" "$conda"/lib/*.so.* "$tree/lib"
  (
    cd "$tree/lib/$python3"
    rm -rf config-* curses ensurepip idlelib lib2to3 pydoc_data test tkinter turtledemo venv ./*.orig __pycache__/*.opt-?.pyc
    rm -f lib-dynload/{_crypt,_ctypes_test,_curses,_test,_tkinter,nis,readline}*
  )
  # Ignore the modules in users' home directories.
  echo 'include-system-site-packages = false' > "$tree/pyvenv.cfg"
  # The host's time zones and CAs: Debian's directory, or Red Hat's file.
  ln -s ../../../share/zoneinfo "$tree/share/zoneinfo"
  ln -s ../../../../etc/ssl/certs "$tree/ssl/certs"
  ln -s ../../../../etc/pki/tls/cert.pem "$tree/ssl/cert.pem"
}

install_wheels() { # REQUIREMENTS ARCH DIRECTORY
  local platforms=("--platform=manylinux2014_$2")
  for minor in $(seq 34 -1 17); do platforms+=("--platform=manylinux_2_${minor}_$2"); done
  PYTHONPATH=$work/pip "$python" -m pip --quiet --disable-pip-version-check install --root-user-action ignore --no-compile --no-deps \
    --only-binary :all: "${platforms[@]}" --require-hashes --requirement "$1" --target "$3"
}

add_libraries() {
  "$python" -m zipfile --extract "$conda/lib/$python3"/ensurepip/_bundled/pip-*.whl "$work/pip"
  install_wheels deploy/requirements-run.txt "$arch" "$site"
  rm -rf "${site:?}/bin"
  # Python's RPATH puts this directory before the host's, also for the libraries that these need.
  cp --dereference "$libbpf"/lib/*/lib{bpf,elf}.so.1 "$tree/lib"
  # What the build itself imports.
  native=$site
  if [ "$arch" != "$(uname -m)" ]; then
    native=$work/native
    install_wheels deploy/requirements-run.txt "$(uname -m)" "$native"
  fi
  awk -F == -v tools=" $tools " '/^[a-z]/ { wanted = index(tools, " " $1 " ") } wanted' deploy/requirements.txt > "$work/tools.txt"
  install_wheels "$work/tools.txt" "$(uname -m)" "$work/tools"
}

add_overswarm() {
  PATH=$work/tools/bin:$PATH PYTHONPATH=$work/tools:$native "$python" -Pm hatchling build --target wheel --directory "$work" \
    > "$work/log" 2>&1 || { cat "$work/log" >&2; die "the wheel cannot be built"; }
  "$python" -m zipfile --extract "$work"/overswarm-*.whl "$site"
  compgen -G "$site/agent/fastpath/*.o" >/dev/null \
    || die "the programs of the fast path were not compiled: run deploy/build_programs.py to see why"
  printf '#!%s\nimport sys\n\nfrom swarmctl.cli.main import main\n\nsys.exit(main())\n' "$home/bin/python3" > "$tree/bin/swarm"
  chmod +x "$tree/bin/swarm"
  find "$tree" -type f \( -name '*.so' -o -name '*.so.*' -o -name "$python3" \) -exec "$arch-linux-gnu-strip" --strip-unneeded {} +
  "$python" -m compileall -q -j 0 -s "$root" -p / "$tree/lib"
}

add_shared_files() {
  local share=$root/usr/share with_overswarm=(env "PYTHONPATH=$native:$site" "$python" -BP)
  mkdir -p "$root/usr/bin" "$share"/{bash-completion/completions,fish/vendor_completions.d,man/man1} \
    "$share"/zsh/{site-functions,vendor-completions}
  ln -s ../lib/overswarm/bin/swarm "$root/usr/bin/swarm"
  install -Dm644 -t "$root/usr/lib/systemd/system" deploy/systemd/swarm.*
  for unit in docker.service containerd.service podman.service; do
    install -Dm644 deploy/systemd/engine.conf "$root/usr/lib/systemd/system/$unit.d/10-overswarm.conf"
  done
  cat deploy/systemd/docker.conf >>"$root/usr/lib/systemd/system/docker.service.d/10-overswarm.conf"
  install -Dm644 deploy/systemd/system-slice.conf "$root/usr/lib/systemd/system/system.slice.d/10-overswarm.conf"
  install -Dm644 -t "$root/usr/lib/systemd/network" deploy/packaging/network/*.network
  install -Dm644 -t "$root/usr/lib/NetworkManager/conf.d" deploy/packaging/network/*.conf
  install -Dm644 -t "$root/etc/needrestart/conf.d" deploy/packaging/needrestart/*.conf
  sed -i "s#/usr/local/bin/swarm#/usr/bin/swarm#" "$root/usr/lib/systemd/system/swarm.service"
  # With the paths of the source tree, so that the links between the pages work.
  find ./*.md LICENSE docs proto deploy/{ansible,examples,monitoring} \( -name __pycache__ -o -name node_modules \) -prune \
    -o -type f -exec install -Dm644 {} "$share/doc/overswarm/{}" \;
  "${with_overswarm[@]}" -m swarmctl.cli.main completion bash > "$share/bash-completion/completions/swarm"
  "${with_overswarm[@]}" -m swarmctl.cli.main completion fish > "$share/fish/vendor_completions.d/swarm.fish"
  "${with_overswarm[@]}" -m swarmctl.cli.main completion zsh | tee "$share/zsh/site-functions/_swarm" > "$share/zsh/vendor-completions/_swarm"
  "${with_overswarm[@]}" deploy/packaging/manual.py "$share/man/man1"
  "${with_overswarm[@]}" deploy/packaging/bundled.py "$conda/conda-meta" "$libbpf/share/doc" "$tree"
  find "$root" -path "$tree" -prune -o ! -type d -printf '/%P\n' | sort > "$tree/FILES"
}

upgrade_check() { # print a function that runs agent/upgrade_check.py with the Python that is its argument
  printf 'upgrade_check() {\n  "$1" -IB - %s /etc/swarm/daemon.toml <<"END_OF_PYTHON"\n' "$version"
  cat agent/upgrade_check.py
  printf 'END_OF_PYTHON\n}\n\n'
}

script() { # FILE: print it with the functions that it uses
  printf '#!/bin/sh\nset -e\n'
  if grep -q check_upgrade "$1"; then upgrade_check; fi
  cat deploy/packaging/hooks.sh "$1"
}

build_deb() {
  local file=$output/overswarm_${version}_$debian_arch.deb
  mkdir "$root/DEBIAN"
  for name in preinst postinst prerm postrm; do script deploy/packaging/debian/$name | install /dev/stdin "$root/DEBIAN/$name"; done
  sed -e "s/@VERSION@/$version/" -e "s/@ARCHITECTURE@/$debian_arch/" -e "s/@SIZE@/$(du -sk "$root" | cut -f1)/" \
    deploy/packaging/debian/control > "$root/DEBIAN/control"
  grep ^/etc/ "$tree/FILES" > "$root/DEBIAN/conffiles"
  dpkg-deb --root-owner-group -Zzstd -z"$level" --build "$root" "$file" >/dev/null
  rm -r "$root/DEBIAN"
  echo "$file"
}

build_rpm() {
  { cat "$tree/FILES"; find "$root/usr/share/doc" -mindepth 1 -type d -printf '%%dir /usr/share/doc/%P\n'; echo $home; } > "$work/files"
  upgrade_check | sed 's/%/%%/g' > "$work/upgrade_check.sh"
  cp -al "$root" "$work/buildroot"  # rpmbuild deletes it
  rpmbuild -bb --quiet --target "$arch-linux" --buildroot "$work/buildroot" --dbpath "$work/rpmdb" --define "_topdir $work/rpm" \
    --define "_rpmdir $output" --define '_build_name_fmt %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm' \
    --define "_binary_payload w$level.zstdio" --define "overswarm_version $version" --define "file_list $work/files" \
    --define "upgrade_check $work/upgrade_check.sh" --define "hooks $PWD/deploy/packaging/hooks.sh" \
    deploy/packaging/rpm/overswarm.spec >/dev/null
  echo "$output/overswarm-$version-1.$arch.rpm"
}

build_tar() {
  local file=$output/overswarm-$version-linux-$arch.tar.gz
  script deploy/packaging/tarball/install.sh | sed "s/@ARCHITECTURE@/$arch/" | install /dev/stdin "$root/install.sh"
  tar --create --directory "$root" --owner 0 --group 0 --sort name --transform "s#^#overswarm-$version/#S" install.sh etc usr \
    | gzip "-$level" > "$file"
  rm "$root/install.sh"
  echo "$file"
}

say "building overswarm $version for $arch"
add_python
add_libraries >&2
add_overswarm
add_shared_files
"$python" -B deploy/packaging/portability.py "$tree"
mkdir -p "$output"
for format in $formats; do "build_$format"; done
(cd "$output" && sha256sum overswarm[-_]"$version"[-_]*.* > SHA256SUMS)
