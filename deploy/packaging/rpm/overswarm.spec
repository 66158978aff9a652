# deploy/package.sh defines the macros, and has prepared all files.
%global __os_install_post %{nil}
%global _build_id_links none

Name: overswarm
Version: %{overswarm_version}
Release: 1
Summary: Services and overlay networks, compatible with Docker Swarm
# /usr/lib/overswarm/BUNDLED lists the licences of the bundled software.
License: Apache-2.0
# The bundled libraries must not satisfy the dependencies of other packages.
AutoReqProv: no
# nftables 1.0.2 introduced the symbol version LIBNFTABLES_3.
Requires: glibc >= 2.34, libgcc_s.so.1()(64bit), libstdc++.so.6(GLIBCXX_3.4.29)(64bit), libnftables.so.1(LIBNFTABLES_3)(64bit)
Requires: /usr/sbin/groupadd, findutils, grep, systemd, tzdata, util-linux
Recommends: conmon, crun, tini-static, iproute, /usr/sbin/iptables

%description
Overswarm runs services on a cluster of hosts, and connects their containers
through private networks. It works with the docker command and stack files,
and can take over a running Docker swarm.

%pre
%include %{upgrade_check}
%include %{hooks}
check_upgrade

%post
%include %{hooks}
create_group
create_config_directory
if [ "$1" = 1 ]; then start_for_the_first_time; else touch /run/overswarm-upgraded; fi

%preun
%include %{hooks}
if [ "$1" = 0 ]; then stop_and_disable; fi

%postun
%include %{hooks}
if [ "$1" = 0 ]; then remove_leftovers; fi

%posttrans
%include %{hooks}
# Only now are the files of the earlier version gone.
if rm /run/overswarm-upgraded 2>/dev/null; then restart_if_running; fi

%files -f %{file_list}
