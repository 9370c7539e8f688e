# Build it with `make rpm` in the top folder of the sources. That defines the macro python, and python_package if
# that Python is the distribution's.

%{!?_unitdir: %global _unitdir %{_prefix}/lib/systemd/system}

# The package contains Python packages in a folder of its own: they are compiled already, and serve no other package.
%global debug_package %{nil}
%global _build_id_links none
%global __brp_python_bytecompile %{nil}
%global __brp_mangle_shebangs %{nil}
%global __provides_exclude_from ^%{_prefix}/lib/scoutfs/.*$
%global __requires_exclude_from ^%{_prefix}/lib/scoutfs/.*$

Name:           scoutfs
Version:        %(awk -F '"' '/^version = / { print $2 }' pyproject.toml)
Release:        1%{?dist}
Summary:        Clustered shared-block-device filesystem in user space
License:        GPL-2.0-only
BuildRequires:  %{?python_package:%{python_package}-devel} gcc pkgconf fuse3-devel libaio-devel systemd-rpm-macros
%{!?python_package:BuildRequires: patchelf}
Requires:       %{?python_package} fuse3 fuse3-libs libaio util-linux
Suggests:       fence-agents-all

%description
ScoutFS is a clustered POSIX filesystem for large archives. Several hosts share
two block devices, and all of them see the same files.

This package creates, mounts, serves, checks and inspects ScoutFS volumes on any
host with FUSE. The kernel module of ScoutFS is not needed.

The Python libraries that it contains have their own licenses, which
%{_datadir}/doc/scoutfs/BUNDLED lists.

%install
PYTHON=%{python} PREFIX=%{_prefix} DESTDIR=%{buildroot} scripts/install

%pre
%(sed 1d scripts/packages/debian/scoutfs.prerm)
%(cat scripts/packages/services)
stop_services

%post
%{?systemd_post:%systemd_post scoutfs-fenced.service scoutfs-metrics.service scoutfs-archive.service}

%preun
# In an upgrade, the new version has already checked and replaced the files. A refusal would leave both installed.
if [ "$1" = 0 ]; then
%(sed 1d scripts/packages/debian/scoutfs.prerm)
fi
%{?systemd_preun:%systemd_preun scoutfs-fenced.service scoutfs-metrics.service scoutfs-archive.service}

%posttrans
# Only this script runs after those of the version that is replaced.
%(cat scripts/packages/services)
start_services

%files
%{_prefix}/bin/scoutfs
%{_prefix}/sbin/*scoutfs*
%{_prefix}/lib/scoutfs
%{_unitdir}/scoutfs-*.service
%{_prefix}/lib/systemd/system-generators/scoutfs-generator
%{_prefix}/lib/udev/rules.d/61-scoutfs.rules
%{_mandir}/man*/*scoutfs*
%{_datadir}/doc/scoutfs
%{_datadir}/bash-completion/completions/*
%{_datadir}/zsh/site-functions/*
%{_datadir}/fish/vendor_completions.d/*
