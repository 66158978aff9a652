# install.sh [--remove]: install or upgrade Overswarm from this directory, or remove it.
home=/usr/lib/overswarm
here=$(dirname "$(readlink -f "$0")")
umask 022

die() { echo "error: $*" >&2; exit 1; }
copy() { cp --recursive --no-dereference --preserve=mode,timestamps --remove-destination "$@"; }
remove_shared_files() { [ ! -e $home/FILES ] || xargs rm -f < $home/FILES; }

[ "$(id -u)" = 0 ] || die "run this as root"
command -v systemctl >/dev/null || die "this installer needs systemd"
[ ! -d $home ] || [ -e $home/install.sh ] || die "a .deb or .rpm has installed Overswarm on this host: use the package manager"

case $* in
  --remove)
    [ -d $home ] || die "Overswarm is not installed"
    stop_and_disable
    remove_shared_files
    rm -rf /usr/share/doc/overswarm
    remove_leftovers
    ;;
  '')
    [ -d "$here$home" ] || die "run the install.sh of an unpacked tarball, or pass --remove"
    "$here$home/bin/python3" -IB -c 'import ctypes, grpc; ctypes.CDLL("libnftables.so.1")' \
      || die "this tarball needs an @ARCHITECTURE@ host with glibc 2.34 or newer, libstdc++ and the package nftables"
    [ -d $home ] || "$here$home/bin/python3" -IB -c \
      'from agent.linux.nftables_version import version_problem; raise SystemExit(version_problem())' \
      || die "nothing was installed"
    check_upgrade
    if [ -d $home ]; then finish=restart_if_running; else finish=start_for_the_first_time; fi
    # The installed version stays complete until the new one is, for example if the disk is full.
    rm -rf $home.new $home.old
    copy "$here$home" $home.new
    copy "$here/install.sh" $home.new
    remove_shared_files
    [ ! -d $home ] || mv $home $home.old
    mv $home.new $home
    while read -r file; do
      mkdir -p "${file%/*}"
      copy "$here$file" "$file"
    done < $home/FILES
    rm -rf $home.old
    # Under SELinux, copies inherit their directory's label, with which systemd cannot run the daemon.
    if command -v restorecon >/dev/null; then
      xargs restorecon -RF $home < $home/FILES || echo "warning: run 'restorecon -R $home' if the daemon does not start" >&2
    fi
    create_group
    create_config_directory
    $finish
    ;;
  *) die "usage: $0 [--remove]" ;;
esac
