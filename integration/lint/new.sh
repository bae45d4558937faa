#!/usr/bin/env bash
# Runs ruff on Python files, and go vet on the packages of Go files. The files in `older` predate these checks, and are left out.
set -euo pipefail
cd "$(dirname "$0")/../.."
tools=${XDG_CACHE_HOME:-$HOME/.cache}/clustermesh/tools
mapfile -t older <integration/lint/older

# Files that git does not track yet count, too. Git still lists a deleted file until that is staged.
new() {
    git ls-files -z --cached --others --exclude-standard -- "$1" "${older[@]/#/:!}" |
        while read -r -d '' file; do [ ! -f "$file" ] || printf '%s\0' "$file"; done
}

new '*.py' | xargs -0 -r "$tools/lint/bin/ruff" check --quiet --no-cache
new '*.go' | xargs -0 -r dirname -z | sort -zu | xargs -0 -r -I{} go vet -C {} .
