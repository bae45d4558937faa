#!/bin/sh
# A wrapper of rustc that links the CNI plugin statically: nodes start it with whatever C library they have, or none.
# Cargo has no flags for a single program, and a second build with other flags would compile its dependencies again.
[ "${CARGO_BIN_NAME:-}" != clustermesh-cni ] || set -- "$@" -C target-feature=+crt-static
exec "$@"
