#!/usr/bin/env bash
# The steps of `make release` before and after the build.
# Usage: release.sh check                         refuses a checkout that may not be released
#        release.sh pack PROGRAMS FOLDER [FILE...]  replaces the release in FOLDER; further files get checksums, too
# `pack` reads the two variables of the build, CLUSTERMESH_COMMIT and CLUSTERMESH_IMAGE_REPOSITORY. With ARCH and
# CROSS_PROGRAMS it adds an image of those programs, and the VMs' agents for both processors. SIGNING_KEY is the file of a private SSH key, which signs the checksums.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
version=$(sed -n 's/^appVersion: //p' "$here/kubernetes/chart/Chart.yaml")

refuse() {
    printf 'release: %s\n' "$*" >&2
    exit 2
}

check() {
    local found
    [ -z "${SIGNING_KEY:-}" ] || ssh-keygen -l -f "$SIGNING_KEY" >/dev/null || refuse "SIGNING_KEY is not the file of an SSH key"
    [[ ${IMAGE_REPOSITORY:-x} =~ ^([a-zA-Z0-9.:-]+/)?[a-z0-9._/-]+$ ]] || refuse "IMAGE_REPOSITORY must be an image's name without a tag"
    cd "$here/.."
    found=$(git status --porcelain --untracked-files=normal)
    [ -z "$found" ] || refuse "the programs would name a commit that lacks these changes. Commit or remove them:"$'\n'"$found"
    found=$(git tag --points-at HEAD --list 'v[0-9]*' | sed "/^v$version\$/d" | xargs)
    [ -z "$found" ] || refuse "this commit has the tag $found, but its version is $version"
    found=$(integration/areas.sh stale | xargs)
    [ -z "$found" ] || refuse "these areas have not passed with these sources: $found. Run 'make test-changed', and commit its record"
}

# Makes the edits of `chart::stamped`, so that Helm installs the same chart as the command.
# Usage: chart IMAGE FILE
chart() {
    cp -r "$here/kubernetes/chart" "$made/clustermesh"
    sed -i "s|^image: clustermesh:$version\$|image: $1|" "$made/clustermesh/values.yaml"
    [ -z "${CLUSTERMESH_COMMIT:-}" ] ||
        printf 'annotations:\n  org.opencontainers.image.revision: "%s"\n' "$CLUSTERMESH_COMMIT" >>"$made/clustermesh/Chart.yaml"
    tar -C "$made" --sort=name --owner=0 --group=0 -czf "$2" clustermesh
}

pack() {
    local programs=$1 out=$2 image=${CLUSTERMESH_IMAGE_REPOSITORY:-clustermesh}:$version files deb own_agent='' other_agent=''
    shift 2
    umask 022
    made=$(mktemp -d)
    trap 'rm -rf "$made"' EXIT
    files=$made/files
    "$here/dist.sh" "$programs" "$files" >/dev/null
    rm "$files"/*.sha256
    deb=$("$here/deb.sh" "$programs" "$files")
    "$here/rpm.sh" "$deb" "$files"
    strip -o "$files/clustermesh-linux-$(uname -m)" "$programs/clustermesh"
    chart "$image" "$files/clustermesh-$version.tgz"
    if [ -n "${CROSS_PROGRAMS:-}" ]; then
        # Servers look for these names beside their own agent.
        strip -o "$files/clustermesh-vm-$(uname -m)" "$programs/clustermesh-vm"
        aarch64-linux-gnu-strip -o "$files/clustermesh-vm-aarch64" "$CROSS_PROGRAMS/clustermesh-vm"
        # Each image gets the file that the other one offers as its own, because replicas may have different processors.
        own_agent=$made/clustermesh-vm-$(uname -m) other_agent=$made/clustermesh-vm-aarch64
        strip -o "$own_agent" "$programs/clustermesh-multicall"
        aarch64-linux-gnu-strip -o "$other_agent" "$CROSS_PROGRAMS/clustermesh-multicall"
    fi
    # These files are downloaded alone, so a release's must start without any library. The tests pack programs that are not static.
    if [ -n "${CLUSTERMESH_RELEASE:-}" ]; then
        "$here/start.sh" "$files" "/clustermesh-linux-$(uname -m)" ${CROSS_PROGRAMS:+"/clustermesh-vm-$(uname -m)" /clustermesh-vm-aarch64}
    fi
    ARCH='' OTHER_AGENT=$other_agent "$here/image/build.sh" "$programs" "$files/clustermesh-image.tar" "$image" >/dev/null
    "$here/sbom.py" "$version" "$files/clustermesh-image.tar" >"$files/clustermesh-$version-linux-$(uname -m).cdx.json"
    # For the CLI, which is downloaded alone.
    "$here/sbom.py" --notices >"$files/clustermesh-third-party-notices.txt"
    [ -z "${CROSS_PROGRAMS:-}" ] ||
        OTHER_AGENT=$own_agent "$here/image/build.sh" "$CROSS_PROGRAMS" "$files/clustermesh-image-$ARCH.tar" "$image" >/dev/null
    [ $# = 0 ] || cp -- "$@" "$files/"
    (cd "$files" && sha256sum -- * >../SHA256SUMS && mv ../SHA256SUMS .)
    [ -z "${SIGNING_KEY:-}" ] || ssh-keygen -q -Y sign -n file -f "$SIGNING_KEY" "$files/SHA256SUMS"

    (cd "$files" && du -h --apparent-size -- *)
    mkdir -p "$out"
    find "$out/" -maxdepth 1 -type f \( -name 'clustermesh*' -o -name 'SHA256SUMS*' \) -delete
    mv "$files"/* "$out/"
}

case ${1:-} in
    check | pack) "$@" ;;
    *)
        sed -n '2,6s/^# //p' "$0" >&2
        exit 2
        ;;
esac
