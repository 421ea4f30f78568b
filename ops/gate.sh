#!/bin/sh
# Runs one gate and prints its name, outcome and duration:
#   ops/gate.sh "format" cargo fmt --check
set -u
name=$1
shift
began=$(date +%s)
# The command also receives Ctrl-C; wait for it to clean up instead of orphaning it.
trap : INT
printf '== %s\n' "$name"
"$@"
status=$?
took=$(($(date +%s) - began))
if [ "$status" -eq 0 ]; then
    printf '== %s: ok (%s s)\n' "$name" "$took"
else
    printf '== %s: FAILED (%s s, exit status %s)\n' "$name" "$took" "$status" >&2
fi
exit "$status"
