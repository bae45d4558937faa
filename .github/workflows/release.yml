# Publishes the files of `make release` for a tag such as v0.2.0. These settings of the repository are optional:
#   variable IMAGE_REPOSITORY                      the image's name with its registry, without a tag; the image is pushed there
#   secrets REGISTRY_USER and REGISTRY_PASSWORD    for that registry
#   variable DEBEMAIL                              the maintainer's address in the Debian package
#   secret SIGNING_KEY                             a private SSH key without a passphrase
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

env:
  IMAGE_REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}
  DEBEMAIL: ${{ vars.DEBEMAIL }}

jobs:
  macos:
    runs-on: macos-15
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - name: Build the CLI
        run: |
          rustup toolchain install
          CLUSTERMESH_COMMIT=$(git rev-parse HEAD | cut -c1-12) CLUSTERMESH_IMAGE_REPOSITORY=$IMAGE_REPOSITORY \
            cargo build --locked --release -p clustermesh-cli
          mkdir dist
          cp target/release/clustermesh "dist/clustermesh-darwin-$(uname -m)"
          target/release/clustermesh --version
      - uses: actions/upload-artifact@v4
        with:
          name: macos
          path: dist

  linux:
    needs: macos
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # Programs need the glibc of their build or a newer one. The test of the files needs root, namespaces, cgroups and eBPF.
    container:
      # Debian 12 with the Python of .python-version.
      image: python:3.15-slim-bookworm
      options: --privileged --init --cgroupns=host
    steps:
      - name: Install git, make and rustup
        run: |
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends bzip2 ca-certificates curl git make openssh-client
          curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh -s -- -y --default-toolchain none
          echo "$HOME/.cargo/bin" >>"$GITHUB_PATH"
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with:
          # The test upgrades from the package of the last release.
          fetch-depth: 0
      - uses: actions/download-artifact@v4
        with:
          name: macos
          path: /tmp/macos
      - name: Build
        run: |
          [ -z "$KEY" ] || (umask 077 && printf '%s\n' "$KEY" >/tmp/key)
          env -u KEY make release ${KEY:+SIGNING_KEY=/tmp/key} WITH_FILES="$(echo /tmp/macos/*)"
          rm -f /tmp/key
        env:
          KEY: ${{ secrets.SIGNING_KEY }}
      - name: Try the files
        run: make try-release
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: dist

  publish:
    needs: linux
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - name: Push the image
        if: vars.IMAGE_REPOSITORY != ''
        run: |
          printf '%s' "$PASSWORD" | docker login --username "$LOGIN" --password-stdin "${IMAGE_REPOSITORY%%/*}"
          docker load --input clustermesh-image.tar
          docker push "$IMAGE_REPOSITORY:${GITHUB_REF_NAME#v}"
        env:
          LOGIN: ${{ secrets.REGISTRY_USER }}
          PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
      - name: Publish the files
        run: |
          gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --verify-tag \
            --notes "[Changes and upgrade steps]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md)" ./*
        env:
          GH_TOKEN: ${{ github.token }}
