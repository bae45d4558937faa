#!/usr/bin/env bash
# Tries image/root.sh and start.sh on tiny programs. Some of them start only thanks to a directory of their compiler.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
libraries=lib/$(uname -m)-linux-gnu

# Usage: program NAME BODY [OPTION...]
program() {
    cc -x c -o "built/$1" - -x none -Wl,--no-as-needed,-rpath,"$work/compiler" "${@:3}" <<<"int newer(); int main() { $2; }"
}

# Usage: refuses REASON COMMAND...
refuses() {
    local said
    if said=$("${@:2}" 2>&1) || [[ $said != *"$1"* ]]; then
        printf 'start-test: %s must fail with "%s", but said: %s\n' "${*:2}" "$1" "$said" >&2
        exit 1
    fi
}

mkdir built compiler
echo 'GCC_99 { newer; };' >versions
cc -x c -shared -fPIC -o compiler/libown.so.1 -Wl,-soname,libown.so.1 - <<<'int newer() { return 0; }'
cc -x c -shared -fPIC -o compiler/libgcc_s.so.1 -Wl,-soname,libgcc_s.so.1,--version-script=versions - <<<'int newer() { return 0; }'
program clustermesh-good 'return 0' compiler/libgcc_s.so.1
program clustermesh-newer 'return newer()' compiler/libgcc_s.so.1
program clustermesh-own 'return newer()' compiler/libown.so.1
program clustermesh-failing 'return 3'
for name in good newer own; do "built/clustermesh-$name"; done

"$here/image/root.sh" image built clustermesh-good clustermesh-link=clustermesh-good sleep
cmp "image/$libraries/libgcc_s.so.1" "/$libraries/libgcc_s.so.1"
"$here/start.sh" --package built /clustermesh-good

for fault in 'newer:needs GCC_99 of libgcc_s.so.1' own:libown.so.1 'failing:exit status 3'; do
    refuses "${fault#*:}" "$here/image/root.sh" "${fault%%:*}" built "clustermesh-${fault%%:*}"
    refuses "${fault#*:}" "$here/start.sh" --package built "/clustermesh-${fault%%:*}"
done
refuses 'its loader' "$here/start.sh" built /clustermesh-good
mkdir -p image/opt/gcc
mv "image/$libraries/libgcc_s.so.1" image/opt/gcc/
refuses 'needs the library libgcc_s.so.1' "$here/start.sh" image /usr/local/bin/clustermesh-link
