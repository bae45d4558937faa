#!/bin/sh
# A wrapper of rustc that links the CNI plugin, the CLI and the VMs' agent statically: machines start them with whatever C library they have, or none.
# Cargo has no flags for a single program, and a second build with other flags would compile its dependencies again.
# The image offers its multicall program as that agent.
case ${CARGO_BIN_NAME:-} in
    clustermesh | clustermesh-cni | clustermesh-vm | clustermesh-multicall) set -- "$@" -C target-feature=+crt-static ;;
esac
exec "$@"
