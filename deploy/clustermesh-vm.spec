# For rpm.sh. Files, description and scripts are those of the Debian package, so the two cannot differ.
%global _rpmfilename %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm
%global _binary_payload w6.gzdio
%global _build_id_links none
%global debug_package %{nil}
# Backtraces need the names of functions.
%global __os_install_post %{nil}

Name: clustermesh-vm
Version: %{deb_version}
Release: 1
Summary: Makes this machine a workload of a Clustermesh cluster
License: Apache-2.0 AND LGPL-2.1-or-later

%description
%include %{_topdir}/description

%install
cp -a %{_topdir}/deb/usr %{buildroot}/

# The argument of a script is the number of versions that are installed afterwards, or meanwhile in an upgrade.
%post
if [ "$1" = 1 ]; then set -- configure; else set -- configure upgrade; fi
%include %{_topdir}/deb/DEBIAN/postinst

%preun
[ "$1" != 0 ] || set -- remove
%include %{_topdir}/deb/DEBIAN/prerm

%postun
[ "$1" != 0 ] || set -- remove
%include %{_topdir}/deb/DEBIAN/postrm

%files
/usr/bin/*
/usr/lib/systemd/system/*
%dir /usr/share/doc/clustermesh-vm
# So marked, they are installed with --nodocs, too.
%license /usr/share/doc/clustermesh-vm/*
