# shellcheck shell=bash
# private_apt SUITE ARCHITECTURE: makes apt use another suite of the host's Debian mirror, with its state in
# the current directory. It regards no package as installed, and needs no root.
private_apt() {
    local mirror
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
    : "${mirror:?apt knows no mirror of Debian; run apt-get update}"
    mkdir -p lists/partial archives/partial empty
    touch status
    echo "deb [arch=$2 signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $1 main" >sources.list
    # With the host's proxy, and without its hooks.
    apt-config dump | grep -v -e ^Dir -e -Invoke -e ^APT::Architecture >apt.conf
    cat >>apt.conf <<TEXT
Dir { State "$PWD"; State::status "$PWD/status"; Cache "$PWD"; }
Dir::Etc { SourceList "$PWD/sources.list"; SourceParts "$PWD/empty"; Parts "$PWD/empty"; }
APT { Architecture "$2"; Sandbox::User "$(id -un)"; }
Acquire { Languages "none"; IndexTargets::deb::DEP-11::DefaultEnabled "false"; }
TEXT
    export APT_CONFIG=$PWD/apt.conf
    apt-get -qq update
}
