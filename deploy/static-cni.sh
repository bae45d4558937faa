#!/bin/sh
# A wrapper of rustc that links the CNI plugin and the CLI statically: machines start them with whatever C library they have, or none.
# Cargo has no flags for a single program, and a second build with other flags would compile its dependencies again.
case ${CARGO_BIN_NAME:-} in
    clustermesh | clustermesh-cni) set -- "$@" -C target-feature=+crt-static ;;
esac
exec "$@"
