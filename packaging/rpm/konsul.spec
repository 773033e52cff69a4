# Packs the files that scripts/package has staged. That script defines stage, konsul_version, konsul_date, konsul_maintainer and, to build for
# another architecture, konsul_tools: the prefix of the tools.
# The scriptlets use no macros of systemd, because not every build machine has the package with these macros.
%global __strip /bin/true
# The manual pages are already compressed.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1
%global _buildhost konsul
%global units konsul-http.socket konsul-https.socket konsul-rpc.socket konsul-dns.socket konsul-admin.socket konsul.service konsul-backup.timer konsul-verify.timer

Name:           konsul
Version:        %{konsul_version}
Release:        1
Summary:        Configuration, service discovery and locks for Linux hosts
License:        Apache-2.0 OR MIT
Group:          Applications/Databases
Packager:       %{konsul_maintainer}
Vendor:         Konsul
Requires:       systemd >= 252
Requires:       /usr/bin/kill
# For the first script. The package is shadow-utils on Fedora and RHEL, and shadow on openSUSE.
Requires(pre):  /usr/sbin/useradd
Recommends:     age
Recommends:     ca-certificates
Recommends:     dbus

%description
Konsul stores configuration, finds services and holds locks, for operators of
Linux hosts. It speaks Consul's HTTP API and DNS, so existing clients work. A
write is acknowledged when it is on the disks of a majority of the nodes.

This package has the daemon konsuld, the command line konsulctl, and units
that have systemd hold the sockets, so that neither a restart nor an upgrade
refuses a connection.

# Both packages own the same files, which rpm allows for equal versions.
%package -n konsulctl
Summary:        Command line of Konsul, without the daemon
Group:          Applications/Databases
Recommends:     ca-certificates

%description -n konsulctl
This package has only the command line konsulctl, for computers that use a
cluster from outside. It starts no service, and opens no port. Servers and
agents need the package konsul instead, which contains the same program.

%package debuginfo
Summary:        Debug symbols of konsul
Group:          Development/Debug

%description debuginfo
What a debugger and a backtrace need to name the functions and lines of
konsuld and konsulctl.

%install
mkdir -p %{buildroot}
cp -a %{stage}/. %{buildroot}/
for program in usr/bin/konsuld usr/bin/konsulctl; do
  symbols=%{buildroot}/usr/lib/debug/$program.debug
  mkdir -p "$(dirname "$symbols")"
  %{?konsul_tools}objcopy --only-keep-debug %{buildroot}/$program "$symbols"
  chmod 0644 "$symbols"
  %{?konsul_tools}strip --strip-unneeded --remove-section=.comment %{buildroot}/$program
  (cd %{buildroot}/$(dirname $program) && %{?konsul_tools}objcopy --add-gnu-debuglink="$symbols" $(basename $program))
done

%pre
# At an upgrade, the disk still has the programs of the installed version.
if [ "$1" -ge 2 ]; then
  installed=$(/usr/bin/konsuld --version 2>/dev/null)
  case $installed in
    "konsuld 0."* | "konsuld 1.0."*)
      echo "konsul: this version cannot upgrade version ${installed#konsuld }. First upgrade all servers, agents and linked sites to 1.1.0," \
        "as its changelog describes. Then install this version again." >&2
      exit 1
      ;;
    "konsuld 1."*)
      sh -s <<'END_OF_SCRIPT' || exit 1
@BEFORE_UPGRADE@
END_OF_SCRIPT
      ;;
  esac
fi
# The user must exist before the files are installed, because it owns some of them.
getent group konsul >/dev/null || groupadd --system konsul
getent passwd konsul >/dev/null ||
  useradd --system --gid konsul --home-dir /var/lib/konsul --no-create-home --shell /usr/sbin/nologin --comment Konsul konsul
exit 0

%post
systemd-tmpfiles --create konsul.conf || :
is_first=$1
if [ "$is_first" -eq 1 ] && /usr/libexec/konsul/beside-consul; then
  # On a host with Consul, no unit is enabled or started.
  is_first=0
fi
if [ "$is_first" -eq 1 ]; then
  systemctl --no-reload enable %{units} || :
fi
if [ -d /run/systemd/system ]; then
  # This comes after enabling the units. Otherwise newer versions of systemd warn that their loaded units are outdated.
  systemctl daemon-reload || :
  if [ "$is_first" -eq 1 ]; then
    systemctl start %{units} || :
  fi
fi
exit 0

%preun
if [ "$1" -eq 0 ]; then
  /usr/libexec/konsul/stop-holder-units remove || :
  if [ -d /run/systemd/system ]; then
    # All units stop together, because a remaining socket would start the service again.
    systemctl stop %{units} konsul-archive.service konsul-notify.service konsul-settings.service konsul-migrate.service konsul-drain.service konsul-reboot.timer konsul-reboot.service konsul-join-token.timer konsul-join-token.service 'konsul-watch@*.service' || :
  fi
  rm -rf /run/konsul-join-token
  systemctl --no-reload disable %{units} konsul-archive.service konsul-migrate.service konsul-reboot.timer konsul-join-token.timer || :
  /usr/libexec/konsul/stop-consul-substitute remove || :
fi
exit 0

%postun
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload || :
  if [ "$1" -ge 1 ]; then
    # Upgrade: the old program keeps running until the cluster can do without this node for a moment.
    /usr/libexec/konsul/restart-safely
  fi
fi
exit 0

%files
%doc %{_docdir}/konsul
%license %{_datadir}/licenses/konsul
%dir /etc/konsul
%config(noreplace) /etc/konsul/konsul.toml
%config(noreplace) %attr(0600,root,root) /etc/konsul/backup.conf
%dir /etc/konsul/services.d
%config(noreplace) /etc/konsul/services.d/web.hcl.example
%dir /etc/needrestart
%dir /etc/needrestart/conf.d
%config(noreplace) /etc/needrestart/conf.d/konsul.conf
%dir /etc/needrestart/restart.d
/etc/needrestart/restart.d/konsul.service
/usr/bin/konsuld
/usr/bin/konsulctl
/usr/lib/konsul
/usr/libexec/konsul
%{_datadir}/konsul
/usr/lib/systemd/system/*
/usr/lib/systemd/system-generators/konsul-generator
/usr/lib/systemd/catalog/konsul.catalog
/usr/lib/sysusers.d/konsul.conf
/usr/lib/tmpfiles.d/konsul.conf
%{_datadir}/bash-completion/completions/konsulctl
%{_datadir}/zsh/site-functions/_konsulctl
%{_datadir}/fish/vendor_completions.d/konsulctl.fish
%{_mandir}/man1/konsulctl*.1.gz
%{_mandir}/man5/konsul.toml.5.gz
%{_mandir}/man8/konsul*.8.gz

%files -n konsulctl
%license %{_datadir}/licenses/konsul
/usr/bin/konsulctl
%{_datadir}/bash-completion/completions/konsulctl
%{_datadir}/zsh/site-functions/_konsulctl
%{_datadir}/fish/vendor_completions.d/konsulctl.fish
%{_mandir}/man1/konsulctl*.1.gz

%files debuginfo
/usr/lib/debug/usr/bin/*.debug

%changelog
* %{konsul_date} %{konsul_maintainer} - %{konsul_version}-1
- See %{_docdir}/konsul/CHANGELOG.md
