# Finds the mirror from which tests fetch Debian's packages.
# shellcheck shell=bash

# Prints $DEBIAN_MIRROR, or else the address from which this machine gets its own release of Debian.
debian_mirror() (
  # shellcheck source=/dev/null
  . /etc/os-release
  if [[ -z ${DEBIAN_MIRROR:-} && $ID == debian ]]; then
    # shellcheck disable=SC2016 # fields of apt
    DEBIAN_MIRROR=$(apt-get indextargets --no-release-info --format '$(REPO_URI) $(RELEASE) $(COMPONENT)' |
      awk -v own="^(${VERSION_CODENAME:-sid}|(old)*stable|testing|unstable|sid)$" '$2 ~ own && $3 == "main" && !found++ { print $1 }')
  fi
  [[ -n ${DEBIAN_MIRROR:-} ]] || {
    echo "the apt sources of this machine name no mirror of Debian; set DEBIAN_MIRROR to the address of one" >&2
    exit 1
  }
  echo "$DEBIAN_MIRROR"
)
